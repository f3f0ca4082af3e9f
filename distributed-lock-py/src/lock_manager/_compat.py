"""Earlier spellings of public names, kept so that existing programs continue to work.

`Held`, the former name of `LockHandle`, is defined next to that class in `client.handles` and
`blocking`. Defining it here would make the server import the client.
"""

from lock_manager.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "api.admin": ["node.admin"],
    "api.explain": ["node.explain"],
    "api.member_addresses": ["node.member_addresses"],
    "api.pending": ["node.pending"],
    "api.reads": ["node.reads"],
    "api.reporting": ["node.reporting"],
    "api.status": ["node.status"],
    "api.timer_trace": ["node.timer_trace"],
    "api.upgrade_gate": [],  # Its only class was internal, and has no successor.
    "api.watches": ["node.watches"],
    "command": ["cli.main"],
}

alias_modules("lock_manager", MOVED_MODULES)
