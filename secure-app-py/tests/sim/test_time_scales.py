"""Starts, failovers and restarts of real nodes on slow disks and networks."""

from pathlib import Path
from random import Random

import pytest

from store_support.liveness import StoreLiveness
from store_support.simulated_pair import SimulatedPair, simulate, simulated
from testkit.sim.time_scale import SLOWEST, TimeScale, corner_cases

pytestmark = [pytest.mark.sim, pytest.mark.full]

CASES = corner_cases((2, 3), [(2, SLOWEST), (3, TimeScale(500, 300))])


@pytest.mark.parametrize(("size", "scale"), CASES, ids=str)
def test_cluster_starts_and_fails_over(tmp_path: Path, size: int, scale: TimeScale) -> None:
    async def script(pair: SimulatedPair) -> None:
        await StoreLiveness(pair).run_all(scale)

    simulate(tmp_path, Random(0), script, has_witness=size == 3, replication="available")


@simulated(has_witness=True)
async def test_promotion_waits_for_the_witness_on_slow_disks(pair: SimulatedPair) -> None:
    pair.loop.time_scale = TimeScale(500, 300)
    reply = await pair.request(pair.b, "POST", "/admin/promote", {}, timeout_s=30)
    assert (reply.status, reply.json.get("forced")) == (200, False), reply.json
