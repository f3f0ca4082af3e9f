"""Earlier spellings of public names, kept so that existing programs continue to work."""

from message_queue.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
    "client_delivery": ["client.delivery"],
    "client_leases": ["client.leases"],
    "client_link": ["client.connection"],
}

alias_modules("message_queue", MOVED_MODULES)
