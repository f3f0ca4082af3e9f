"""Starts, failovers and restarts of real nodes on slow disks and networks."""

from __future__ import annotations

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
