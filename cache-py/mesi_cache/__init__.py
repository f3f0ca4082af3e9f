"""A coherent distributed cache, based on directory MESI.

Use `CacheNode` to run a node inside your program, or `CacheClient` to use a running cluster over
HTTP. `mesi_cache.blocking` has the same classes for programs without asyncio.

To study the protocol, read DESIGN.md and then `core/machine.py`. `Member.start` in `api/member.py`
shows the order of a start, for both standalone and embedded nodes. `client/memoize/computations.py`
explains how each memoized result is computed once for the whole cluster.
"""

from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from mesi_cache.core.version import __version__ as __version__
from mesi_cache.vendor.nodekit.exports import list_names

if TYPE_CHECKING:
    from mesi_cache.client import CacheClient
    from mesi_cache.client.serializers import PickleSerializer, Serializer
    from mesi_cache.config import ConfigError
    from mesi_cache.embedded import CacheNode
    from mesi_cache.errors import (
        CacheError,
        CacheUnavailable,
        Entry,
        InvalidArgument,
        KeyReused,
        ListingUnsupportedError,
        Misconfigured,
        NotAnInteger,
        NotRunning,
        Refused,
        Unavailable,
        UnreadableValue,
        Untrusted,
        ValueTooLarge,
        VersionMismatch,
        WrongService,
    )

# The other exported names are in `errors`.
_MODULE_BY_NAME = {
    "CacheClient": "client",
    "CacheNode": "embedded",
    "ConfigError": "vendor.nodekit.config.errors",
    "PickleSerializer": "client.serializers",
    "Serializer": "client.serializers",
}
__all__ = [
    "CacheClient",
    "CacheError",
    "CacheNode",
    "CacheUnavailable",
    "ConfigError",
    "Entry",
    "InvalidArgument",
    "KeyReused",
    "ListingUnsupportedError",
    "Misconfigured",
    "NotAnInteger",
    "NotRunning",
    "PickleSerializer",
    "Refused",
    "Serializer",
    "Unavailable",
    "UnreadableValue",
    "Untrusted",
    "ValueTooLarge",
    "VersionMismatch",
    "WrongService",
]


def __getattr__(name: str) -> object:
    """Import the exported names lazily, so that importing the core loads no other layer."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULE_BY_NAME.get(name, 'errors')}"), name)


__dir__ = partial(list_names, __name__)
