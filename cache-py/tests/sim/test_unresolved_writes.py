"""Writes whose calls end without an outcome, with real nodes in virtual time."""

import asyncio
from contextlib import suppress

import pytest

from cache_support.simulated_servers import simulate
from mesi_cache import CacheUnavailable, ValueTooLarge
from mesi_cache.core.directory import write_sessions
from mesi_cache.node import compound
from mesi_cache.vendor.nodekit.client import unresolved

pytestmark = pytest.mark.sim


async def cancel_soon(call) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(call, 0.2)


async def connect(cluster, hosts=(), **options):
    cache = cluster.client(hosts, **options)
    await cache.get("key")
    await asyncio.sleep(1)  # The client fetches the members.
    return cache


@pytest.mark.full
def test_full_table_rejects_writes_instead_of_forgetting_any(tmp_path, monkeypatch):
    monkeypatch.setattr(unresolved, "MAX_UNRESOLVED_WRITES", 4)

    async def script(cluster):
        hosts = await cluster.start(3)
        cache, keys = await connect(cluster, hosts[:1]), [f"key{number}" for number in range(10)]
        hosts[0].process.pause()
        for key in keys:
            await cancel_soon(cache.set(key, "late"))
        with pytest.raises(CacheUnavailable, match="earlier write") as caught:
            await cache.set("other", 1)
        assert caught.value.definite
        assert len(cache._cluster._unresolved.keys) == 4
        hosts[0].process.resume()
        await cluster.until_healthy()
        await asyncio.sleep(5)  # A probe shows the client that the node is back.
        await cache.set_many(dict.fromkeys(keys, "new"))
        assert not cache._cluster._unresolved.keys

    simulate(tmp_path, script)


@pytest.mark.full
def test_forgotten_outcome_does_not_block_the_key(tmp_path, monkeypatch):
    monkeypatch.setattr(write_sessions, "MAX_SESSIONS", 2)

    async def script(cluster):
        hosts = await cluster.start(3)
        cache, keys = await connect(cluster, hosts[:1]), cluster.keys_at(hosts[1], 10)
        hosts[0].process.pause()
        await cancel_soon(cache.set(keys[0], "late"))
        hosts[0].process.resume()
        await asyncio.sleep(1)
        await cluster.client().set_many(dict.fromkeys(keys[1:], 1))
        await cache.set(keys[0], "new")
        assert await cache.get(keys[0]) == "new"

    simulate(tmp_path, script)


@pytest.mark.full
def test_running_clear_stops_before_a_later_write(tmp_path, monkeypatch):
    delete = compound._delete

    async def delete_slowly(service, keys):
        await asyncio.sleep(0.3)
        return await delete(service, keys)

    monkeypatch.setattr(compound, "_delete", delete_slowly)
    monkeypatch.setattr(compound, "DELETE_CHUNK_SIZE", 1)
    monkeypatch.setattr(compound, "CLEAR_STEP_S", 4.5)

    async def script(cluster):
        await cluster.start(3)
        cache, keys = await connect(cluster), [f"key{number:02}" for number in range(15)]
        await cache.set_many(dict.fromkeys(keys, "old"))
        await cancel_soon(cache.clear("key"))
        async with asyncio.timeout(1):
            await cache.set("unrelated", 1)
        await cache.set_many(dict.fromkeys(keys, "new"))
        await asyncio.sleep(10)
        assert await cache.get_many(keys) == dict.fromkeys(keys, "new")

    simulate(tmp_path, script)


def test_partial_batch_names_the_keys_that_are_left(tmp_path):
    async def script(cluster):
        hosts = await cluster.start(2)
        cache = await connect(cluster, hosts[:1])
        (served,), lost = cluster.keys_at(hosts[0], 1), cluster.keys_at(hosts[1], 2)
        with pytest.raises(ValueTooLarge):
            await cache.set_many({served: 1, "large": "x" * 2_000_000})
        assert await cache.get(served) is None
        await cluster.stop(hosts[1])
        await asyncio.sleep(5)
        for keys, is_definite in (([*lost, served], False), (lost, True)):
            for call in (cache.set_many(dict.fromkeys(keys, 1)), cache.delete_many(keys)):
                with pytest.raises(CacheUnavailable, match=f"2 of {len(keys)} keys") as caught:
                    await call
                assert (caught.value.failed_keys, caught.value.definite) == (lost, is_definite)

    simulate(tmp_path, script)
