"""Simulations of unmodified servers under random faults (see `server_workload.py`).

`SERVER_SEEDS` sets the number of seeds, and `SIM_SEED_FROM` the first seed. Even seeds change the
ring, and odd seeds lose disks.
"""

import os
import shutil
from pathlib import Path

import pytest

from queue_support.sim.server_workload import FAULTS, ServerWorkload
from queue_support.sim.servers import simulate
from testkit.sim.coverage import Coverage

pytestmark = [pytest.mark.sim, pytest.mark.full]

FIRST_SEED = int(os.environ.get("SIM_SEED_FROM", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("SERVER_SEEDS", "2")))
SECONDS = 16


def run_seed(seed: int, root: Path) -> Coverage:
    coverage = simulate(
        seed, root, lambda cluster: ServerWorkload(cluster, changes_ring=seed % 2 == 0).run(SECONDS)
    )
    shutil.rmtree(root)
    return coverage


@pytest.mark.timeout(120 * len(SEEDS))
def test_servers_lose_nothing_under_faults(tmp_path: Path) -> None:
    total = Coverage()
    for seed in SEEDS:
        total.update(run_seed(seed, tmp_path / str(seed)))
    for name in ("stream_produce_ok", "stream_ack_ok", "http_produce_ok", "http_ack_ok"):
        total.require(name, 5 * len(SEEDS))
    for name in ("producer_produce_ok", "consumer_ack_ok", "ordered_sessions", "published"):
        total.require(name, 10 * len(SEEDS))
    for name in ("two_batches_in_flight", "waiting_batches", "retries_waiting", "dead_letters"):
        total.require(name, len(SEEDS))
    if len(SEEDS) >= 10:
        for name in ("sessions_across_leaders", "overtaken", "producer_produce_unknown"):
            total.require(name)
    if len(SEEDS) > 1:
        for name in ("acked_as_a_run", "redriven"):
            total.require(name)
        for name in ("joined", "left", "restored", "tokens_checked", "compacted_logs"):
            total.require(name)
        for name in ("started_from_snapshot", "unsynced_data_lost"):
            total.require(name)
        for kind in FAULTS:
            total.require(f"fault_{kind}")
