"""The blocking HTTP client."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Self

from mesi_cache import client
from mesi_cache.blocking.base import BlockingCache
from mesi_cache.blocking.memoized import ResultSource
from mesi_cache.client.memoize import circuit_breaker
from mesi_cache.client.memoize.names import NameRegistry
from mesi_cache.client.operations import CacheOperations
from mesi_cache.client.validation import check_key
from mesi_cache.core.step import Found
from mesi_cache.vendor.nodekit.client.runtime.blocking import Blocking, signature_of
from mesi_cache.vendor.nodekit.client.settings import SharedUrls
from mesi_cache.vendor.nodekit.client.transport.socket_transport import SocketTransport, run_inline
from mesi_cache.vendor.nodekit.client.transport.transport import Transport


class _SocketClient(client.CacheClient):
    """The client on plain sockets. Its coroutines block instead of suspending."""

    def _create_transport(self) -> Transport:
        return SocketTransport()

    def find(self, *keys: str) -> Sequence[Found | None]:
        """Read `keys` in one request. Return None for those that are absent or unavailable."""
        responses = run_inline(self._reader.read_many(keys, circuit_breaker.REQUEST_TIMEOUT_S))
        return [response if isinstance(response, Found) else None for response in responses]

    def shared_urls(self) -> SharedUrls:
        """Return the `urls` argument for a client that shares this one's nodes and credentials."""
        return SharedUrls(self._cluster.group.settings)

    def disconnect(self) -> None:
        """Give up all copies, and close the idle connections."""
        if self._reader.near is not None:
            self._reader.near.release_blocking()
        run_inline(self._cluster.group.close())


class CacheClient(BlockingCache, Blocking[client.CacheClient]):
    """A blocking client for a running cache cluster.

    The client retries a failed request on the other nodes until `timeout`, and never applies a
    write twice. Every method can raise `CacheUnavailable` if no node can serve the request. With
    backups, a write that has timed out or was interrupted never replaces the client's later ones.

    Threads and greenlets may share the client. Requests use plain sockets in the calling thread. A
    background thread is started only for the copies of `capacity`, and for a memoized function that
    has no cached result.

    Example:
        with CacheClient("127.0.0.1:8000,127.0.0.1:8001") as cache:
            cache.set("city", "Balikpapan")
    """

    @signature_of(client.CacheClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._socket_client = _SocketClient(*args, **kwargs)
        # The client on the background loop handles only the misses of memoized functions.
        options: dict[str, Any] = kwargs | {
            "urls": self._socket_client.shared_urls(),
            "capacity": 0,
        }
        super().__init__(partial(client.CacheClient, **options))
        self._source = ResultSource(
            self._socket_client.find,
            self.delete,
            lambda: self.inner()._memoize_cache,
            kwargs.get("serializer"),
            NameRegistry(),
        )

    def __enter__(self) -> Self:
        return self  # The base class would start the background thread.

    def get(self, key: str, default: Any = None) -> Any:
        """Read a value.

        Args:
            key: The key to read.
            default: The value to return if the key is absent.

        Returns:
            A new copy of the value, or `default`.
        """
        operations = self._socket_client
        near = operations._reader.near
        # Running the coroutines would take longer than the rest of a hit.
        if near is not None and (text := near.lookup_value(check_key(key))) is not None:
            return operations._codec.decode(key, text)
        return run_inline(operations.get(key, default))

    def close(self, within_s: float | None = None) -> None:
        """Give up all copies and connections. The client reconnects if it is used again.

        Args:
            within_s: Maximum time to wait, in seconds. None waits indefinitely.
        """
        self._socket_client.disconnect()
        super().close(within_s)

    def _operations(self) -> CacheOperations:
        return self._socket_client

    def _home(self, key: str) -> str:
        return self._socket_client._cluster.router.home(check_key(key))

    def _configure_for_web_backend(self, *, waits_for_restart: bool) -> None:
        """Set whether calls wait while all nodes refuse connections."""
        self._socket_client._cluster.waits_for_restart = waits_for_restart
