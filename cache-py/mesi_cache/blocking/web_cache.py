"""The behavior that the Django and Flask-Caching backends share.

Both frameworks expect a cache that stores any picklable value, and that reports a miss where the
Python API would raise an exception about the value.
"""

import logging
import random
import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Concatenate

from mesi_cache.blocking.shared_caches import get_client, get_node
from mesi_cache.client.http_client import DEFAULT_TIMEOUT_S
from mesi_cache.client.operations import MAX_INCREMENT, MAX_VERSION
from mesi_cache.client.serializers import PickleSerializer
from mesi_cache.client.validation import MAX_TTL_S, check_prefix
from mesi_cache.core.log_labels import label_key, redact_long_key
from mesi_cache.core.step import Unavailable
from mesi_cache.core.stored_form import is_safe_path, shorten_key
from mesi_cache.errors import (
    CacheUnavailable,
    Entry,
    InvalidArgument,
    NotAnInteger,
    UnreadableValue,
    UnsafeKeyError,
    ValueTooLarge,
    VersionMismatch,
)
from mesi_cache.vendor.nodekit.client.arguments import to_seconds

log = logging.getLogger(__name__)

type Secrets = tuple[str | bytes | None, Iterable[str | bytes]]
"""The framework's secret key, and its earlier secret keys."""
type Create = Callable[[Any], bool]
"""A function that writes a value if its key is absent, and returns whether it did."""

MAX_CONFLICT_PAUSE_S = 0.02  # Before a compare-and-set is repeated.
MAX_UNREADABLE_KEYS = 1_000

_ABSENT = object()
# The frameworks allow NUL and lone surrogates in keys. U+FFFF starts their escape sequences.
_ESCAPED_CHARACTERS = re.compile("[\x00\ud800-\udfff\uffff]")
_PATH_CHARACTERS = re.compile(r"[/\\.;]")  # Any key is safe as a path without these.


