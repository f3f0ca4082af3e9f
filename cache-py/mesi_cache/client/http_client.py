"""An HTTP client with the same methods and exceptions as `CacheNode`.

The client does not add idempotency keys automatically. A node retains up to 100,000 of them for an
hour, so sending one with every write would fill that table at only 28 writes per second. It uses
the much cheaper IDs of `write_ids.py` instead.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from typing import Self

import msgspec

from mesi_cache.client import protocol
from mesi_cache.client.cluster import DELETE_MANY, WRITE_MANY, Cluster
from mesi_cache.client.memoize import Memoizer, Shared
from mesi_cache.client.memoize.computations import RECHECK_INTERVAL_S
from mesi_cache.client.operations import (
    ReadResponse,
    WriteResponse,
    found_or_raise,
    outcome_or_raise,
)
from mesi_cache.client.protocol import Row, encode_json
from mesi_cache.client.reader import Reader
from mesi_cache.client.serializers import LocalValueCodec, Serializer
from mesi_cache.client.validation import Duration, check_key
from mesi_cache.core.records import Delete, Operation, Outcome
from mesi_cache.core.step import ClearProgress, Found, Unavailable, WriteResult
from mesi_cache.errors import CacheUnavailable
from mesi_cache.vendor.nodekit.client.arguments import Tls, Urls, to_seconds
from mesi_cache.vendor.nodekit.client.credentials import Token
from mesi_cache.vendor.nodekit.client.runtime.async_only import AsyncOnly
from mesi_cache.vendor.nodekit.client.settings import read_settings
from mesi_cache.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport
from mesi_cache.vendor.nodekit.client.transport.transport import Transport

DEFAULT_TIMEOUT_S = 5.0
MISS_AFTER_S = 1.0  # With `miss_on_outage`, a read that takes this long is a miss.


class CacheClient(Memoizer, AsyncOnly):
    """An asyncio client for a running cache cluster.

    The client connects on first use. It retries a failed request on the other nodes until
    `timeout`. A write is never applied twice. If its response is lost, the client cancels the write
    through another node, and repeats it unless it was applied. That needs a cluster with backups.
    Without them, the client repeats only a write with an `idempotency_key`, and otherwise raises
    `CacheUnavailable` with `definite` set to False.

    A write whose call was canceled, or has raised with `definite` set to False, may still take
    effect. With backups, it never replaces a later write of this client, which cancels it on the
    nodes first. If that is impossible, the later write raises `CacheUnavailable` and is not sent.

    Every method can raise `CacheUnavailable` if no node can serve the request, `Untrusted` or
    `WrongService` if the settings do not match the server, `Refused` if the token lacks the
    permission, `InvalidArgument` for an invalid argument, and `TypeError` for an unsupported value.

    With `capacity`, the client keeps a *near cache*, whose copies serve `get`, `get_many`, `entry`,
    `ttl` and memoized functions. Each hit returns a new object, which the caller may modify. Under
    gevent and eventlet, a hit does not switch to other greenlets, so a loop that polls a key must
    sleep. cache-py/docs/reference.md explains which keys are copied, how copies delay writes,
    and why a client may get none.

    Example:
        async with CacheClient("127.0.0.1:8000,127.0.0.1:8001") as cache:
            await cache.set("city", "Balikpapan")
    """

    def __init__(
        self,
        urls: Urls | None = None,
        *,
        token: Token | None = None,
        tls: Tls | None = None,
        timeout: Duration | None = None,
        serializer: Serializer | None = None,
        miss_on_outage: bool = False,
        route_to_home: bool = True,
        capacity: int = 0,
    ) -> None:
        """Create a client. It connects when it is first used.

        Args:
            urls: The addresses of one or more nodes, as a list or a comma-separated string. The
                default is the environment variable `MESI_CACHE_URL`, or else `127.0.0.1:8000`.
            token: A bearer token, or a function that returns the current one, for nodes that use
                `--tokens_file`. The default is `MESI_CACHE_TOKEN`.
            tls: An SSL context, or the path of a file with the certificates to trust. The default
                is `MESI_CACHE_CA`.
            timeout: How long a call keeps trying, in seconds or as a `timedelta`. The default is
                5 s.
            serializer: An object with `dumps` and `loads` that encodes values and memoized results,
                such as a `PickleSerializer`. The default is JSON.
            miss_on_outage: Whether reads treat an unavailable key as absent, within one second,
                instead of raising `CacheUnavailable`. Writes always raise.
            route_to_home: Whether to send each request to the node that stores its key, even if
                that node is not in `urls`. The client does so only if `urls` has at least one
                node's own address, or names each node separately. Pass False to use only `urls`,
                such as a node on the same machine.
            capacity: How many values to keep in this process, up to 64 MiB in total. Reading such a
                copy needs no request, and never returns a stale value. The default of 0 keeps none.

        Raises:
            InvalidArgument: An argument or environment variable is invalid.
        """
        super().__init__(serializer, miss_on_outage=miss_on_outage)
        self._cluster = Cluster(
            read_settings("mesi_cache", urls, token, tls),
            self._create_transport(),
            to_seconds(DEFAULT_TIMEOUT_S if timeout is None else timeout, "timeout"),
            route_to_home=route_to_home,
        )
        self._fail_reads_after_s = MISS_AFTER_S if miss_on_outage else None
        self._reader = Reader(self._cluster, capacity)
        if capacity:
            self._codec = LocalValueCodec(serializer)
        self._memoize_cache: _MemoizeCache = _MemoizeCache(self._cluster, self._reader)

    def _create_transport(self) -> Transport:
        return AsyncioTransport()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Give up all copies and connections. The client reconnects if it is used again."""
        cache = self._memoize_cache
        cache.memoized.computations(cache).close_idle = cache.close_idle
        async with AsyncExitStack() as steps:  # These run in reverse, even after a cancellation.
            steps.push_async_callback(self._cluster.group.close)
            steps.push_async_callback(cache.memoized.stop_probing)
            if self._reader.near is not None:
                await self._reader.near.release()

    async def rows(self, keys: Iterable[str]) -> dict[str, Row]:
        """Read several keys without decoding their values or raising for individual keys.

        Args:
            keys: The keys to read.

        Returns:
            A `Row` for each key, with its JSON text or the reason why it is unavailable.

        Raises:
            CacheUnavailable: No node responded at all.
        """
        stored_keys = {key: check_key(key) for key in keys}
        rows = await self._reader.read_rows(stored_keys.values(), self._fail_reads_after_s)
        for key, stored_key in stored_keys.items():
            if not rows[stored_key].key:  # The whole request has failed.
                raise CacheUnavailable(Unavailable(True, rows[stored_key].reason), key)
        return {
            key: msgspec.structs.replace(rows[stored_key], key=key)
            for key, stored_key in stored_keys.items()
        }

    async def _read(self, key: str) -> ReadResponse:
        return await self._reader.read(key, self._fail_reads_after_s)

    async def _read_many(self, keys: Sequence[str]) -> Sequence[ReadResponse]:
        return await self._reader.read_many(keys, self._fail_reads_after_s)

    async def _write(
        self, key: str, operation: Operation, idempotency_key: str | None
    ) -> WriteResponse:
        path, body = protocol.encode_write(key, operation)
        headers = protocol.idempotency_headers(idempotency_key)
        row = await self._cluster.send_write(key, path, body, headers)
        return protocol.to_write_response(operation, row)

    async def _write_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> Sequence[WriteResponse]:
        if changes and isinstance(changes[0][1], Delete):
            route, items = DELETE_MANY, {key: encode_json(key) for key, _ in changes}
        else:
            route = WRITE_MANY
            items = {key: protocol.encode_write(key, operation)[1] for key, operation in changes}
        rows = await self._cluster.send_batch(route, items)
        return [protocol.to_write_response(operation, rows[key]) for key, operation in changes]

    async def _touch(self, key: str, ttl_ms: int) -> WriteResponse:
        body = encode_json({"key": key, "ttl_ms": ttl_ms})
        row = await self._cluster.send_write(key, "/touch", body)
        if row.definite is not None:
            return Unavailable(row.definite, row.reason)
        return WriteResult(Outcome("absent" if row.error else "done", row.version))

    async def _clear_step(self, prefix: str, cursor: str) -> ClearProgress | Unavailable:
        body = encode_json({"prefix": prefix, "cursor": cursor})
        row = await self._cluster.send_clear(prefix, body)
        if row.definite is not None:
            return Unavailable(row.definite, row.reason)
        return ClearProgress(row.deleted, row.next)


