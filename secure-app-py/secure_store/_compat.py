"""Earlier spellings of public names, kept so that existing programs continue to work."""

from secure_store.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
    "outcomes": ["client.errors", "client.models", "client._compat"],
    "trust": ["client.trust", "client._compat"],
}

alias_modules("secure_store", MOVED_MODULES)


class ReleasedBlockingNames:
    """Names that the blocking client had while it ran on a background event loop."""

    closes_at_exit = True

    def be_closed(self) -> None:
        """Do nothing, because the client now forgets inherited connections after a fork."""

    reset_state = be_closed
