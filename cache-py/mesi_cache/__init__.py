"""A cache that several nodes share and that is never stale: MESI with a directory.

Read `core/machine.py` first; DESIGN.md says why it is so. `CacheNode` (library/) is what a
program imports to have a node of its own, `CacheClient` (client/__init__.py) to ask others by HTTP.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from mesi_cache import _compat  # noqa: F401 - registers the earlier module names

if TYPE_CHECKING:
    from mesi_cache.client import CacheClient
    from mesi_cache.config import ConfigError
    from mesi_cache.embedded import CacheNode
    from mesi_cache.errors import (
        CacheError,
        CacheUnavailable,
        Entry,
        KeyReused,
        NotAnInteger,
        VersionMismatch,
    )

__version__ = "0.2.0"

_PUBLIC = {
    "CacheClient": "client",
    "CacheError": "errors",
    "CacheNode": "embedded",
    "CacheUnavailable": "errors",
    "ConfigError": "config",
    "Entry": "errors",
    "KeyReused": "errors",
    "NotAnInteger": "errors",
    "VersionMismatch": "errors",
}
__all__ = [
    "CacheClient",
    "CacheError",
    "CacheNode",
    "CacheUnavailable",
    "ConfigError",
    "Entry",
    "KeyReused",
    "NotAnInteger",
    "VersionMismatch",
]


def __getattr__(name: str) -> object:
    """Import a public name when it is asked for: the core alone must not load the rest."""
    if name not in _PUBLIC:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_PUBLIC[name]}"), name)
