"""Earlier spellings of public names, kept so that existing programs continue to work."""

from message_queue.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
    "client_delivery": ["client.delivery"],
    "client_leases": ["client.leases"],
    "client_link": ["client.connection"],
}

alias_modules("message_queue", MOVED_MODULES)

QUEUE_CLIENT_ALIASES = {
    "ask": "request",
    "began": "mark_started",
    "done": "mark_finished",
    "forget": "remove_subscription",
    "interrupted": "handle_cancellation",
    "leave": "settle_in_background",
    "rest": "wait_until_idle",
    "say": "send_item",
    "tell": "flush_credit",
}
MESSAGE_ALIASES = {"certain": "can_start", "leave": "settle_in_background"}


def add_aliases(cls: type, aliases: dict[str, str]) -> None:
    """Make members of `cls` available under their earlier names. `aliases` maps old to new."""
    for old, new in aliases.items():
        setattr(cls, old, getattr(cls, new))
