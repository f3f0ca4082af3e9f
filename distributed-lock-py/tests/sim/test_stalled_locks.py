"""Tests of the metric `stalled_seconds`, with real nodes and clients in virtual time."""

import asyncio
import math
from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest

from lock_manager.client import LockClient, LockTimeout
from lock_manager.node import stalls
from lock_manager.vendor.nodekit.system import tasks
from lock_support.simulated_service import simulate_service

pytestmark = [pytest.mark.sim, pytest.mark.full]

HUNG_S = 10_000
SEMAPHORE = {"lock_type": "semaphore", "limit": 2}


async def start_client(service, create_lock, *, hold_s=HUNG_S, pause_s=0.0):
    """Start a process that requests a lock again and again."""

    async def run():
        async with LockClient(service.urls) as client:
            while True:
                with suppress(LockTimeout):
                    async with create_lock(client):
                        await asyncio.sleep(hold_s)
                await asyncio.sleep(pause_s)

    process = service.loop.process("application")
    process.spawn(run())
    await asyncio.sleep(0.3)
    return process


def stalled(service):
    return service.cluster.nodes[service.leader].monitor.metrics_json()["stalled_seconds"]


@pytest.mark.parametrize("options", [{}, {"lock_type": "semaphore", "limit": 1}])
def test_stall_survives_timeouts_and_a_failover_until_the_release(tmp_path, options):
    async def main(service):
        await start_client(service, lambda client: client.lock("a", **options))
        await start_client(service, lambda client: client.lock("a", wait=2, **options), pause_s=3)
        await asyncio.sleep(10)
        assert stalled(service) == {}
        await asyncio.sleep(20)
        for machine, node in service.cluster.nodes.items():
            is_exported = b'lock_stalled_seconds{lock="a"}' in node.monitor.metrics_prometheus()
            assert is_exported == (machine is service.leader)
        service.leader.kill()
        await asyncio.sleep(10)
        assert 33 <= stalled(service)["a"] <= 41
        service.force_release("a")
        await asyncio.sleep(2)
        assert stalled(service) == {}

    simulate_service(tmp_path, Random(0), main)


def test_unlimited_wait_for_an_ordinary_lock_is_stalled(tmp_path):
    async def main(service):
        for _ in range(2):
            await start_client(service, lambda client: client.lock("a", wait=math.inf))
        await asyncio.sleep(20)
        assert list(stalled(service)) == ["a"]

    simulate_service(tmp_path, Random(0), main)


def test_sampling_resumes_after_an_error(tmp_path):
    async def main(service):
        with (
            patch.object(stalls.StallDetector, "sample", side_effect=KeyError),
            patch.object(tasks, "log") as log,  # A logged traceback would fail the simulation.
        ):
            await asyncio.sleep(1.5)
        log.exception.assert_called()
        for _ in range(2):
            await start_client(service, lambda client: client.lock("a", wait=60))
        await asyncio.sleep(25)
        assert list(stalled(service)) == ["a"]

    simulate_service(tmp_path, Random(0), main)


def test_standbys_and_advancing_queues_are_not_stalled(tmp_path):
    async def main(service):
        await start_client(service, lambda client: client.lock("pool", **SEMAPHORE))
        for _ in range(4):
            await start_client(service, lambda client: client.campaign("unlimited"))
            await start_client(service, lambda client: client.campaign("explicit", wait=math.inf))
            await start_client(service, lambda client: client.campaign("polled", "me", wait=5))
            await start_client(service, lambda client: client.lock("busy", wait=60), hold_s=8)
            await start_client(service, lambda client: client.lock("pool", **SEMAPHORE), hold_s=8)
            await start_client(service, lambda client: client.lock("cron", min_hold=99), hold_s=0)
        service.leader.kill()
        for _ in range(10):
            await asyncio.sleep(4)
            assert stalled(service) == {}

    simulate_service(tmp_path, Random(0), main)


def test_hung_reader_stalls_writers_while_other_readers_advance(tmp_path):
    async def main(service):
        await start_client(service, lambda client: client.lock("a", lock_type="shared"))
        await start_client(service, lambda client: client.lock("a", lock_type="shared"), hold_s=1)
        await start_client(service, lambda client: client.lock("a", wait=2), pause_s=2)
        await asyncio.sleep(25)
        assert list(stalled(service)) == ["a"]

    simulate_service(tmp_path, Random(0), main)


def test_only_the_longest_stalls_are_listed_until_the_waiters_give_up(tmp_path):
    async def main(service):
        for name in "abcdefg":
            await service.cluster.call("/acquire", {"lock_name": name, "client_id": "holder"})
            await start_client(
                service, lambda client, name=name: client.lock(name, wait=40), pause_s=HUNG_S
            )
            await asyncio.sleep(1)
        await asyncio.sleep(20)
        assert list(stalled(service)) == list("abcde")
        await asyncio.sleep(22 + stalls.MAX_GAP_MS / 1000)
        assert stalled(service) == {}

    simulate_service(tmp_path, Random(0), main)
