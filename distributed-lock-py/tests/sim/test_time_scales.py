"""Starts, failovers and restarts of real nodes on slow disks and networks."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from lock_support.liveness import LockLiveness
from lock_support.simulated_cluster import SimulatedCluster, simulate
from testkit.sim.time_scale import SLOWEST, TimeScale, corner_cases

pytestmark = [pytest.mark.sim, pytest.mark.full]

CASES = corner_cases((3, 5), [(3, SLOWEST)])


@pytest.mark.parametrize(("size", "scale"), CASES, ids=str)
def test_cluster_starts_and_fails_over(tmp_path: Path, size: int, scale: TimeScale) -> None:
    async def script(cluster: SimulatedCluster) -> None:
        await LockLiveness(cluster, cluster.machines).run_all(scale)

    simulate(tmp_path, Random(0), script, size)


def test_transfer_waits_for_writes_on_slow_disks(tmp_path: Path) -> None:
    async def script(cluster: SimulatedCluster) -> None:
        check = LockLiveness(cluster, cluster.machines)
        for machine in cluster.machines:
            machine.start()
        await check.use()
        cluster.loop.time_scale = TimeScale(500, 300)
        await check.use()
        leader = await check.find_leader()
        assert leader is not None

        async def post(delay_s: float, path: str, **body: str) -> int:
            await asyncio.sleep(delay_s)
            return (await cluster.request(leader, path, body, timeout_s=30))[0]

        statuses = await asyncio.gather(
            post(0, "/acquire", lock_name="report", client_id="ann"),
            post(0.35, "/admin/transfer"),
        )
        assert statuses == [200, 200]

    simulate(tmp_path, Random(0), script, 3)
