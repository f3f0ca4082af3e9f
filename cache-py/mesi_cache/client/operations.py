"""The methods that every cache object has, built on a few primitives.

`CacheNode`, `CacheClient` and their blocking forms differ only in how they carry out a read or a
write. Validation, serialization and the interpretation of results are defined here, once.
"""

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from types import EllipsisType
from typing import Any

from mesi_cache.client.serializers import Serializer, ValueCodec
from mesi_cache.client.validation import (
    Duration,
    check_idempotency_key,
    check_key,
    check_prefix,
    ttl_to_ms,
)
from mesi_cache.core.log_labels import redact_long_key
from mesi_cache.core.records import (
    KEEP_TTL,
    Cas,
    Delete,
    Incr,
    IncrExisting,
    Operation,
    Outcome,
    Write,
)
from mesi_cache.core.step import ClearProgress, Found, Missing, Unavailable, WriteResult
from mesi_cache.errors import (
    KEY_REUSED,
    CacheUnavailable,
    Entry,
    KeyReused,
    NotAnInteger,
    UnreadableValue,
    VersionMismatch,
    invalid_argument,
)

log = logging.getLogger(__name__)

MAX_INCREMENT = 1 << 53
MAX_VERSION = 1 << 62
OUTAGE_LOG_INTERVAL_S = 10.0

ReadResponse = Found | Missing | Unavailable
type WriteResponse = WriteResult | Unavailable


