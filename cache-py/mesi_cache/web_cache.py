"""The behavior that the Django and Flask-Caching backends share.

Both frameworks expect a cache that stores any picklable value, and that reports a miss where the
Python API would raise an exception about the value.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from mesi_cache.blocking import CacheClient, CacheNode
from mesi_cache.blocking.base import BlockingCache
from mesi_cache.errors import CacheUnavailable, UnreadableValue, ValueTooLarge, VersionMismatch
from mesi_cache.serializers import PickleSerializer
from mesi_cache.validation import MAX_TTL_S, check_prefix

log = logging.getLogger(__name__)

T = TypeVar("T")
Secrets = tuple[str | bytes | None, Iterable[str | bytes]]
"""The framework's secret key, and its earlier secret keys."""

_ABSENT = object()
# Django creates a backend for each thread, but a process needs only one node or connection pool.
_shared_caches: dict[str, BlockingCache] = {}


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
        self._namespace = check_prefix(arguments.pop("namespace", namespace))
        self._ignores_write_errors = arguments.pop("ignore_write_errors", False)
        if isinstance(location, str):
            location = location.replace(",", " ").replace(";", " ").split()
        addresses = list(location or ())
        if is_embedded and not addresses:
            raise ValueError("an embedded cache needs a location with one address for each process")
        secrets = get_secrets() if "serializer" not in arguments else None
        # An address can have only one node, so a changed secret does not start a second one.
        identity = repr((is_embedded, addresses, sorted(arguments.items()), is_embedded or secrets))
        if identity not in _shared_caches:
            if secrets is not None:
                arguments["serializer"] = _create_serializer(*secrets)
            cache_class: Any = CacheNode if is_embedded else CacheClient
            _shared_caches.setdefault(identity, cache_class(addresses or None, **arguments))
        self.cache = _shared_caches[identity]

    def _to_cache_key(self, key: str) -> str:
        # The frameworks allow NUL in keys. U+FFFF is reserved for such internal use.
        return f"{self._namespace}{key}".replace("\x00", "\uffff")

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is absent or cannot be decoded."""
        try:
            return self.cache.get(self._to_cache_key(key), default)
        except UnreadableValue as error:
            log.warning("treating a value as a miss: %s", error)
            return default

    def has(self, key: str) -> bool:
        """Return whether `get` would find a value."""
        return self.get(key, _ABSENT) is not _ABSENT

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of those `keys` that `get` would find."""
        by_cache_key = {self._to_cache_key(key): key for key in keys}
        try:
            values = self.cache.get_many(by_cache_key)
        except UnreadableValue:
            found = {key: self.get(key, _ABSENT) for key in by_cache_key.values()}
            return {key: value for key, value in found.items() if value is not _ABSENT}
        return {by_cache_key[cache_key]: value for cache_key, value in values.items()}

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
                log.warning("not caching %r: %s", key, error)
                self.cache.delete(cache_key)
                return False
            return True

        return self._attempt(write, False)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Write a value if the key is absent, and return whether it was written."""
        if _has_expired(ttl):
            return not self.has(key)
        cache_key = self._to_cache_key(key)
        try:
            return self._attempt(lambda: self.cache.add(cache_key, value, ttl=_limit(ttl)), False)
        except ValueTooLarge as error:
            log.warning("not caching %r: %s", key, error)
            return False

    def set_many(self, values: Mapping[str, Any], ttl: float | None) -> list[str]:
        """Write several values, and return the keys whose write may have failed."""
        by_cache_key = {self._to_cache_key(key): value for key, value in values.items()}

        def write() -> list[str]:
            if _has_expired(ttl):
                self.cache.delete_many(by_cache_key)
                return []
            try:
                self.cache.set_many(by_cache_key, ttl=_limit(ttl))
            except ValueTooLarge:
                return [key for key, value in values.items() if not self.set(key, value, ttl)]
            return []

        return self._attempt(write, list(values))

    def touch(self, key: str, ttl: float | None) -> bool:
        """Replace the expiry time of `key`, and return whether the key existed."""
        if _has_expired(ttl):
            return self.delete(key)
        return self._attempt(lambda: self.cache.touch(self._to_cache_key(key), _limit(ttl)), False)

    def _attempt(self, write: Callable[[], T], on_outage: T) -> T:
        try:
            return write()
        except CacheUnavailable as error:
            if not self._ignores_write_errors:
                raise
            log.warning("ignoring a failed write to the cache: %s", error)
            return on_outage

    def increment(self, key: str, delta: int, ttl: float | None) -> int:
        """Atomically add to an integer. An absent key counts as 0 and is created with `ttl`."""
        return self.cache.incr(self._to_cache_key(key), delta, ttl=_limit(ttl))

    def increment_existing(self, key: str, delta: Any) -> Any:
        """Atomically add to a number and keep its expiry time. Raise KeyError if it is absent."""
        cache_key = self._to_cache_key(key)
        while (entry := self.cache.entry(cache_key)) is not None:
            total = entry.value + delta
            try:
                self.cache.cas(cache_key, entry.version, total)
            except VersionMismatch:
                continue
            return total
        raise KeyError(key)

    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        return self.cache.delete(self._to_cache_key(key))

    def delete_many(self, keys: Iterable[str]) -> int:
        """Delete several keys, and return how many existed."""
        return self.cache.delete_many([self._to_cache_key(key) for key in keys])

    def clear(self, prefix: str = "") -> int:
        """Delete the keys of this namespace that start with `prefix`, and return their number."""
        return self.cache.clear(self._to_cache_key(prefix))


def _create_serializer(
    secret: str | bytes | None, earlier_secrets: Iterable[str | bytes]
) -> PickleSerializer:
    if not secret:
        raise ValueError("cached values are signed with SECRET_KEY: set it, or pass a serializer")
    return PickleSerializer(secret, fallback_secrets=earlier_secrets)


def _has_expired(ttl: float | None) -> bool:
    return ttl is not None and ttl <= 0


def _limit(ttl: float | None) -> float | None:
    return None if ttl is None else min(ttl, MAX_TTL_S)
