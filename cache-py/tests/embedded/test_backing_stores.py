"""Tests of `--store` and `--write_policy`. The Redis tests need a `redis-server`.

An *origin* is an external backing store, either an HTTP server or Redis.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cache_support.embedded_nodes import key_at, nodes, wait_ready
from cache_support.origin_servers import (
    HttpOriginServer,
    http_origin,
    needs_redis,
    redis_command,
    redis_server,
)
from mesi_cache import CacheNode, CacheUnavailable, UnreadableValue
from mesi_cache.storage.store import StoreUnavailableError
from testkit.cluster import until

pytestmark = pytest.mark.full


@pytest.fixture
async def origin() -> AsyncIterator[HttpOriginServer]:
    async with http_origin() as server:
        yield server


async def restart(*targets: CacheNode) -> None:
    for node in targets:
        await node.stop()
    for node in targets:
        await node.start()
    await wait_ready(*targets)


async def test_http_origin_read_through_and_write_back(
    tmp_path: Path, origin: HttpOriginServer
) -> None:
    origin.values = {"city": b'{"name": "Balikpapan"}', "text": b"plain text", "a/b ?": b"[1]"}
    async with nodes(2, tmp_path, store=origin.url, lease_ms=200) as (a, b):
        read = await a.entry("city")
        assert read is not None
        assert (read.value, read.version) == ({"name": "Balikpapan"}, 1)
        assert await b.get("city") == {"name": "Balikpapan"}
        assert origin.gets == 1
        assert await a.get("text") == "plain text"
        assert await a.get("a/b ?") == [1]
        assert await a.get("absent", "none") == "none"
        assert await b.set("city", "Samarinda") == 2
        await a.set("a/b ?", [2])
        await a.delete("text")
        expected = {"city": b'"Samarinda"', "a/b ?": b"[2]"}
        await until(lambda: origin.values == expected, "the origin has the writes")
        await restart(a, b)
        read = await b.entry("city")
        assert read is not None
        assert (read.value, read.version) == ("Samarinda", 2)


async def test_ttl_is_stored_locally_for_http_origin(
    tmp_path: Path, origin: HttpOriginServer
) -> None:
    async with nodes(1, tmp_path, store=origin.url, lease_ms=200) as (a,):
        await a.set("k", 1, ttl=600)
        await until(lambda: "k" in origin.values, "the origin has the writes")
        await restart(a)
        remaining = await a.ttl("k")
        assert remaining is not None
        assert 500 < remaining <= 600


async def test_writes_rejected_by_origin_are_kept_locally(
    tmp_path: Path, origin: HttpOriginServer
) -> None:
    origin.values, origin.read_only = {"k": b"1", "gone": b"1"}, True
    async with nodes(2, tmp_path, store=origin.url, lease_ms=200) as (a, b):
        await a.set("k", 2)
        await a.delete("gone")
        await restart(a, b)
        assert await b.get("k") == 2
        assert await b.get("gone") is None
    assert origin.values == {"k": b"1", "gone": b"1"}


async def test_unreadable_value_fails_only_its_key(
    tmp_path: Path, origin: HttpOriginServer
) -> None:
    origin.values = {"good": b"1", "long": b"x" * (17 << 20), "binary": b"\xff\xfe"}
    async with nodes(1, tmp_path, store=origin.url, max_body_bytes=2000) as (a,):
        with pytest.raises(UnreadableValue):
            await a.get("long")
        assert await a.get("binary") == b"\xff\xfe"
        assert await a.get("good") == 1


async def test_write_through_stores_before_responding(
    tmp_path: Path, origin: HttpOriginServer
) -> None:
    async with nodes(2, tmp_path, store=origin.url, write_policy="through") as (a, b):
        key = key_at([a, b], 0)
        for number in range(5):
            await (a, b)[number % 2].set(key, number)
            assert origin.values[key] == b"%d" % number
        origin.error_status = 503
        async with asyncio.timeout(20):
            with pytest.raises(CacheUnavailable) as failed:
                # Node a stores this key, so the write waits for a's origin request.
                await a.set(key, 9)
        assert failed.value.definite is False
        # Reads fail too, but they are known to have had no effect.
        with pytest.raises(CacheUnavailable) as failed:
            await b.read("another")
        assert failed.value.definite is True
        origin.error_status = 0

        async def works_again() -> bool:
            try:
                return bool(await a.set(key, 10))
            except CacheUnavailable:
                return False

        await until(works_again, "the store is back")
        assert origin.values[key] == b"10"


async def test_back_unsafe_saves_everything_on_graceful_stop(tmp_path: Path) -> None:
    async with nodes(2, tmp_path, write_policy="back_unsafe", lease_ms=200) as (a, b):
        await a.set_many({f"k{number}": number for number in range(20)})
        assert sum(path.stat().st_size for path in tmp_path.rglob("log-*.bin")) == 0  # noqa: ASYNC240 - only a few files
        await restart(a, b)
        assert await b.get_many([f"k{number}" for number in range(20)]) == {
            f"k{number}": number for number in range(20)
        }


async def test_log_is_recovered_after_switch_to_back_unsafe(tmp_path: Path) -> None:
    async with nodes(1, tmp_path / "n", lease_ms=200) as (a,):
        config = a._member.config
        assert a._member.node is not None
        store = a._member.node._memory.store
        store.save = _fail_save  # type: ignore[method-assign]  # keep it in the log
        await a.set("k", "logged")
    unsafe = CacheNode(
        addr=str(config.addr),
        data_dir=config.data_dir,
        id=config.node_id,
        write_policy="back_unsafe",
    )
    async with unsafe:
        assert await unsafe.get("k") == "logged"


async def _fail_save(_: object) -> None:
    raise StoreUnavailableError("simulated outage")


@pytest.mark.full
@needs_redis
async def test_redis_read_through_and_write_back(tmp_path: Path) -> None:
    async with redis_server(tmp_path) as port:
        await redis_command(port, "SET", "app:city", '{"name": "Balikpapan"}')
        store = f"redis://127.0.0.1:{port}/0?prefix=app:"
        async with nodes(2, tmp_path / "nodes", store=store, lease_ms=200) as (a, b):
            read = await a.entry("city")
            assert read is not None
            assert (read.value, read.version) == ({"name": "Balikpapan"}, 1)
            await b.set("city", "Samarinda")
            await b.incr("n", 41)
            await a.incr("n", 1)

            async def stored() -> bool:
                return (
                    await redis_command(port, "GET", "app:city") == b'$11\r\n"Samarinda"\r\n'
                    and await redis_command(port, "GET", "app:n") == b"$2\r\n42\r\n"
                )

            await until(stored, "the origin has the writes")
            await a.delete("city")
            await restart(a, b)

            async def removed() -> bool:
                return await redis_command(port, "EXISTS", "app:city") == b":0\r\n"

            await until(removed, "the delete is written back")
            assert await b.get("city") is None
            assert await b.set("city", 1) == 4
            assert await a.get("n") == 42


@pytest.mark.full
@needs_redis
async def test_redis_outage_causes_no_stale_read_or_lost_write(tmp_path: Path) -> None:
    async with redis_server(tmp_path) as port:
        store = f"redis://127.0.0.1:{port}"
        async with nodes(2, tmp_path / "nodes", store=store) as (a, b):
            await a.set("k", 1)
            await redis_command(port, "SHUTDOWN", "NOSAVE")
            await a.set("k", 2)
            assert await b.get("k") == 2
            with pytest.raises(CacheUnavailable):
                await b.get("other")
            await until(
                lambda: any("redis" in str(node.status()["store_trouble"]) for node in (a, b)),
                "the outage is reported",
            )
