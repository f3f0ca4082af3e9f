"""Earlier spellings of public names, kept so that existing programs continue to work."""

from mesi_cache.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "command": ["cli.main"],
    "calls": ["validation", "errors"],
    "library": ["embedded"],
    "library.cache_node": ["embedded.cache_node"],
    "node.tasks": ["vendor.nodekit.system.tasks"],
    "storage.tasks": ["vendor.nodekit.system.tasks"],
    "storage.integrity.file_watch": ["storage.integrity.scan"],
    "core.near.loan": ["core.near.lender"],
    "node.lifecycle.gate": ["node.member"],
    "node.lifecycle.legacy_starts": ["node.lifecycle.start_records"],
    "node.peer_dispatch": ["node.node"],
    "node.settings": ["node.node"],
    "node.watchers": ["node.executor"],
}

alias_modules("mesi_cache", MOVED_MODULES)
