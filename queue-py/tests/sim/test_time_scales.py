"""Starts, failovers and restarts of real nodes on slow disks and networks."""

from pathlib import Path

import pytest

from queue_support.sim.liveness import QueueLiveness
from queue_support.sim.servers import ServerCluster, simulate
from testkit.sim.time_scale import SLOWEST, TimeScale, corner_cases

pytestmark = [pytest.mark.sim, pytest.mark.full]

CASES = corner_cases((3, 5), [(3, SLOWEST)])


@pytest.mark.parametrize(("size", "scale"), CASES, ids=str)
def test_cluster_starts_and_fails_over(tmp_path: Path, size: int, scale: TimeScale) -> None:
    async def script(cluster: ServerCluster) -> None:
        await QueueLiveness(cluster, cluster.servers[:size]).run_all(scale)

    simulate(0, tmp_path, script, size=size, is_started=False)
