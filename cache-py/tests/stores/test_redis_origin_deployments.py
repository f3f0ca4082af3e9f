"""Tests of `RedisOrigin` with failovers, clusters, restricted users and slow links."""

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from cache_support.origin_servers import REDIS, needs_redis, redis_command, redis_server
from mesi_cache import CacheNode, ConfigError
from mesi_cache.core.records import Record
from mesi_cache.storage.origin.origin_file import OriginFile
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.origin.origins import OriginValue, OriginWrite, digest
from mesi_cache.storage.origin.redis_origin import RedisOrigin
from mesi_cache.storage.store import SaveBatch, StoreUnavailableError
from testkit.cluster import free_port, until

pytestmark = [needs_redis, pytest.mark.full]


class Proxy:
    """A single address in front of Redis. Open connections keep their target."""

    def __init__(self, target_port: int) -> None:
        self.target_port = target_port
        self.bytes_per_s = float("inf")
        self.url = ""

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self.target_port)
        await asyncio.gather(self._copy(reader, target_writer), self._copy(target_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                await asyncio.sleep(len(data) / self.bytes_per_s)
                writer.write(data)
        writer.close()


@asynccontextmanager
async def proxy_to(port: int) -> AsyncIterator[Proxy]:
    proxy = Proxy(port)
    async with await asyncio.start_server(proxy.forward, "127.0.0.1", 0) as server:
        proxy.url = f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield proxy


async def test_reconnects_after_failover_behind_one_address(tmp_path: Path) -> None:
    async with redis_server(tmp_path) as old, redis_server(tmp_path) as new, proxy_to(old) as proxy:
        origin = await asyncio.to_thread(RedisOrigin, proxy.url, 1000)
        assert await origin.put([OriginWrite("k", b"1")]) == [None]
        await redis_command(old, "REPLICAOF", "127.0.0.1", str(new))
        proxy.target_port = new
        (error,) = await origin.put([OriginWrite("k", b"2")])
        assert isinstance(error, StoreUnavailableError)
        assert await origin.put([OriginWrite("k", b"2")]) == [None]
        assert await redis_command(new, "GET", "mesi_cache:k") == b"$1\r\n2\r\n"
        await origin.stop()


async def test_backlog_drains_over_a_slow_link(tmp_path: Path) -> None:
    async with redis_server(tmp_path) as port, proxy_to(port) as proxy:
        origin = await asyncio.to_thread(RedisOrigin, proxy.url, 1 << 20)
        proxy.bytes_per_s = 4e6
        records = [(f"k{n}", Record(b'"%s"' % (b"x" * 100_000), 1)) for n in range(100)]
        with ThreadPoolExecutor(1) as thread:
            store = OriginStore(origin, OriginFile(tmp_path / "m.db", "me", "r"), thread, thread)
            await store.save(SaveBatch(records, [], [], time.time() * 1000))
            assert store.pending_count == 0
        await store.stop()
        store.close()


async def test_read_and_write_permissions_are_enough(tmp_path: Path) -> None:
    async with redis_server(tmp_path) as port:
        await redis_command(port, "ACL", "SETUSER", "app", "on", ">pw", "~*", "+@read", "+@write")
        origin = RedisOrigin(f"redis://app:pw@127.0.0.1:{port}", 1000)
        await origin.register("me")
        assert await origin.put([OriginWrite("a*", b"1"), OriginWrite("ab", b"2")]) == [None] * 2
        await redis_command(port, "SET", "mesi_cache:empty", "")
        assert await origin.get(["ab", "empty", "absent"]) == [
            OriginValue(b"2", 0),
            OriginValue(b'""', 0),
            None,
        ]
        assert await origin.list_keys("a*", "") == (["a*"], None)
        own_digests = frozenset({digest(b"1") or b""})
        deletes = [OriginWrite(key, None, 0, own_digests) for key in ("a*", "ab")]
        assert await origin.put(deletes) == [None] * 2
        assert await origin.get(["a*", "ab"]) == [None, OriginValue(b"2", 0)]
        await origin.stop()


async def test_disabled_command_does_not_reveal_the_key(tmp_path: Path) -> None:
    async with redis_server(tmp_path, "--rename-command", "SET", "") as port:
        origin = RedisOrigin(f"redis://127.0.0.1:{port}", 1000)
        (error,) = await origin.put([OriginWrite("session", b"1")])
        await origin.stop()
    assert "unknown command" in str(error)
    assert "session" not in str(error)


async def test_errors_do_not_reveal_the_key(tmp_path: Path) -> None:
    key = "session:0123456789abcdef"
    async with redis_server(tmp_path) as port:
        await redis_command(port, "ACL", "SETUSER", "app", "on", ">pw", "~other:*", "+@all")
        origin = RedisOrigin(f"redis://app:pw@127.0.0.1:{port}", 1000)
        errors = [*await origin.put([OriginWrite(key, b"1")]), *await origin.get([key])]
        await origin.stop()
    for error in errors:
        assert "permissions" in str(error)
        assert key not in str(error)


@pytest.mark.parametrize("database", ["", "/1"])
@pytest.mark.parametrize(
    ("flags", "name"),
    [(["--sentinel"], "Redis Sentinel"), (["--cluster-enabled", "yes"], "Redis Cluster")],
)
async def test_cluster_and_sentinel_are_refused_by_name(
    tmp_path: Path, flags: list[str], name: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A node starts anyway if the server does not respond to the check in time.
    monkeypatch.setattr("mesi_cache.storage.origin.redis_origin.STARTUP_TIMEOUT_S", 20.0)
    assert REDIS is not None
    port = free_port()
    url = f"redis://127.0.0.1:{port}{database}"
    started_earlier = RedisOrigin(url, 1000)
    (tmp_path / "redis.conf").write_text(f"port {port}\nbind 127.0.0.1\n")
    if name == "Redis Cluster":
        flags = [*flags, "--cluster-port", str(free_port())]
    server = await asyncio.create_subprocess_exec(
        REDIS, "redis.conf", *flags, cwd=tmp_path, stdout=subprocess.DEVNULL
    )
    try:

        async def responds() -> bool:
            return await redis_command(port, "PING") == b"+PONG\r\n"

        await until(responds, "redis is up")
        with pytest.raises(ConfigError, match=name):
            await CacheNode(f"127.0.0.1:{free_port()}", data_dir=tmp_path / "d", store=url).start()
        with pytest.raises(StoreUnavailableError, match=name):
            await started_earlier.register("me")
    finally:
        await started_earlier.stop()
        server.kill()
        await server.wait()
