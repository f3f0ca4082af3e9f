"""Simulations of complete nodes in virtual time (see `full_node_workload.py`).

Clients stream messages, consume batches and redrive dead letters while nodes and links fail. On
even seeds the ring changes too. `WHOLE_SEEDS` sets the number of seeds, `SIM_SEED_FROM` the first
seed, and `WHOLE_SECONDS` the length of each run.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from queue_support.sim.full_node_workload import simulate
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.sim.coverage import Coverage

pytestmark = [
    pytest.mark.sim,
    pytest.mark.timeout(3_600 if "WHOLE_SEEDS" in os.environ else 120 * TIMEOUT_SCALE),
    pytest.mark.full,
]

SEEDS = int(os.environ.get("WHOLE_SEEDS", "1"))
FIRST_SEED = int(os.environ.get("SIM_SEED_FROM", "7"))
SECONDS = float(os.environ.get("WHOLE_SECONDS", "4"))


def test_nodes_lose_nothing_and_keep_stream_order(tmp_path: Path) -> None:
    total = Coverage()
    for seed in range(FIRST_SEED, FIRST_SEED + SEEDS):
        total.update(simulate(seed, tmp_path / str(seed), SECONDS, moves=seed % 2 == 0))
    for name in ("produce_ok", "ack_ok", "ordered_sessions", "delivered_together", "published"):
        total.require(name, 10 * SEEDS)
    for name in ("two_batches_in_flight", "waiting_batches", "retries_waiting", "dead_letters"):
        total.require(name, SEEDS)
    if SEEDS >= 10:
        for name in (
            "sessions_across_leaders",
            "acked_as_a_run",
            "overtaken",
            "redriven",
            "frames_lost",
            "produce_unknown",
            "fault_kill",
            "fault_power",
            "fault_stop",
            "fault_pause",
            "fault_stall",
            "fault_wipe",
            "fault_blackhole",
            "join",
            "leave",
            "departed",
        ):
            total.require(name, 1)
