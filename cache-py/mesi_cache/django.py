"""Cache backends for Django. Install them with the `django` extra.

Example:
    CACHES = {
        "default": {
            "BACKEND": "mesi_cache.django.ClientCache",
            "LOCATION": ["127.0.0.1:8000", "127.0.0.1:8001", "127.0.0.1:8002"],
            "OPTIONS": {"capacity": 10_000},
        }
    }

Values are pickled and signed with `SECRET_KEY`. `SECRET_KEY_FALLBACKS` are accepted for reading.
A value with an invalid signature is a miss.

A key can be a session ID, so warnings do not contain keys. They show the first 12 digits of the
SHA-256 of the full key, including its namespace.

Of the extensions of django-redis, the backends have `ttl` and `delete_pattern`. The others, such as
`keys`, `lock` and `expire`, are not available.

By default, a call raises `CacheUnavailable` during an outage. With the option `miss_on_outage`,
reads miss instead. With `ignore_write_errors`, most writes are skipped. With `ignore_exceptions`,
no call raises. A skipped write or delete leaves the old value in the cache.
cache-py/docs/reference.md lists the result of each call.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from mesi_cache.blocking.web_cache import Secrets, WebCache

__all__ = ["ClientCache", "EmbeddedCache"]

# Django's options for backends that cull their entries. A node has `capacity` and `store_bytes`.
_CULLING_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")
# Redis's pattern for a prefix: literal or escaped characters, and then `*`.
_PREFIX_PATTERN = re.compile(r"((?:[^*?\[\\]|\\.)*)\*+", re.DOTALL)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)


def _get_secrets() -> Secrets:
    return settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS


class _Backend(BaseCache):  # type: ignore[misc]  # Django has no type annotations
    """The methods of Django's cache API."""

    _is_embedded: ClassVar[bool]

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = {
            name: value
            for name, value in params.get("OPTIONS", {}).items()
            if name not in _CULLING_OPTIONS
        }
        try:
            self._web_cache = WebCache(
                location, options, "django:", _get_secrets, is_embedded=self._is_embedded
            )
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"CACHES: {error}") from error

    def _to_ttl(self, timeout: Any) -> Any:
        ttl = int(timeout) if isinstance(timeout, str) else timeout  # As in Django's `RedisCache`.
        return self.default_timeout if ttl is DEFAULT_TIMEOUT else ttl

    def _to_keys(self, keys: Iterable[Any], version: int | None) -> dict[str, Any]:
        return {self.make_and_validate_key(key, version): key for key in keys}

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of `key`, or `default`."""
        return self._web_cache.get(self.make_and_validate_key(key, version), default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of those `keys` that exist."""
        originals = self._to_keys(keys, version)
        return {originals[key]: value for key, value in self._web_cache.get_many(originals).items()}

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Write a value."""
        self._web_cache.set(self.make_and_validate_key(key, version), value, self._to_ttl(timeout))

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically write a value if the key is absent, and return whether it was written.

        A value with an invalid signature is replaced only if this backend has reported that very
        value as a miss. It could otherwise be a lock that a process with another secret holds.
        """
        full_key = self.make_and_validate_key(key, version)
        return self._web_cache.add(full_key, value, self._to_ttl(timeout))

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the value of `key`, after writing `default` or its result if there is none."""
        full_key = self.make_and_validate_key(key, version)
        create_value = default if callable(default) else lambda: default
        return self._web_cache.get_or_set(full_key, create_value, self._to_ttl(timeout))

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Write several values, and return the keys that could not be written."""
        originals = self._to_keys(data, version)
        values = {full_key: data[key] for full_key, key in originals.items()}
        return [originals[key] for key in self._web_cache.set_many(values, self._to_ttl(timeout))]

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Replace the expiry time of `key`, and return whether the key existed."""
        full_key = self.make_and_validate_key(key, version)
        return self._web_cache.touch(full_key, self._to_ttl(timeout))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Atomically add to a number, and return the sum. Raise ValueError if the key is absent.

        This is one request for 64-bit integers. Other numbers use compare-and-set, which raises
        `CacheUnavailable` if other writers keep winning until the `timeout`.
        """
        full_key = self.make_and_validate_key(key, version)
        try:
            return self._web_cache.increment_existing(full_key, delta)
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int | None:
        """Move a value to another version, and return that. Raise ValueError if it is absent.

        The time to live is reset to the default, as in Django's own backends. If the value cannot
        be written, it stays where it is, and the result is None.
        """
        new_version: int = (self.version if version is None else version) + delta
        full_key, new_key = (self.make_and_validate_key(key, n) for n in (version, new_version))
        try:
            is_moved = self._web_cache.rename(full_key, new_key, self.default_timeout)
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None
        return new_version if is_moved else None

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete `key`, and return whether it existed."""
        return self._web_cache.delete(self.make_and_validate_key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete several keys."""
        self._web_cache.delete_many(self._to_keys(keys, version))

    def delete_prefix(self, prefix: str, version: int | None = None) -> int:
        """Delete all keys that start with a prefix. Django's own backends lack this method.

        A custom `KEY_FUNCTION` must return a fixed text followed by the whole key. This method
        cannot detect a function that changes only some other keys, such as long ones. If a node
        fails, this method behaves like `clear`, and the returned number can be too low.

        Args:
            prefix: The beginning of the keys. It can have 200 bytes, including the namespace,
                `KEY_PREFIX` and the version.
            version: The version of the keys. The default is the `VERSION` setting.

        Returns:
            The number of deleted keys.

        Raises:
            ImproperlyConfigured: `KEY_FUNCTION` hashes, shortens or appends to the key.
        """
        return self._delete_prefix(lambda key: self.make_key(key, version), prefix)

    def _delete_prefix(self, make_key: Callable[[str], str], prefix: str) -> int:
        full_prefix = make_key(prefix)
        covers_keys = all(make_key(f"{prefix}{end}").startswith(full_prefix) for end in "ab")
        # Without its colon, for example, the prefix "user:7:" would also match "user:70:name".
        is_shortened = len(full_prefix) < len(f"{make_key('')}{prefix}")
        if is_shortened or not covers_keys:
            raise ImproperlyConfigured(
                "cannot delete keys by their prefix, because KEY_FUNCTION does not return a fixed "
                "text followed by the whole key: change it, or use delete_many() or clear()"
            )
        return self._web_cache.clear(full_prefix) or 0

    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        *,
        prefix: str | None = None,
        itersize: int | None = None,
    ) -> int:
        """Delete all keys that match a pattern with a trailing `*`, as django-redis does.

        Args:
            pattern: A prefix followed by `*`. A backslash makes the next character literal.
            version: The version of the keys. The default is the `VERSION` setting.
            prefix: Replaces the `KEY_PREFIX` setting.
            itersize: Accepted for compatibility with django-redis, and ignored.

        Returns:
            The number of deleted keys.

        Raises:
            ValueError: The pattern has another wildcard, or does not end with `*`.
            ImproperlyConfigured: `KEY_FUNCTION` hashes, shortens or appends to the key.
        """
        match = _PREFIX_PATTERN.fullmatch(pattern)
        if match is None:
            raise ValueError(
                f"delete_pattern: {pattern!r} is not supported: use a prefix followed by '*', "
                "without '?', '[' or another '*'"
            )
        key_prefix = self.key_prefix if prefix is None else prefix
        key_version = self.version if version is None else version
        return self._delete_prefix(
            lambda key: self.key_func(key, key_prefix, key_version), _ESCAPE.sub(r"\1", match[1])
        )

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the remaining time to live of a value, as django-redis does.

        Args:
            key: The key to read.
            version: The version of the key. The default is the `VERSION` setting.

        Returns:
            The rounded number of seconds, None if the value does not expire, or 0 if it is absent.
        """
        seconds = self._web_cache.ttl(self.make_and_validate_key(key, version))
        return None if seconds is None else max(round(seconds), 1 if seconds else 0)

    def clear(self) -> None:
        """Delete all keys in this backend's namespace.

        If a node fails during the call, `ClientCache` cancels the request and repeats it on another
        node, which needs a cluster with backups. The call can then take longer than `timeout`.
        """
        self._web_cache.clear()

    # The inherited versions of these methods do not call the synchronous methods above.

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Like `get_or_set`, for coroutines."""
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Like `get_many`, for coroutines."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Like `set_many`, for coroutines."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Like `delete_many`, for coroutines."""
        await sync_to_async(self.delete_many)(keys, version)

    async def aincr_version(
        self, key: Any, delta: int = 1, version: int | None = None
    ) -> int | None:
        """Like `incr_version`, for coroutines."""
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Like `incr`, for coroutines."""
        return await sync_to_async(self.incr)(key, delta, version)


class ClientCache(_Backend):
    """A backend that sends requests to a running cluster.

    `LOCATION` lists the nodes. `OPTIONS` takes the arguments of `mesi_cache.CacheClient`, and also
    `namespace`, `ignore_exceptions` and `ignore_write_errors`. With `capacity`, a hit needs no
    request.
    """

    _is_embedded = False


class EmbeddedCache(_Backend):
    """A backend that runs a node in each process, so that a hit needs no network request.

    `LOCATION` lists one address for each process that may run. `OPTIONS` takes the arguments of
    `mesi_cache.CacheNode`, and also `namespace`, `ignore_exceptions` and `ignore_write_errors`.

    Aliases that share addresses must have the same options, except for those three. Otherwise the
    second alias raises `ImproperlyConfigured`. If one of them has `ignore_exceptions`, the others
    cannot use `miss_on_outage`.

    If `data_dir` is deleted, the nodes restart within a few seconds and continue empty.
    """

    _is_embedded = True
