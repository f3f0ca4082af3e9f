"""The cache for programs without asyncio, with the same methods and exceptions.

Example:
    from mesi_cache.blocking import CacheNode

    cache = CacheNode(addr=["127.0.0.1:9000", "127.0.0.1:9001"])  # One per process.

    @cache.memoize(ttl=60)
    def profile(user: int) -> dict: ...

    profile.invalidate(7)  # After this, no process returns the old profile.

The classes are safe to use from several threads or greenlets, and across forks. Each process gets
its own node or connections on first use, so a server can import the program before it forks its
workers. They are closed when the interpreter exits.
"""

# `CacheNode` loads lazily and needs this class, whose import fails after the main thread ends.
from concurrent.futures import ThreadPoolExecutor as _ThreadPoolExecutor  # noqa: F401 - see above

from mesi_cache.blocking.client import CacheClient
from mesi_cache.blocking.memoized import Memoized
from mesi_cache.client.serializers import PickleSerializer, Serializer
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
lazy from mesi_cache.blocking.node import CacheNode  # A client loads no server code.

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
    "Memoized",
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