class CacheOperations(ABC):
    """The reads and writes of a cache.

    Every method can raise `CacheUnavailable` if the cluster cannot serve a key in time, and
    `InvalidArgument` for an invalid argument. Methods that return values raise
    `UnreadableValue` if a value cannot be decoded.
    """

    _codec_class = ValueCodec

    def __init__(self, serializer: Serializer | None, *, miss_on_outage: bool) -> None:
        self._codec = self._codec_class(serializer)
        self._miss_on_outage = miss_on_outage
        self._next_outage_log_s = 0.0

    # --- Primitives. Their keys are valid and in stored form. ---

    @abstractmethod
    async def _read(self, key: str) -> ReadResponse:
        """Read one key."""

    @abstractmethod
    async def _read_many(self, keys: Sequence[str]) -> Sequence[ReadResponse]:
        """Read several distinct keys, and return one response for each."""

    @abstractmethod
    async def _write(
        self, key: str, operation: Operation, idempotency_key: str | None
    ) -> WriteResponse:
        """Apply one operation."""

    @abstractmethod
    async def _write_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> Sequence[WriteResponse]:
        """Apply a `Write` or a `Delete` to each of several distinct keys."""

    @abstractmethod
    async def _touch(self, key: str, ttl_ms: int) -> WriteResponse:
        """Replace the expiry time of a key. The outcome is "absent" if it has no value."""

    @abstractmethod
    async def _clear_step(self, prefix: str, cursor: str) -> ClearProgress | Unavailable:
        """Delete some keys that start with `prefix`. The first step has an empty cursor."""

    # --- Reading ---

    async def get(self, key: str, default: Any = None) -> Any:
        """Read a value.

        Args:
            key: The key to read.
            default: The value to return if the key is absent.

        Returns:
            A new copy of the value, or `default`.
        """
        response = await self._read(check_key(key))
        if isinstance(response, Found):
            return self._codec.decode(key, response.value)
        self._found_or_none(key, response)  # Raises if the key is unavailable.
        return default

    async def entry(self, key: str) -> Entry | None:
        """Read a value together with its version and remaining time to live.

        Args:
            key: The key to read.

        Returns:
            The entry, or None if the key is absent.
        """
        found = self._found_or_none(key, await self._read(check_key(key)))
        if found is None:
            return None
        try:
            value = self._codec.decode(key, found.value)
        except UnreadableValue as error:
            error._version = found.version
            raise
        return Entry(value, found.version, _remaining_ttl(found))

    async def ttl(self, key: str) -> float | None:
        """Read the remaining time to live of a value.

        Args:
            key: The key to read.

        Returns:
            The seconds until the value expires, or None if it does not expire.

        Raises:
            KeyError: The key is absent.
        """
        found = self._found_or_none(key, await self._read(check_key(key)))
        if found is None:
            raise KeyError(key)
        return _remaining_ttl(found)

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Read several values, with one round trip to each home.

        Args:
            keys: The keys to read.

        Returns:
            The values by key. Absent keys are omitted, and so are unavailable keys with
            `miss_on_outage`.
        """
        stored_keys = _stored_keys(keys)
        responses = await self._read_many(list(stored_keys))
        return {
            key: self._codec.decode(key, found.value)
            for key, response in zip(stored_keys.values(), responses, strict=True)
            if (found := self._found_or_none(key, response)) is not None
        }

    def _found_or_none(self, key: str, response: ReadResponse) -> Found | None:
        if isinstance(response, Found):
            return response
        if isinstance(response, Unavailable):
            if not self._miss_on_outage:
                raise CacheUnavailable(response, key)
            if (now_s := time.monotonic()) >= self._next_outage_log_s:
                self._next_outage_log_s = now_s + OUTAGE_LOG_INTERVAL_S
                log.warning("the cache is unavailable, so reads are misses: %s", response.reason)
        return None

    # --- Writing ---

    async def set(
        self,
        key: str,
        value: Any,
        *,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> int:
        """Write a value. When this returns, no node serves the previous value.

        Args:
            key: The key to write.
            value: Bytes, a value that consists of JSON's own types, or any value that the
                serializer accepts. A type that would be read back as another, such as a tuple in
                JSON, raises `TypeError`. Integers bypass the serializer, so that `incr` works on
                them.
            ttl: Seconds or a `timedelta` until the value expires, or None for no expiry.
            idempotency_key: Makes the write safe to retry. Repeating the call with the same key on
                any node within an hour returns the same result and has no further effect.

        Returns:
            The new version.

        Raises:
            KeyReused: `idempotency_key` was already used for a different write.
        """
        operation = Write(self._encode_value(value), ttl_to_ms(ttl))
        return (await self._apply(key, operation, idempotency_key)).version

    async def add(
        self,
        key: str,
        value: Any,
        *,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> bool:
        """Atomically write a value if the key is absent.

        Args:
            key: The key to write.
            value: The value. See `set`.
            ttl: Seconds or a `timedelta` until the value expires, or None for no expiry.
            idempotency_key: Makes the write safe to retry. See `set`.

        Returns:
            Whether the value was written.
        """
        operation = Cas(0, self._encode_value(value), ttl_to_ms(ttl))
        return (await self._apply(key, operation, idempotency_key)).status == "done"

    async def cas(
        self,
        key: str,
        expected_version: int,
        value: Any,
        *,
        ttl: Duration | EllipsisType | None = ...,
        idempotency_key: str | None = None,
    ) -> int:
        """Write a value if the key is at the expected version (compare-and-set).

        Args:
            key: The key to write.
            expected_version: The required current version, or 0 if the key must be absent.
            value: The value. See `set`.
            ttl: Seconds or a `timedelta` until the value expires, or None for no expiry. By
                default, the current expiry time is kept.
            idempotency_key: Makes the write safe to retry. See `set`.

        Returns:
            The new version.

        Raises:
            VersionMismatch: The key is at a different version.
            KeyReused: `idempotency_key` was already used for a different write.
        """
        if type(expected_version) is not int or not 0 <= expected_version <= MAX_VERSION:
            raise invalid_argument(
                f"expected_version: expected 0 or a version, got {expected_version!r}"
            )
        ttl_ms = KEEP_TTL if isinstance(ttl, EllipsisType) else ttl_to_ms(ttl)
        operation = Cas(expected_version, self._encode_value(value), ttl_ms)
        outcome = await self._apply(key, operation, idempotency_key)
        if outcome.status == "mismatch":
            raise VersionMismatch(key, outcome.version)
        return outcome.version

    async def touch(self, key: str, ttl: Duration | None) -> bool:
        """Replace the expiry time of a value. This is a write, so it increases the version.

        Args:
            key: The key to update.
            ttl: Seconds or a `timedelta` from now until the value expires, or None for no expiry.

        Returns:
            Whether the key existed.
        """
        response = await self._touch(check_key(key), ttl_to_ms(ttl))
        return outcome_or_raise(response, key).status == "done"

    async def delete(self, key: str, *, idempotency_key: str | None = None) -> bool:
        """Delete a key. When this returns, no node serves the old value.

        Args:
            key: The key to delete.
            idempotency_key: Makes the write safe to retry. See `set`.

        Returns:
            Whether the key existed.
        """
        return (await self._apply(key, Delete(), idempotency_key)).status == "done"

    async def incr(
        self,
        key: str,
        by: int = 1,
        *,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> int:
        """Atomically add to an integer. An absent key counts as 0.

        Args:
            key: The key to increment.
            by: The amount to add, which may be negative.
            ttl: Seconds or a `timedelta` until the value expires. This applies only if the key is
                created.
            idempotency_key: Makes the write safe to retry. See `set`.

        Returns:
            The new value.

        Raises:
            NotAnInteger: The value is not an integer, or the sum is out of range.
        """
        if type(by) is not int or abs(by) > MAX_INCREMENT:  # `isinstance` would accept a bool.
            raise invalid_argument(f"by: expected an integer of at most 53 bits, got {by!r}")
        outcome = await self._apply(key, Incr(by, ttl_to_ms(ttl)), idempotency_key)
        if outcome.status == "not_integer" or outcome.value is None:
            raise NotAnInteger(f"the value of {redact_long_key(key)!r} is not an integer in range")
        return int(outcome.value)

    async def _incr_existing(self, key: str, by: object) -> int | None:
        """Add to an integer with one request, or raise KeyError if the key is absent.

        Returns:
            The sum, or None if nothing was changed because the nodes cannot compute it. That is the
            case if a number is not an integer in range.
        """
        if type(by) is not int or abs(by) > MAX_INCREMENT:
            return None
        outcome = await self._apply(key, IncrExisting(by))
        if outcome.status == "absent":
            raise KeyError(key)
        return None if outcome.value is None else int(outcome.value)

    async def set_many(
        self, values: Mapping[str, Any], *, ttl: Duration | None = None
    ) -> dict[str, int]:
        """Write several values, with one round trip to each home. This is not a transaction.

        Args:
            values: The values by key.
            ttl: Seconds or a `timedelta` until the values expire, or None for no expiry.

        Returns:
            The new versions by key.

        Raises:
            CacheUnavailable: The writes of its `failed_keys` failed. The others were applied.
        """
        ttl_ms = ttl_to_ms(ttl)
        stored_keys = _stored_keys(values)
        responses = await self._write_many(
            [
                (stored_key, Write(self._encode_value(values[key]), ttl_ms))
                for stored_key, key in stored_keys.items()
            ]
        )
        outcomes = _outcomes_or_raise(stored_keys.values(), responses)
        return {key: outcome.version for key, outcome in outcomes.items()}

    async def delete_many(self, keys: Iterable[str]) -> int:
        """Delete several keys, with one round trip to each home. This is not a transaction.

        Args:
            keys: The keys to delete.

        Returns:
            The number of keys that existed.

        Raises:
            CacheUnavailable: The deletes of its `failed_keys` failed. The others were applied.
        """
        stored_keys = _stored_keys(keys, allow_string=False)
        responses = await self._write_many([(key, Delete()) for key in stored_keys])
        outcomes = _outcomes_or_raise(stored_keys.values(), responses)
        return sum(outcome.status == "done" for outcome in outcomes.values())

    async def clear(self, prefix: str = "") -> int:
        """Delete all keys, or all keys that start with a prefix.

        When this returns, no node serves a matching value that was written before the call. Keys
        that are written during the call may remain. The time grows with the number of matching
        keys, and the cluster keeps serving other requests meanwhile. With Redis as the store, this
        also deletes matching keys that other applications wrote.

        The keys have no single home, so during an outage a client tries again in every call, for up
        to 5 s longer than its `timeout`. If a node fails while the request is in flight, a late
        copy could delete newer values. The client therefore cancels the request, waits 4 s for the
        deletes that have already started, and repeats it. Without backups, it raises instead. After
        a call that was canceled, the client's next write of a matching key waits in the same way.

        Args:
            prefix: The beginning of the keys to delete, such as the namespace `"user:7:"`. It can
                have up to 200 bytes.

        Returns:
            The number of deleted keys. It can be too low if a node fails during the call.

        Raises:
            CacheUnavailable: Some keys may remain. It is safe to repeat the call.
            ListingUnsupportedError: The backing store is an HTTP origin.
        """
        check_prefix(prefix)
        deleted = 0
        cursor: str | None = ""
        while cursor is not None:
            progress = await self._clear_step(prefix, cursor)
            if isinstance(progress, Unavailable):
                reason = f"keys may remain, so repeat the call: {progress.reason}"
                raise CacheUnavailable(
                    Unavailable(progress.definite and not deleted, reason), prefix
                )
            deleted, cursor = deleted + progress.deleted, progress.next_cursor
        return deleted

    async def _apply(
        self, key: str, operation: Operation, idempotency_key: str | None = None
    ) -> Outcome:
        if idempotency_key is not None:
            check_idempotency_key(idempotency_key)
        response = await self._write(check_key(key), operation, idempotency_key)
        outcome = outcome_or_raise(response, key)
        if outcome.status == "reused":
            detail = f"{idempotency_key!r} was already used for a different write"
            raise KeyReused(422, {"error": KEY_REUSED, "detail": detail})
        return outcome

    def _encode_value(self, value: Any) -> bytes:
        return self._codec.encode(value)


def found_or_raise(response: ReadResponse, key: str) -> Found | None:
    """Return the value of a read, or None for an absent key. Raise `CacheUnavailable` if failed."""
    if isinstance(response, Unavailable):
        raise CacheUnavailable(response, key)
    return response if isinstance(response, Found) else None


def _stored_keys(keys: Iterable[str], *, allow_string: bool = True) -> dict[str, str]:
    """Map the stored form of each distinct key to the key."""
    if isinstance(keys, str) and not allow_string:  # Each character would count as a key.
        raise invalid_argument(f"keys: expected a list of keys, got the string {keys!r}")
    return {check_key(key): key for key in keys}


def _outcomes_or_raise(
    keys: Iterable[str], responses: Sequence[WriteResponse]
) -> dict[str, Outcome]:
    """Return the outcome for each key of a batch, or raise `CacheUnavailable` if any failed."""
    outcomes, failures = {}, {}
    for key, response in zip(keys, responses, strict=True):
        if isinstance(response, Unavailable):
            failures[key] = response
        else:
            outcomes[key] = response.outcome
    if not failures:
        return outcomes
    key = next(iter(failures))
    is_definite = not outcomes and all(failure.definite for failure in failures.values())
    reason = f"{len(failures)} of {len(responses)} keys failed: {failures[key].reason}"
    error = CacheUnavailable(Unavailable(is_definite, reason), key)
    error.failed_keys = list(failures)
    raise error


def _remaining_ttl(found: Found) -> float | None:
    return max(0.0, found.expires_ms / 1000 - time.time()) if found.expires_ms else None


def outcome_or_raise(response: WriteResponse, key: str) -> Outcome:
    """Return the outcome of a write, or raise `CacheUnavailable` if it failed."""
    if isinstance(response, Unavailable):
        raise CacheUnavailable(response, key)
    return response.outcome