def _retries_unsafe_keys[**P, T](
    method: Callable[Concatenate[WebCache, P], T],
) -> Callable[Concatenate[WebCache, P], T]:
    """Repeat a call with escaped keys if the cluster rejects one as unsafe for its HTTP origin.

    The frameworks generate such keys themselves, as in Flask's `view//products/`. Escaping them for
    every store would hide the values that are already stored.
    """

    @wraps(method)
    def call(self: WebCache, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return method(self, *args, **kwargs)
        except UnsafeKeyError:  # The call has changed nothing.
            self._has_http_origin = True
        return method(self, *args, **kwargs)

    return call


class WebCache:
    """One configured cache of a web application.

    A `ttl` is a number of seconds or None for no expiry. With 0 or less, a write deletes the key.

    Args:
        location: The addresses, as a list or a comma-separated string.
        options: The backend's options. Those that this class does not use go to the cache's class.
        namespace: The default of the `namespace` option, which is the prefix of all keys.
        get_secrets: Returns the secrets that sign the values, unless `options` has a serializer.
        is_embedded: Whether to run a node in this process, instead of connecting as a client.

    Raises:
        TypeError: An option is unknown or has the wrong type.
        ValueError: The location or the secret is missing, or an option is invalid.
    """

    def __init__(
        self,
        location: str | Iterable[str] | None,
        options: Mapping[str, Any],
        namespace: str,
        get_secrets: Callable[[], Secrets],
        *,
        is_embedded: bool,
    ) -> None:
        arguments = {name.lower(): value for name, value in options.items()}
        if "namespace" in arguments:
            namespace = arguments.pop("namespace")
            if check_prefix(namespace) and not namespace.endswith(":"):
                namespace += ":"  # Clearing "shop" must not delete the keys of "shop2".
        self._namespace = check_prefix(namespace)
        self._ignores_all = arguments.pop("ignore_exceptions", False)
        if self._ignores_all not in (True, False):
            raise TypeError(f"ignore_exceptions: expected True or False, got {self._ignores_all!r}")
        self._ignores_writes = arguments.pop("ignore_write_errors", False) or self._ignores_all
        if self._ignores_all and arguments.get("miss_on_outage"):
            del arguments["miss_on_outage"]  # It would hide failed reads from the circuit breaker.
        if isinstance(location, str):
            location = location.replace(",", " ").replace(";", " ").split()
        addresses = list(location or ())
        defaults = (
            {} if "serializer" in arguments else {"serializer": _create_serializer(*get_secrets())}
        )
        if is_embedded:
            shared = get_node(addresses, arguments, defaults)
        else:
            shared = get_client(
                addresses, defaults | arguments, waits_for_restart=not self._ignores_all
            )
        self.cache, self._guard = shared.cache, shared.guard
        self._misses_on_outage = arguments.get("miss_on_outage", False)
        timeout = arguments.get("timeout")
        self._timeout_s = to_seconds(DEFAULT_TIMEOUT_S if timeout is None else timeout, "timeout")
        # Cache key -> the version of the unreadable value that was last reported as a miss.
        self._unreadable_versions: dict[str, int] = {}
        self._has_http_origin = False  # True once the cluster has rejected an unsafe key.

    def _to_cache_key(self, key: str) -> str:
        cache_key = f"{self._namespace}{key}"
        if not cache_key.isascii() or "\x00" in cache_key:
            cache_key = _ESCAPED_CHARACTERS.sub(_escape, cache_key)
        if self._has_http_origin and not is_safe_path(shorten_key(cache_key)):
            cache_key = _PATH_CHARACTERS.sub(_escape, cache_key)
        return cache_key

    @_retries_unsafe_keys
    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is absent or cannot be decoded."""
        cache_key = self._to_cache_key(key)
        if self._ignores_all:
            return self._attempt(cache_key, lambda: self._get(cache_key, default), default)
        return self._get(cache_key, default)

    def _get(self, cache_key: str, default: Any) -> Any:
        try:
            return self.cache.get(cache_key, default)
        except UnreadableValue:
            entry = self._read_entry(cache_key)  # Unlike `get`, this reveals the version.
            return default if entry is None else entry.value

    def _read_entry(self, cache_key: str) -> Entry | None:
        """Return the entry, or None if it is absent or unreadable. Record an unreadable version."""
        try:
            return self.cache.entry(cache_key)
        except UnreadableValue as error:
            log.warning("treating a value as a miss: %s", _describe_without_key(error))
            if len(self._unreadable_versions) >= MAX_UNREADABLE_KEYS:
                self._unreadable_versions.clear()
            self._unreadable_versions[cache_key] = error._version
            return None

    def has(self, key: str) -> bool:
        """Return whether `get` would find a value."""
        return self.get(key, _ABSENT) is not _ABSENT

    @_retries_unsafe_keys
    def ttl(self, key: str) -> float | None:
        """Return the seconds until `key` expires, None if it does not, or 0 if `get` would miss."""
        cache_key = self._to_cache_key(key)
        entry = self._attempt(cache_key, lambda: self._read_entry(cache_key), None)
        return 0 if entry is None else entry.ttl

    @_retries_unsafe_keys
    def get_many(self, keys: Collection[str]) -> dict[str, Any]:
        """Return the values of those `keys` that `get` would find."""
        by_cache_key = {self._to_cache_key(key): key for key in keys}
        try:
            values = self._attempt_many(by_cache_key, self.cache.get_many, dict[str, Any]())
        except UnreadableValue:
            found = {key: self.get(key, _ABSENT) for key in by_cache_key.values()}
            return {key: value for key, value in found.items() if value is not _ABSENT}
        return {by_cache_key[cache_key]: value for cache_key, value in values.items()}

    @_retries_unsafe_keys
    def set(self, key: str, value: Any, ttl: float | None) -> bool:
        """Write a value, and return whether that succeeded.

        A value that is too large deletes the key instead, so that the old value is not served.
        """
        cache_key = self._to_cache_key(key)

        def write() -> bool:
            if _has_expired(ttl):
                self.cache.delete(cache_key)
                return True
            try:
                self.cache.set(cache_key, value, ttl=_limit(ttl))
            except ValueTooLarge as error:
                log.warning("not caching %s: %s", label_key(cache_key), error)
                self.cache.delete(cache_key)
                return False
            return True

        return self._attempt(cache_key, write, False, is_write=True, is_delete=_has_expired(ttl))

    @_retries_unsafe_keys
    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Write a value if the key is absent, and return whether it was written.

        An unreadable value counts as absent only if `get` has reported that very value as a miss.
        Any other may be a lock that a process with another secret holds.
        """
        if _has_expired(ttl):
            return not self.has(key)
        cache_key = self._to_cache_key(key)
        try:
            return self._attempt(
                cache_key, lambda: self._add(cache_key, value, ttl), False, is_write=True
            )
        except ValueTooLarge as error:
            log.warning("not caching %s: %s", label_key(cache_key), error)
            return False

    def _add(self, cache_key: str, value: Any, ttl: float | None) -> bool:
        """Atomically write a value if the key is absent or still has the value that was a miss."""
        if version := self._unreadable_versions.pop(cache_key, 0):
            with suppress(VersionMismatch):  # The value has been replaced or is gone.
                self.cache.cas(cache_key, version, value, ttl=_limit(ttl))
                return True
        return self.cache.add(cache_key, value, ttl=_limit(ttl))

    def get_or_set(self, key: str, create_value: Callable[[], Any], ttl: float | None) -> Any:
        """Return the value of `key`. If it is absent or cannot be decoded, write a new value."""
        value = self.get(key, _ABSENT)
        if value is not _ABSENT:
            return value
        value = create_value()
        self.add(key, value, ttl)
        return self.get(key, value)  # Another caller may have added a value first.

    @_retries_unsafe_keys
    def set_many(self, values: Mapping[str, Any], ttl: float | None) -> list[str]:
        """Write several values, and return the keys whose write may have failed."""
        by_cache_key = {self._to_cache_key(key): key for key in values}

        def write(cache_keys: Collection[str]) -> list[str]:
            keys = [by_cache_key[cache_key] for cache_key in cache_keys]
            if _has_expired(ttl):
                self.cache.delete_many(cache_keys)
                return keys
            batch = {cache_key: values[by_cache_key[cache_key]] for cache_key in cache_keys}
            try:
                self.cache.set_many(batch, ttl=_limit(ttl))
            except ValueTooLarge:
                return [key for key in keys if self.set(key, values[key], ttl)]
            return keys

        written_keys = frozenset(
            self._attempt_many(
                by_cache_key, write, list[str](), is_write=True, is_delete=_has_expired(ttl)
            )
        )
        return [key for key in values if key not in written_keys]

    @_retries_unsafe_keys
    def touch(self, key: str, ttl: float | None) -> bool:
        """Replace the expiry time of `key`, and return whether the key existed."""
        if _has_expired(ttl):
            return self.delete(key)
        cache_key = self._to_cache_key(key)
        return self._attempt(
            cache_key, lambda: self.cache.touch(cache_key, _limit(ttl)), False, is_write=True
        )

    @_retries_unsafe_keys
    def increment(self, key: str, delta: Any) -> Any:
        """Atomically add to a number. An absent key counts as 0, and is created with no expiry."""
        cache_key = self._to_cache_key(key)
        return self._attempt(cache_key, lambda: self._increment(cache_key, delta), None)

    def _increment(self, cache_key: str, delta: Any) -> Any:
        if type(delta) is int and abs(delta) <= MAX_INCREMENT:
            with suppress(NotAnInteger):
                return self.cache.incr(cache_key, delta)
        try:
            return self._increment_with_cas(
                cache_key, delta, partial(self._add, cache_key, ttl=None)
            )
        except InvalidArgument:
            raise
        except TypeError as error:
            raise NotAnInteger(
                f"cannot add to the value of {redact_long_key(cache_key)!r}: {error}"
            ) from error

    @_retries_unsafe_keys
    def increment_existing(self, key: str, delta: Any) -> Any:
        """Atomically add to a number and keep its expiry time. Raise KeyError if it is absent."""
        cache_key = self._to_cache_key(key)
        return self._attempt(cache_key, lambda: self._increment_existing(cache_key, delta), None)

    def _increment_existing(self, cache_key: str, delta: Any) -> Any:
        total = self.cache._incr_existing(cache_key, delta)
        return self._increment_with_cas(cache_key, delta) if total is None else total

    def _increment_with_cas(self, cache_key: str, delta: Any, create: Create | None = None) -> Any:
        """Compute the sum in this process, and retry after conflicts until the timeout.

        For an absent key, pass the sum to `create`. Without that function, raise KeyError.
        """
        deadline_s = time.monotonic() + self._timeout_s
        while True:
            if (entry := self._read_for_update(cache_key)) is not None:
                total = entry.value + delta
                with suppress(VersionMismatch):
                    self.cache.cas(cache_key, entry.version, total)
                    return total
            elif create is None:
                raise KeyError(cache_key)
            elif create(total := 0 + delta):
                return total
            if time.monotonic() >= deadline_s:
                raise CacheUnavailable(Unavailable(True, "The key keeps changing"), cache_key)
            time.sleep(random.uniform(0, MAX_CONFLICT_PAUSE_S))  # noqa: S311 - jitter

    def _read_for_update(self, cache_key: str) -> Entry | None:
        """Return the entry, or None if it is absent or unreadable. Raise during an outage."""
        entry = self._read_entry(cache_key)
        if entry is None and self._misses_on_outage:
            # The miss may hide an outage. A write reports that, and this one never matches.
            with suppress(VersionMismatch):
                self.cache.cas(cache_key, MAX_VERSION, 0)
            entry = self._read_entry(cache_key)
        return entry

    @_retries_unsafe_keys
    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        cache_key = self._to_cache_key(key)
        return self._attempt(cache_key, lambda: self.cache.delete(cache_key), False, is_delete=True)

    @_retries_unsafe_keys
    def delete_many(self, keys: Collection[str]) -> list[str]:
        """Delete several keys, and return those that are now known to be absent."""
        by_cache_key = {self._to_cache_key(key): key for key in keys}

        def delete(cache_keys: Collection[str]) -> list[str]:
            self.cache.delete_many(cache_keys)
            return [by_cache_key[cache_key] for cache_key in cache_keys]

        return self._attempt_many(by_cache_key, delete, [], is_delete=True)

    @_retries_unsafe_keys
    def rename(self, key: str, new_key: str, ttl: float | None) -> bool:
        """Move a value, and return whether that succeeded. Raise KeyError if it is absent."""
        cache_key = self._to_cache_key(key)

        def move() -> bool:
            if (value := self._get(cache_key, _ABSENT)) is _ABSENT:
                raise KeyError(key)
            if not self.set(new_key, value, ttl):
                return False
            self.cache.delete(cache_key)
            return True

        return self._attempt(cache_key, move, False)

    def clear(self, prefix: str = "") -> int | None:
        """Delete the keys of this namespace that start with `prefix`.

        Returns:
            The number of deleted keys, or None in an ignored outage.

        Raises:
            ValueError: `prefix` is empty, and the namespace may be the beginning of another one.
        """
        if not prefix and (not self._namespace or self._namespace[-1].isalnum()):
            # Appending a separator here would hide the stored values, and during a deployment the
            # old and the new workers would not see each other's writes.
            raise ValueError(
                f"cannot clear the keys that start with {self._namespace!r}, because they can "
                "include those of other applications: end CACHE_KEY_PREFIX with a colon, or set "
                "the namespace option to a name"
            )
        return self._attempt(
            None, lambda: self.cache.clear(self._to_cache_key(prefix)), None, is_delete=True
        )

    # --- Outages ---

    def _attempt[T](
        self,
        cache_key: str | None,
        call: Callable[[], T],
        on_outage: T,
        *,
        is_write: bool = False,
        is_delete: bool = False,
    ) -> T:
        """Make a call. `is_write` marks those that `ignore_write_errors` covers."""
        if not (self._ignores_writes if is_write else self._ignores_all):
            return call()
        if self._guard.is_down(cache_key, is_delete=is_delete):
            if not self._ignores_all:  # `ignore_write_errors` promises a warning for each write.
                log.warning("not writing %s: the cache is unavailable", label_key(cache_key or ""))
            return on_outage
        try:
            return call()
        except CacheUnavailable as error:
            log.warning("continuing without the cache: %s", _describe_without_key(error))
            self._guard.record_failure(error)
            return on_outage

    def _attempt_many[T](
        self,
        cache_keys: Collection[str],
        call: Callable[[Collection[str]], T],
        on_outage: T,
        *,
        is_write: bool = False,
        is_delete: bool = False,
    ) -> T:
        """Make a call for several keys. In an ignored outage, omit those whose home is down."""
        if not (self._ignores_writes if is_write else self._ignores_all):
            return call(cache_keys)
        if not cache_keys:
            return on_outage
        keys = [key for key in cache_keys if not self._guard.is_down(key, is_delete=is_delete)]
        keys = keys or list(cache_keys)  # `_attempt` then skips the whole call.
        return self._attempt(
            keys[0], lambda: call(keys), on_outage, is_write=is_write, is_delete=is_delete
        )


def _create_serializer(
    secret: str | bytes | None, earlier_secrets: Iterable[str | bytes]
) -> PickleSerializer:
    if not secret:
        raise ValueError("cached values are signed with SECRET_KEY: set it, or pass a serializer")
    return PickleSerializer(secret, fallback_secrets=earlier_secrets)


def _escape(character: re.Match[str]) -> str:
    return f"\uffff{ord(character[0]):04x}"


def _has_expired(ttl: float | None) -> bool:
    return ttl is not None and ttl <= 0


def _limit(ttl: float | None) -> float | None:
    return None if ttl is None else min(ttl, MAX_TTL_S)


def _describe_without_key(error: CacheUnavailable | UnreadableValue) -> str:
    """Return an exception's message, with a label in place of its key, however short that is."""
    return str(error).replace(repr(redact_long_key(error.key)), label_key(error.key))
