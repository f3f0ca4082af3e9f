"""The behavior that the Django and Flask-Caching backends share.

Both frameworks expect a cache that stores any picklable value, and that reports a miss where the
Python API would raise an exception about the value.
"""

from __future__ import annotations

import logging
import random
import re
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from mesi_cache.blocking import CacheClient, CacheNode
from mesi_cache.blocking.base import BlockingCache
from mesi_cache.client.http_client import DEFAULT_TIMEOUT_S
from mesi_cache.core.step import Unavailable
from mesi_cache.errors import (
    CacheUnavailable,
    Entry,
    NotAnInteger,
    UnreadableValue,
    ValueTooLarge,
    VersionMismatch,
)
from mesi_cache.log_labels import label_key, redact_long_key
from mesi_cache.operations import MAX_INCREMENT, MAX_VERSION
from mesi_cache.serializers import PickleSerializer
from mesi_cache.validation import MAX_TTL_S, check_prefix
from mesi_cache.vendor.nodekit.client.arguments import read_timeout

log = logging.getLogger(__name__)

T = TypeVar("T")
Secrets = tuple[str | bytes | None, Iterable[str | bytes]]
"""The framework's secret key, and its earlier secret keys."""
Create = Callable[[Any], bool]
"""A function that writes a value if its key is absent, and returns whether it did."""

MAX_CONFLICT_PAUSE_S = 0.02  # Before a compare-and-set is repeated.
MAX_UNREADABLE_KEYS = 1_000

_ABSENT = object()
# The frameworks allow NUL and lone surrogates in keys. U+FFFF starts their escape sequences.
_ESCAPED_CHARACTERS = re.compile("[\x00\ud800-\udfff\uffff]")


class _SharedCache(NamedTuple):
    """A node or client, and the settings from which it was created."""

    arguments: dict[str, Any]
    cache: BlockingCache


# Django creates a backend for each thread, but a process needs only one node or connection pool.
_nodes: dict[frozenset[str], _SharedCache] = {}  # By addresses.
_clients: dict[tuple[str, ...], list[_SharedCache]] = {}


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
        self._ignores_write_errors = arguments.pop("ignore_write_errors", False)
        if isinstance(location, str):
            location = location.replace(",", " ").replace(";", " ").split()
        addresses = list(location or ())
        defaults = (
            {} if "serializer" in arguments else {"serializer": _create_serializer(*get_secrets())}
        )
        if is_embedded:
            self.cache = _get_node(addresses, arguments, defaults)
        else:
            self.cache = _get_client(addresses, defaults | arguments)
        self._misses_on_outage = arguments.get("miss_on_outage", False)
        self._timeout_s = read_timeout(
            arguments.get("timeout"), arguments.get("timeout_s", DEFAULT_TIMEOUT_S)
        )
        # Cache key -> the version of the unreadable value that was last reported as a miss.
        self._unreadable_versions: dict[str, int] = {}

    def _to_cache_key(self, key: str) -> str:
        cache_key = f"{self._namespace}{key}"
        if cache_key.isascii() and "\x00" not in cache_key:
            return cache_key
        return _ESCAPED_CHARACTERS.sub(lambda match: f"\uffff{ord(match[0]):04x}", cache_key)

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is absent or cannot be decoded."""
        cache_key = self._to_cache_key(key)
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

    def ttl(self, key: str) -> float | None:
        """Return the seconds until `key` expires, None if it does not, or 0 if `get` would miss."""
        entry = self._read_entry(self._to_cache_key(key))
        return 0 if entry is None else entry.ttl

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
                log.warning("not caching %s: %s", label_key(cache_key), error)
                self.cache.delete(cache_key)
                return False
            return True

        return self._attempt(write, False)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Write a value if the key is absent, and return whether it was written.

        An unreadable value counts as absent only if `get` has reported that very value as a miss.
        Any other may be a lock that a process with another secret holds.
        """
        if _has_expired(ttl):
            return not self.has(key)
        cache_key = self._to_cache_key(key)
        try:
            return self._attempt(lambda: self._add(cache_key, value, ttl), False)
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
            log.warning("ignoring a failed write to the cache: %s", _describe_without_key(error))
            return on_outage

    def increment(self, key: str, delta: Any, ttl: float | None) -> Any:
        """Atomically add to a number. An absent key counts as 0 and is created with `ttl`."""
        cache_key = self._to_cache_key(key)
        if type(delta) is int and abs(delta) <= MAX_INCREMENT:
            with suppress(NotAnInteger):
                return self.cache.incr(cache_key, delta, ttl=_limit(ttl))
        try:
            return self._increment_with_cas(
                cache_key, delta, partial(self._add, cache_key, ttl=ttl)
            )
        except TypeError as error:
            raise NotAnInteger(
                f"cannot add to the value of {redact_long_key(cache_key)!r}: {error}"
            ) from error

    def increment_existing(self, key: str, delta: Any) -> Any:
        """Atomically add to a number and keep its expiry time. Raise KeyError if it is absent."""
        cache_key = self._to_cache_key(key)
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

    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        return self.cache.delete(self._to_cache_key(key))

    def delete_many(self, keys: Iterable[str]) -> int:
        """Delete several keys, and return how many existed."""
        return self.cache.delete_many([self._to_cache_key(key) for key in keys])

    def clear(self, prefix: str = "") -> int:
        """Delete the keys of this namespace that start with `prefix`, and return their number."""
        if not prefix and (not self._namespace or self._namespace[-1].isalnum()):
            # Appending a separator here would hide the stored values, and during a deployment the
            # old and the new workers would not see each other's writes.
            log.warning(
                "clearing every key that starts with %r, including those of other applications: "
                "end CACHE_KEY_PREFIX with a colon, or set the namespace option",
                self._namespace,
            )
        return self.cache.clear(self._to_cache_key(prefix))


def _get_node(
    addresses: list[str], arguments: dict[str, Any], defaults: dict[str, Any]
) -> BlockingCache:
    """Return this process's node for `addresses`. A second node would take a worker's address.

    The node keeps its first `defaults`, because tests and application factories change the secret.
    """
    if not addresses:
        raise ValueError("an embedded cache needs a location with one address for each process")
    shared = _nodes.get(frozenset(addresses))
    if shared is None:
        node = CacheNode(addresses, **defaults, **arguments)
        shared = _nodes.setdefault(frozenset(addresses), _SharedCache(arguments, node))
    names = shared.arguments.keys() | arguments.keys()
    if differing := sorted(n for n in names if shared.arguments.get(n) != arguments.get(n)):
        raise ValueError(
            f"embedded caches with the location {','.join(addresses)} share one node, but their "
            f"options differ in {', '.join(differing)}: use the same options or other addresses"
        )
    return shared.cache


def _get_client(addresses: list[str], arguments: dict[str, Any]) -> BlockingCache:
    """Return this process's client for `addresses` and `arguments`."""
    clients = _clients.setdefault(tuple(addresses), [])
    if all(shared.arguments != arguments for shared in clients):
        clients.append(_SharedCache(arguments, CacheClient(addresses or None, **arguments)))
    # Threads that start together may each add a client. All of them use the first one, so the
    # others never connect.
    return next(shared.cache for shared in clients if shared.arguments == arguments)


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


def _describe_without_key(error: CacheUnavailable | UnreadableValue) -> str:
    """Return an exception's message, with a label in place of its key, however short that is."""
    return str(error).replace(repr(redact_long_key(error.key)), label_key(error.key))
