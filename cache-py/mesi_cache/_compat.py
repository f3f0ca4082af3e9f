"""Earlier spellings of public names, kept so that existing programs continue to work."""

from mesi_cache.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
    "calls": ["validation", "errors"],
    "library": ["embedded"],
    "library.cache_node": ["embedded.cache_node"],
    "node.tasks": ["vendor.nodekit.system.tasks"],
}

alias_modules("mesi_cache", MOVED_MODULES)
