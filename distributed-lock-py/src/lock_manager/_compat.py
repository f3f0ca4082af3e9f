"""Earlier spellings of public names, kept so that existing programs continue to work."""

from lock_manager.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
}

alias_modules("lock_manager", MOVED_MODULES)
