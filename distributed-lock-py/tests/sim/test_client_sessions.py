"""Tests of what real nodes remember of a client's requests, in virtual time."""

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import pytest

from lock_manager.client import LockClient, LockHeld
from lock_manager.client.cluster import Cluster
from lock_manager.core.locks import dedup
from lock_manager.node import compaction
from lock_support.simulated_service import SimulatedService, simulate_service

pytestmark = pytest.mark.sim


async def use_lock(client: LockClient, name: str, **options: Any) -> None:
    async with client.lock(name, **options) as held:
        assert held.fencing_token


def test_waiting_and_abandoned_requests_retain_no_other_reply(tmp_path: Path) -> None:
    async def main(service: SimulatedService) -> None:
        for name in ("a", "b"):
            await service.cluster.call("/acquire", {"lock_name": name, "client_id": "ann"})
        async with LockClient(service.urls) as client:
            waiting = asyncio.create_task(use_lock(client, "a", wait_ms=60_000))
            for _ in range(5):
                await use_lock(client, "c")
                with pytest.raises(LockHeld):
                    await use_lock(client, "b", wait_ms=0)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(use_lock(client, "b"), 0.1)
            assert len(service.state.reply_cache) == 2
            service.force_release("a")
            await waiting

    simulate_service(tmp_path, Random(1), main)


def test_late_duplicates_are_rejected_after_failover_and_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, post = [], Cluster.post

    def record(cluster: Cluster, path: str, body: Any, **options: Any) -> Any:
        requests.append((path, body))
        return post(cluster, path, body, **options)

    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            for _ in range(6):
                await use_lock(client, "a")
        assert len(requests) == 12
        for victims in ([service.leader], service.machines):
            for machine in victims:
                machine.kill()
            await asyncio.sleep(1)
            for machine in victims:
                machine.start()
            for path, body in requests[:-1]:
                assert "error" in await service.cluster.call(
                    path, body, also="Request was superseded"
                )
            assert (await service.cluster.call(*requests[-1]))["status"] == "released"
            assert not service.holders("a")

    monkeypatch.setattr(Cluster, "post", record)
    simulate_service(tmp_path, Random(1), main, flags=("--snapshot_entries=5",))


def test_full_cache_lets_a_client_without_sessions_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(service: SimulatedService) -> None:
        results = [
            await service.cluster.request(
                service.leader,
                path,
                {"lock_name": "a", "client_id": "ann", "request_id": str(number)},
            )
            for number, path in enumerate(("/acquire", "/release", "/acquire"))
        ]
        assert [status for status, _ in results] == [200, 200, 503]
        assert results[-1][1]["definite"]

    monkeypatch.setattr(dedup, "MAX_CACHED_REPLIES", 1)
    simulate_service(tmp_path, Random(1), main)


def test_large_log_is_compacted_before_it_has_many_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls, client_id="ann") as client:
            for _ in range(25):
                await use_lock(client, "a" * 250)
                await asyncio.sleep(0.1)  # Otherwise a follower applies many entries in one step.
        for node in service.cluster.nodes.values():
            assert node._metrics.snapshots == 2  # The 50 entries take about 16,000 bytes.

    monkeypatch.setattr(compaction, "MIN_LARGE_LOG_BYTES", 6_500)
    simulate_service(tmp_path, Random(1), main)
