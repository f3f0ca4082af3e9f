"""The exceptions and result types of the Python API."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from mesi_cache.core import step
from mesi_cache.core.log_labels import redact_long_key
from mesi_cache.vendor.nodekit.client.redaction import Redacted
from mesi_cache.vendor.nodekit.exceptions import (
    ClientError,
    InvalidArgument,
    Misconfigured,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
    adopt_family,
    invalid_argument,
    refusal,
)

__all__ = [
    "CacheError",
    "CacheUnavailable",
    "Entry",
    "InvalidArgument",
    "KeyReused",
    "ListingUnsupportedError",
    "Misconfigured",
    "NotAnInteger",
    "NotRunning",
    "Refused",
    "Unavailable",
    "UnreadableValue",
    "UnsafeKeyError",
    "Untrusted",
    "ValueTooLarge",
    "VersionMismatch",
    "WrongService",
    "invalid_argument",
    "refusal",
]

CacheError = ClientError
"""Base class of the cache's exceptions.

A message shows a digest in place of a cache key of 16 or more characters, because such a key may be
a session ID. The `key` attribute, where it exists, holds the key itself.
"""
adopt_family(__name__, "CacheError")

KEY_REUSED = "Idempotency-Key was used for another request"  # The `error` of `KeyReused`.


@dataclass(frozen=True, slots=True, repr=False)
class Entry(Redacted):
    """A cached value with its metadata.

    Attributes:
        value: The decoded value. `repr` omits it, because it may be a session or a credential.
        version: The version, which can be passed to `cas`. A new key does not always start at 1.
            Once a node has more than 10,000 deleted keys, new keys can start higher, which ensures
            that no version is reused.
        ttl: Seconds until the value expires, or None if it does not expire.
    """

    value: Any
    version: int
    ttl: float | None


class CacheUnavailable(Unavailable):
    """The cache could not serve a request in time.

    The cache raises this exception instead of returning a value that might be stale. It is the
    only `Unavailable` that `miss_on_outage` and `memoize` ignore, so they hide no `Misconfigured`.

    Attributes:
        definite: True if the request had no effect and will not take effect later. If it is False,
            a write may have been applied, in whole or in part, or may still be.
        key: The affected key.
        failed_keys: The keys of `set_many` or `delete_many` whose change is not confirmed. All
            others were changed. For other methods, this is empty.
    """

    failed_keys: Sequence[str] = ()

    def __init__(self, answer: step.Unavailable, key: str) -> None:
        super().__init__(f"{redact_long_key(key)!r}: {answer.reason}", definite=answer.definite)
        self.key = key


class NotRunning(CacheUnavailable, RuntimeError):
    """The node has been stopped, or is running in another process."""

    def __init__(self, reason: str) -> None:
        RuntimeError.__init__(self, reason)
        self.definite = True
        self.key = ""


class VersionMismatch(CacheError):
    """`cas` failed because the key is at a different version.

    Attributes:
        key: The affected key.
        version: The current version, or 0 if the key is absent.
    """

    def __init__(self, key: str, version: int) -> None:
        super().__init__(f"{redact_long_key(key)!r} is at version {version}")
        self.key = key
        self.version = version


class NotAnInteger(CacheError):
    """`incr` failed because the value is not an integer or the sum exceeds 64 bits."""


class UnreadableValue(CacheError):
    """A value exists but cannot be decoded. It can still be overwritten or deleted.

    The serializer rejected the value, for example because its signature is invalid, or the value in
    the backing store is too large.

    Attributes:
        key: The affected key.
    """

    def __init__(self, key: str, reason: str) -> None:
        super().__init__(f"cannot read the value of {redact_long_key(key)!r}: {reason}")
        self.key = key
        self._version = 0  # The version of the value if `entry` raised this, and otherwise 0.


class ValueTooLarge(InvalidArgument):
    """A value exceeds the node's `max_body_bytes`, and was not written.

    Binary and serialized values are stored as base64, so the default of 1 MiB allows about 750 KiB.
    """


class UnsafeKeyError(InvalidArgument):
    """The backing store is an HTTP origin, where the key would not have a resource of its own."""


class ListingUnsupportedError(CacheError):
    """`clear` failed because the backing store is an HTTP origin, which cannot list its keys."""


class KeyReused(Refused):
    """An idempotency key was reused for a different write, which was not applied."""
