"""Cache backends for Flask-Caching. Install them with the `flask` extra.

Example:
    app.config["CACHE_TYPE"] = "mesi_cache.flask.ClientCache"
    app.config["CACHE_MESI_LOCATION"] = ["127.0.0.1:8000", "127.0.0.1:8001", "127.0.0.1:8002"]
    app.config["CACHE_OPTIONS"] = {"capacity": 10_000}
    cache = flask_caching.Cache(app)

Values are pickled and signed with `SECRET_KEY`. `SECRET_KEY_FALLBACKS` are accepted for reading.
The notes of `mesi_cache.django` on warnings and outages apply here too.

During an outage with `ignore_exceptions`, `set` and `clear` return False, `inc` and `dec` return
None, and `delete_many` reports its keys as failed.
"""

from datetime import timedelta
from typing import Any, ClassVar, Self

from flask import Flask
from flask_caching.backends.base import BaseCache

from mesi_cache.blocking.web_cache import WebCache

__all__ = ["ClientCache", "EmbeddedCache"]

type Timeout = int | timedelta | None
"""A time to live. None selects the default timeout, and 0 means no expiry.

A write with a negative timeout deletes the key, as in `SimpleCache`.
"""


class _Backend(BaseCache):
    """The methods of Flask-Caching's backend API."""

    _is_embedded: ClassVar[bool]

    def __init__(self, web_cache: WebCache, default_timeout: int = 300) -> None:
        super().__init__(default_timeout)
        self._web_cache = web_cache

    @classmethod
    def factory(
        cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> Self:
        """Create the backend from the application's configuration. Flask-Caching calls this."""
        options = dict(kwargs)
        default_timeout = options.pop("default_timeout", 300)
        options.pop("ignore_delete_many_errors", None)  # See `ignore_exceptions`.
        web_cache = WebCache(
            config.get("CACHE_MESI_LOCATION"),
            options,
            config.get("CACHE_KEY_PREFIX") or "",
            lambda: (app.secret_key, app.config.get("SECRET_KEY_FALLBACKS") or ()),
            is_embedded=cls._is_embedded,
        )
        return cls(web_cache, default_timeout)

    def _to_ttl(self, timeout: Timeout) -> float | None:
        duration = self.default_timeout if timeout is None else timeout
        return (duration.total_seconds() if isinstance(duration, timedelta) else duration) or None

    def get(self, key: str) -> Any:
        """Return the value of `key`, or None."""
        return self._web_cache.get(key)

    def has(self, key: str) -> bool:
        """Return whether `key` has a value."""
        return self._web_cache.has(key)

    def get_many(self, *keys: str) -> list[Any]:
        """Return the values of `keys` in order, with None for absent keys."""
        values = self._web_cache.get_many(keys)
        return [values.get(key) for key in keys]

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Write a value, and return whether that succeeded."""
        return self._web_cache.set(key, value, self._to_ttl(timeout))

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Atomically write a value if the key is absent, and return whether it was written."""
        return self._web_cache.add(key, value, self._to_ttl(timeout))

    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[Any]:
        """Write several values, and return the keys that were written."""
        failed_keys = frozenset(self._web_cache.set_many(mapping, self._to_ttl(timeout)))
        return [key for key in mapping if key not in failed_keys]

    def inc(self, key: str, delta: Any = 1) -> Any:
        """Atomically add to a number, and return the sum.

        An absent key counts as 0, and is created without an expiry time, as in `RedisCache`.
        """
        return self._web_cache.increment(key, delta)

    def dec(self, key: str, delta: Any = 1) -> Any:
        """Atomically subtract from a number, and return the result. An absent key counts as 0."""
        return self.inc(key, -delta)

    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        return self._web_cache.delete(key)

    def delete_many(self, *keys: str) -> list[Any]:
        """Delete several keys, and return the keys that are now known to be absent."""
        absent_keys = frozenset(self._web_cache.delete_many(keys))
        return [key for key in keys if key in absent_keys]

    def clear(self) -> bool:
        """Delete all keys that have this backend's `CACHE_KEY_PREFIX`.

        Raises:
            ValueError: The prefix is empty, or ends with a letter or a digit. Clearing `shop` would
                also delete the keys of `shop2`, so end the prefix with a colon. A changed prefix
                starts with no values.
        """
        return self._web_cache.clear() is not None


class ClientCache(_Backend):
    """A backend that sends requests to a running cluster.

    `CACHE_MESI_LOCATION` lists the nodes. `CACHE_OPTIONS` takes the arguments of
    `mesi_cache.CacheClient`, and also `ignore_exceptions` and `ignore_write_errors`. With
    `capacity`, a hit needs no request.
    """

    _is_embedded = False


class EmbeddedCache(_Backend):
    """A backend that runs a node in each process, so that a hit needs no network request.

    `CACHE_MESI_LOCATION` lists one address for each process that may run. `CACHE_OPTIONS` takes the
    arguments of `mesi_cache.CacheNode`, and also `ignore_exceptions` and `ignore_write_errors`.
    """

    _is_embedded = True
