"""Near caches on real sockets and threads: arguments, blocking callers and invalid frames."""

import asyncio
import gc
import logging
from urllib.parse import urlsplit

import msgspec
import pytest

from cache_support.embedded_nodes import nodes
from mesi_cache import CacheClient, PickleSerializer, blocking
from mesi_cache.api import member
from mesi_cache.client import near_cache
from mesi_cache.core.near_messages import PROTOCOL
from testkit.cluster import until

pytestmark = pytest.mark.cluster


async def until_local(node, read):
    """Call `read` in a thread until it causes no read at the node."""

    async def is_local():
        reads = node.metrics()["reads"]
        await asyncio.to_thread(read)
        return node.metrics()["reads"] == reads

    await until(is_local, "the client has a copy")


@pytest.mark.parametrize("capacity", [-1, "10", 1.5, True, None])
@pytest.mark.parametrize("client_class", [CacheClient, blocking.CacheClient])
def test_invalid_capacity_is_rejected(client_class, capacity):
    with pytest.raises((TypeError, ValueError), match="capacity"):
        client_class("127.0.0.1:1", capacity=capacity)


@pytest.mark.parametrize("key", ["k", "é\n" * 300], ids=["short", "long"])
async def test_each_hit_returns_its_own_object(tmp_path, key):
    async with nodes(1, tmp_path) as (node,):
        cache = blocking.CacheClient(node.url, capacity=5, serializer=PickleSerializer("secret"))
        for value in ([1], [2]):
            await asyncio.to_thread(cache.set, key, value)
            await until_local(node, lambda: cache.get(key).clear())
            assert await asyncio.to_thread(cache.get, key) == value
            await asyncio.to_thread(cache.close)  # The client borrows again afterward.


async def test_blocking_memoize_uses_copies(tmp_path):
    async with nodes(1, tmp_path) as (node,):
        cache, prices = blocking.CacheClient(node.url, capacity=5), [1]
        price = cache.memoize(prefix="price")(lambda: prices[-1])
        await until_local(node, price)
        prices.append(2)
        await node.delete(price.key())
        assert await asyncio.to_thread(price) == 2
        await asyncio.to_thread(cache.close)


async def test_discarded_client_returns_its_copies(tmp_path):
    async with nodes(1, tmp_path) as (node,):
        await node.set("k", 1)
        clients = [blocking.CacheClient(node.url, capacity=5)]
        await until_local(node, lambda: clients[0].get("k"))
        clients.clear()
        gc.collect()
        await until(lambda: not node.metrics()["near_clients"], "the session has ended")


async def test_node_without_the_route_serves_ordinary_reads(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(member, "NEAR_PATH", "/elsewhere")
    monkeypatch.setattr(near_cache, "MIN_RETRY_MS", 1)
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url, capacity=5) as cache:
        await cache.set("k", 1)

        async def has_warned():
            assert await cache.get("k") == 1
            return (near_cache.log.name, logging.WARNING) in [r[:2] for r in caplog.record_tuples]

        await until(has_warned, "the client logs a warning")


@pytest.mark.parametrize(
    "frame",
    [
        [["Borrow", "\x00once\x00name"]],
        [["GetM", "k", 1, 1, 1, 0, ["Delete"]]],
        [["Keepalive", 0, -1, []]],
        [["Borrow", "k"]] * 501,
        "text",
    ],
)
async def test_invalid_frame_closes_only_its_connection(tmp_path, frame):
    async with nodes(1, tmp_path) as (node,):
        await node.set("k", 1)
        url, payload = urlsplit(node.url), msgspec.msgpack.encode(frame)
        reader, writer = await asyncio.open_connection(url.hostname, url.port)
        head = f"Host: {url.netloc}\r\nConnection: Upgrade\r\nUpgrade: {PROTOCOL}\r\n\r\n"
        writer.write(f"GET /near?home={node.url} HTTP/1.1\r\n{head}".encode())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
        writer.write(len(payload).to_bytes(4, "little") + payload)
        assert await reader.read() == b""
        writer.close()
        assert await node.incr("k") == 2
