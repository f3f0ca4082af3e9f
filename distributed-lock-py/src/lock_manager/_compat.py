"""Earlier spellings of public names, kept so that existing programs continue to work.

`Held`, the former name of `LockHandle`, is defined next to that class in `client.handles` and
`blocking`. Defining it here would make the server import the client.
"""

from lock_manager.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
}

alias_modules("lock_manager", MOVED_MODULES)