class _MemoizeCache:
    """The cache interface that `memoize` needs, over HTTP."""

    def __init__(self, cluster: Cluster, reader: Reader) -> None:
        self.memoized = Shared(lambda: max(node.dequeued_s for node in cluster.group.nodes))
        self._cluster = cluster
        self._reader = reader

    async def close_idle(self) -> None:
        """Close idle connections. Unlike `close`, this fails no call of a client that is reused."""
        await asyncio.sleep(0)  # The latest response may have scheduled a refresh.
        # Several event loops can share the router, so it cannot have an `asyncio.Event`.
        while self._cluster.router.is_refreshing:  # noqa: ASYNC110
            await asyncio.sleep(RECHECK_INTERVAL_S)
        for node in self._cluster.group.nodes:
            self._cluster.group.transport.close_idle(node)

    def held(self, key: str) -> Found | None:
        return self._reader.peek(key)

    def home(self, key: str) -> str:
        return self._cluster.router.home(key)

    async def read(self, key: str) -> Found | None:
        return found_or_raise(await self._reader.read(key), key)

    async def change(self, key: str, operation: Operation) -> Outcome:
        row = await self._cluster.send_write(key, *protocol.encode_write(key, operation))
        return outcome_or_raise(protocol.to_write_response(operation, row), key)

    async def changed(self, key: str, within_s: float) -> None:
        """Wait for the whole time, because a client receives no notifications."""
        await asyncio.sleep(within_s)
