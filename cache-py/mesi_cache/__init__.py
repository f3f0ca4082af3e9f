"""A coherent distributed cache, based on directory MESI.

Use `CacheNode` to run a node inside your program, or `CacheClient` to use a running cluster over
HTTP. `mesi_cache.blocking` has the same classes for programs without asyncio.

To study the protocol, read DESIGN.md and then `core/machine.py`. `Member.start` in `api/member.py`
shows the order of a start, for both standalone and embedded nodes. `client/memoize/computations.py`
explains how each memoized result is computed once for the whole cluster.
"""

from mesi_cache.vendor import nodekit as _nodekit  # noqa: F401 - checks the version of Python

# Importing one layer loads no other. An old Python would reject the `lazy` keyword before
# it reaches the check above.
__lazy_modules__ = [
    "mesi_cache.client",
    "mesi_cache.client.serializers",
    "mesi_cache.embedded",
    "mesi_cache.errors",
    "mesi_cache.vendor.nodekit.config.errors",
]

from mesi_cache.client import CacheClient
from mesi_cache.client.serializers import PickleSerializer, Serializer
from mesi_cache.core.version import __version__ as __version__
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
from mesi_cache.vendor.nodekit.config.errors import ConfigError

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
