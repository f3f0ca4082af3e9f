"""Starts, failovers and restarts of real nodes on slow disks and networks."""

from pathlib import Path

import pytest

from cache_support.liveness import CacheLiveness
from cache_support.simulated_servers import Servers, simulate
from testkit.sim.time_scale import TimeScale, corner_cases

pytestmark = [pytest.mark.sim, pytest.mark.full]

CASES = corner_cases((3, 5), [(3, TimeScale(500, 300))])


@pytest.mark.timeout(600)  # Five nodes on the slowest disk need two minutes of CPU time.
@pytest.mark.parametrize(("size", "scale"), CASES, ids=str)
def test_cluster_starts_and_fails_over(tmp_path: Path, size: int, scale: TimeScale) -> None:
    async def script(cluster: Servers) -> None:
        cluster.create(size)
        await CacheLiveness(cluster).run_all(scale)

    simulate(tmp_path, script)
