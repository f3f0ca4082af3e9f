"""An error in a long-lived task of an embedded node or of `memoize` is logged, and passes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cache_support.embedded_nodes import free_ports
from cache_support.simulated_workers import Workers, nodes, until
from mesi_cache import CacheNode, CacheUnavailable
from mesi_cache.blocking import CacheClient, outage_guard
from mesi_cache.client.memoize.circuit_breaker import CircuitBreaker
from mesi_cache.core.step import Unavailable
from mesi_cache.embedded import lifecycle
from mesi_cache.embedded.address_slots import StandIns
from testkit import cluster
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

ADDRESSES = ["127.0.0.1:1", "127.0.0.1:2"]
VALUES = {f"key{number}": number for number in range(20)}


def fail_once(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> None:
    original = getattr(owner, name)

    def fail(*_: Any, **__: Any) -> None:
        monkeypatch.setattr(owner, name, original)
        raise RuntimeError("planted")

    monkeypatch.setattr(owner, name, fail)


@pytest.mark.parametrize(
    ("owner", "name", "worker_count"),
    [(StandIns, "_check_slot", 2), (lifecycle.EmbeddedMember, "_wait_for_slot", 3)],
)
def test_address_task_is_restarted(
    workers: Workers,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    owner: type,
    name: str,
    worker_count: int,
) -> None:
    async def main(loop: StreamLoop) -> None:
        first, *_ = [
            await workers.start(CacheNode(ADDRESSES, data_dir=tmp_path))
            for _ in range(worker_count - 1)
        ]
        fail_once(monkeypatch, owner, name)
        last = await workers.start(CacheNode(ADDRESSES, data_dir=tmp_path))
        await asyncio.sleep(3)
        await first.call(first.cache.stop())
        await last.call(last.cache.set_many(VALUES))

    workers.run(main, seed=1)
    assert caplog.text.count("restarting in 1 s") == 1


def test_failed_recovery_leaves_the_node_halted(
    workers: Workers,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main(loop: StreamLoop) -> None:
        worker = await workers.start(nodes(1, tmp_path)[0])
        fail_once(monkeypatch, lifecycle, "_has_lost_files")
        worker.cache._member._halt()
        with pytest.raises(CacheUnavailable, match="restart this process"):
            await worker.call(worker.cache.get("k"))
        await worker.call(worker.cache.stop())

    workers.run(main, seed=1)
    assert "the recovery of the halted cache node failed: planted" in caplog.text


def test_outage_probe_is_restarted(
    workers: Workers,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main(loop: StreamLoop) -> None:
        worker = await workers.start(nodes(1, tmp_path)[0])
        fail_once(monkeypatch, CircuitBreaker, "_responds")
        breaker = worker.cache.memoized.computations(worker.cache).breaker
        breaker._open_circuit("k")
        await until(lambda: not breaker._probes, "the probe has succeeded")
        assert await worker.call(breaker.read("k")) is None

    workers.run(main, seed=1)
    assert caplog.text.count("restarting in 1 s") == 1


async def test_failed_probe_thread_is_logged_and_lets_calls_through(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fail_once(monkeypatch, outage_guard._Probe, "attempt")
    guard = outage_guard.OutageGuard(CacheClient(f"127.0.0.1:{free_ports(1)[0]}"))
    guard.record_failure(CacheUnavailable(Unavailable(True, "down"), "k"))
    await cluster.until(lambda: not guard.is_down("k"), "the probe has ended")
    assert "the outage probe failed" in caplog.text
