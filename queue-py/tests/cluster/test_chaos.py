"""A chaos test on real nodes, verified by the total-queue checker.

Clients produce, consume and ack while nodes are killed, stopped, paused, wiped, partitioned and
powered off.

The test runs for five seconds by default, or for five minutes with `SOAK=5`. `CHAOS_SEED` selects
the faults, but their interleaving with the clients is not deterministic. A failing history is saved
as `chaos.jsonl` in pytest's temporary directory.
"""

import asyncio
import os
import random
import shutil
import time
from pathlib import Path

import pytest

from queue_support.nodes import check_history, configure, consumer, drain, producer, queue_cluster
from testkit.cluster import Cluster
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.history import History

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(120 * TIMEOUT_SCALE + 90 * float(os.environ.get("SOAK", "0"))),
    pytest.mark.full,
]

QUEUES = ("alpha", "beta")


class FaultInjector:
    """A source of random faults, each of which is repaired before the next."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.wipe_target = self.rng.randrange(3)
        """The only node whose disk is wiped."""
        self.counts: dict[str, int] = {}

    async def inject_fault(self) -> None:
        rng, cluster = self.rng, self.cluster
        kinds = ("kill", "wipe", "stop", "pause", "cut", "blackhole", "isolate", "power")
        kind = rng.choice(kinds)
        self.counts[kind] = self.counts.get(kind, 0) + 1
        victim, peer = rng.sample(range(3), 2)
        duration_s = rng.uniform(0.2, 1.8)
        match kind:
            case "kill":
                cluster.kill(victim)
                await asyncio.sleep(duration_s / 2)
                cluster.start(victim)
            case "wipe":
                # Always wipe the same node. Another replica then has every confirmed record, even
                # if this node has not finished recovering from the previous wipe.
                cluster.kill(self.wipe_target)
                shutil.rmtree(cluster.views[self.wipe_target].data_dir, ignore_errors=True)
                await asyncio.sleep(duration_s / 2)
                cluster.start(self.wipe_target)
            case "stop":
                await cluster.ready(victim)  # Wait until the node can handle SIGTERM.
                assert await cluster.nodes[victim].terminate() == 0
                cluster.start(victim)
            case "pause":
                cluster.pause(victim)
                await asyncio.sleep(duration_s)
                cluster.resume(victim)
            case "cut":
                cluster.cut(victim, peer, one_way=rng.random() < 0.5)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "blackhole":
                cluster.blackhole(victim, peer, one_way=rng.random() < 0.5)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "isolate":
                cluster.partition({victim}, {0, 1, 2} - {victim}, silent=rng.random() < 0.5)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "power":
                cluster.power_cut()
                for index in range(3):
                    cluster.start(index)
        await asyncio.sleep(rng.uniform(0.1, 1.0))

    async def repair_all(self) -> None:
        self.cluster.heal()
        await self.cluster.start_all()


async def test_faults_neither_lose_messages_nor_restore_acked_ones(tmp_path: Path) -> None:
    soak_minutes = float(os.environ.get("SOAK", "0"))
    seed = int(os.environ.get("CHAOS_SEED", "1"))
    history = History()
    stop = asyncio.Event()
    async with queue_cluster(tmp_path, proxied=True) as cluster:
        for queue in QUEUES:
            await configure(cluster, queue)
        clients = [
            asyncio.create_task(producer(cluster, history, n, stop, QUEUES, range(3)))
            for n in range(3)
        ]
        clients += [
            asyncio.create_task(consumer(cluster, history, n, stop, QUEUES, range(3)))
            for n in range(3)
        ]
        injector = FaultInjector(cluster, seed)
        deadline_s = time.monotonic() + (60 * soak_minutes or 5)
        try:
            while time.monotonic() < deadline_s:
                await injector.inject_fault()
            await injector.repair_all()
        finally:
            stop.set()
            await asyncio.gather(*clients)
        stored = await drain(cluster, QUEUES)
        check_history(
            history, stored, tmp_path / "chaos.jsonl", f"seed {seed}, faults {injector.counts}"
        )
