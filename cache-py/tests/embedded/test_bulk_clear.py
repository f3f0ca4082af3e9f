"""`clear` with enough keys for a bulk deletion, on virtual time (guarantee 10)."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cache_support.simulated_workers import Worker, Workers, nodes, until
from mesi_cache import CacheUnavailable
from mesi_cache.core.messages import Replicate
from mesi_cache.node import bulk_delete
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import DeleteRequest
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

KEYS = [f"user:{number}" for number in range(60)]


@pytest.fixture(autouse=True)
def small_bulk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_delete, "MIN_KEYS", 10)


class Interceptor:
    """A filter on all peer connections that holds back the messages of the types in `types`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.types: tuple[type, ...] = ()
        self.held: list[tuple[Peers, str, Any]] = []
        send = Peers.send

        def send_or_hold(peers: Peers, name: str, message: Any) -> None:
            if isinstance(message, self.types):
                self.held.append((peers, name, message))
            else:
                send(peers, name, message)

        monkeypatch.setattr(Peers, "send", send_or_hold)


async def start_filled_cluster(workers: Workers, root: Path, **flags: object) -> list[Worker]:
    """Start three nodes and write `KEYS`. Each node then has a few of them cached."""
    cluster = [await workers.start(cache) for cache in nodes(3, root, capacity=4, **flags)]

    def is_in_sync() -> bool:
        statuses: list[Any] = [worker.cache.status() for worker in cluster]
        return all(status["backups"]["state"] == "in_sync" for status in statuses)

    await until(is_in_sync, "the backups are in sync")
    await cluster[0].call(cluster[0].cache.set_many(dict.fromkeys([*KEYS[:30], "other"], 1)))
    await asyncio.sleep(2)  # Half of the keys are saved to the store, and half are only logged.
    await cluster[0].call(cluster[0].cache.set_many(dict.fromkeys(KEYS[30:], 1)))
    for worker in cluster:
        await worker.call(worker.cache.get_many(KEYS[:4]))
    return cluster


@pytest.mark.parametrize("store", [None, "memory"])
def test_clear_deletes_cached_and_uncached_keys_at_both_holders(
    workers: Workers, tmp_path: Path, store: str | None
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await start_filled_cluster(workers, tmp_path, store=store)
        writes_before = b.cache._member.require_node().machine.counts.writes
        assert await b.call(b.cache.clear("user:")) == len(KEYS)
        assert b.cache._member.require_node().machine.counts.writes - writes_before <= 3 * 4
        assert await c.call(c.cache.get_many(KEYS[:4])) == {}
        workers.kill(a)
        assert await c.call(c.cache.get_many([*KEYS, "other"])) == {"other": 1}
        assert await c.call(c.cache.set_many(dict.fromkeys(KEYS, 2))) == dict.fromkeys(KEYS, 3)

    workers.run(main, seed=1)


def test_clear_waits_for_the_backups(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    interceptor = Interceptor(monkeypatch)

    async def main(loop: StreamLoop) -> None:
        a, b, c = await start_filled_cluster(workers, tmp_path)
        for worker in (a, b, c):  # Evict the cached keys, so that none needs an ordinary delete.
            await worker.call(worker.cache.set_many({f"filler{index}": 1 for index in range(4)}))
        await asyncio.sleep(0.1)
        interceptor.types = (Replicate,)
        clearing = b.process.spawn(b.cache.clear("user:"))
        await asyncio.sleep(1)
        assert not clearing.done()
        workers.kill(a)
        interceptor.types = ()
        await clearing
        assert await c.call(c.cache.get_many(KEYS)) == {}

    workers.run(main, seed=2)


def test_clear_raises_if_it_makes_no_progress(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    interceptor = Interceptor(monkeypatch)

    async def main(loop: StreamLoop) -> None:
        a, *_ = await start_filled_cluster(workers, tmp_path)
        interceptor.types = (DeleteRequest,)
        monkeypatch.setattr(MainMemory, "write_block_reason", "the disk is full")
        with pytest.raises(CacheUnavailable, match="the disk is full") as raised:
            await a.call(asyncio.wait_for(a.cache.clear("user:"), 10))
        assert not raised.value.definite

    workers.run(main, seed=2)


def test_late_request_deletes_no_newer_value(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    interceptor = Interceptor(monkeypatch)

    async def main(loop: StreamLoop) -> None:
        a, *_ = await start_filled_cluster(workers, tmp_path)
        interceptor.types = (DeleteRequest,)
        assert await a.call(a.cache.clear("user:")) == len(KEYS)
        await a.call(a.cache.set_many(dict.fromkeys(KEYS, 2)))
        interceptor.types = ()
        assert len(interceptor.held) == 2

        async def deliver_late() -> None:
            for peers, name, request in interceptor.held:
                peers.send(name, request)

        await a.call(deliver_late())
        await asyncio.sleep(1)
        assert await a.call(a.cache.get_many(KEYS)) == dict.fromkeys(KEYS, 2)

    workers.run(main, seed=3)
