"""Earlier spellings of public names, kept so that existing programs continue to work."""

from importlib import import_module
from types import ModuleType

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
    "node.driver": ["node.executor"],
    "node.lifecycle.gate": ["node.member"],
    "node.lifecycle.legacy_starts": ["node.lifecycle.start_records"],
    "node.peer_dispatch": ["node.node"],
    "node.settings": ["node.node"],
    "node.watchers": ["node.executor"],
}

alias_modules("mesi_cache", MOVED_MODULES)


def import_submodule(package: str, name: str) -> ModuleType:
    """Import a submodule that a program uses as an attribute of `package` without importing it.

    Raises:
        AttributeError: The submodule is private, does not exist, or lacks an optional dependency.
    """
    message = f"module {package!r} has no attribute {name!r}"
    if name.startswith("_"):  # Importing `__main__` would run the command.
        raise AttributeError(message)
    try:
        return import_module(f"{package}.{name}")
    except ModuleNotFoundError as error:
        raise AttributeError(message) from error
