"""Earlier spellings of public names, kept so that existing programs continue to work."""

from secure_store.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
    "outcomes": ["client.errors", "client.models"],
    "trust": ["client.trust"],
}

alias_modules("secure_store", MOVED_MODULES)
