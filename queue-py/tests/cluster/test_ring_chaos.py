"""A soak test of continuous membership changes under faults, verified by the total-queue checker.

The ring is the cluster's versioned list of members. Three nodes bootstrap the cluster, and two more
machines stand by. While clients work, an operator adds and removes nodes and cancels changes. The
operator erases a machine as soon as a member reports that the machine has left, and later adds it
again as a new node. Meanwhile, nodes are killed, paused, partitioned, restarted and wiped. Half of
the faults target the node that is joining or leaving.

The test runs only if `SOAK` is set, for that many minutes. `CHAOS_SEED` selects the faults. Without
`SOAK`, the simulation tests cover ring changes under faults.
"""

import asyncio
import os
import random
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from queue_support.nodes import check_history, configure, consumer, drain, producer
from queue_support.ring_cluster import INITIAL_NODES, bootstrapped, configure_to_join
from testkit.cluster import Cluster, Reply
from testkit.history import History

SOAK_MINUTES = float(os.environ.get("SOAK", "0"))
SEED = int(os.environ.get("CHAOS_SEED", "1"))
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(600 + 120 * SOAK_MINUTES),
    pytest.mark.skipif(not SOAK_MINUTES, reason="soak test: set SOAK to a number of minutes"),
]

MACHINES = 5
QUEUES = ("alpha", "beta", "gamma", "delta")
CHANGE_TIMEOUT_S = 180.0
"""How long a ring change may take once all faults are repaired."""


class Operator:
    """An actor that changes the ring and injects faults."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.wipe_target = self.rng.randrange(MACHINES)
        """The only machine whose disk is wiped, so that every confirmed record has another copy."""
        self.members = set(range(INITIAL_NODES))
        """The machines in the last ring seen, including any that is joining or leaving."""
        self.pending_machines: set[int] = set()
        """Machines that were started with an empty disk and have not appeared in the ring yet."""
        self.counts: dict[str, int] = {}
        self.addresses = [view.bind() for view in cluster.views]
        self.machine_by_addr = {addr: machine for machine, addr in enumerate(self.addresses)}
        self.changing_machine: int | None = None
        """The machine that is joining or leaving."""
        self.version = 0

    def count(self, event: str) -> None:
        """Count an event for the summary at the end of the test."""
        self.counts[event] = self.counts.get(event, 0) + 1

    async def fetch_ring(self) -> dict[str, Any] | None:
        """Return the newest ring that a member reports, unless it is older than one seen before."""
        newest: dict[str, Any] | None = None
        for index in self.rng.sample(sorted(self.members), len(self.members)):
            async with self.cluster.client(index) as client:
                reply = await client.get("/ring", timeout_s=1)
            if isinstance(reply, Reply) and reply.status == 200:
                candidate: dict[str, Any] = reply.json
                if candidate["version"] >= self.version and (
                    newest is None or candidate["version"] > newest["version"]
                ):
                    newest = candidate
        if newest is not None:
            self.version = newest["version"]
            self.members = {self.machine_by_addr[node["addr"]] for node in newest["nodes"]}
            change = newest["change"]
            self.changing_machine = (
                self.machine_by_addr[change["addr"]] if change is not None else None
            )
            self.pending_machines -= self.members
        return newest

    async def request_change(self, action: str, machine: int) -> int:
        """Send a join or leave to a random member. Return the status, or 0 without a response."""
        index = self.rng.choice(sorted(self.members))
        async with self.cluster.client(index) as client:
            reply = await client.post(
                f"/admin/{action}", {"addr": self.addresses[machine]}, timeout_s=3
            )
        return reply.status if isinstance(reply, Reply) else 0

    async def run_round(self) -> None:
        """Start, cancel or continue a ring change, and usually inject a fault during it."""
        rng = self.rng
        ring = await self.fetch_ring()
        if ring is None:
            return await self.inject_fault()
        change = ring["change"]
        spare = [machine for machine in range(MACHINES) if machine not in self.members]
        if change is None:
            for machine in spare:
                if machine not in self.pending_machines:
                    self.erase(machine)
            if spare and (len(self.members) <= INITIAL_NODES or rng.random() < 0.5):
                machine = rng.choice(spare)
                if rng.random() < 0.5 or machine in self.pending_machines:
                    await self.request_change("join", machine)
                if machine not in self.pending_machines:
                    self.pending_machines.add(machine)
                    configure_to_join(self.cluster, machine, sorted(self.members))
                    self.cluster.start(machine)
                    self.count("join")
            else:
                status = await self.request_change("leave", rng.choice(sorted(self.members)))
                self.count("leave" if status == 202 else "leave rejected")
        elif rng.random() < 0.15:
            machine = self.machine_by_addr[change["addr"]]
            opposite = "leave" if change["kind"] == "join" else "join"
            if await self.request_change(opposite, machine) == 202:
                self.count(f"{change['kind']} canceled")
        await asyncio.sleep(rng.choice((0.0, rng.uniform(0, 0.4), rng.uniform(0, 2))))
        if rng.random() < 0.75:
            await self.inject_fault()
        return None

    def erase(self, machine: int) -> None:
        """Stop a machine that is not a member, and delete its data."""
        self.cluster.kill(machine)
        directory = self.cluster.views[machine].data_dir
        if directory.exists():
            shutil.rmtree(directory)
            self.count("erased")

    async def inject_fault(self) -> None:
        rng, cluster = self.rng, self.cluster
        running = [n for n in sorted(self.members) if cluster.nodes[n].running]
        if not running:
            return
        kind = rng.choice(("kill", "kill", "wipe", "stop", "pause", "cut", "isolate", "power"))
        victim = rng.choice(running)
        if self.changing_machine in running and rng.random() < 0.5:
            victim = self.changing_machine
        self.count(f"{kind} of changing node" if victim == self.changing_machine else kind)
        duration_s = rng.uniform(0.1, 2.0)
        match kind:
            case "kill":
                cluster.kill(victim)
                await asyncio.sleep(duration_s)
                cluster.start(victim)
            case "wipe":
                if self.wipe_target in running:
                    cluster.kill(self.wipe_target)
                    shutil.rmtree(cluster.views[self.wipe_target].data_dir, ignore_errors=True)
                    await asyncio.sleep(duration_s / 2)
                    cluster.start(self.wipe_target)
            case "stop":
                await cluster.nodes[victim].terminate()
                await asyncio.sleep(duration_s / 4)
                cluster.start(victim)
            case "pause":
                cluster.pause(victim)
                await asyncio.sleep(duration_s)
                cluster.resume(victim)
            case "cut":
                peer = rng.choice([n for n in range(MACHINES) if n != victim])
                ends = (victim, peer) if rng.random() < 0.5 else (peer, victim)
                disrupt = cluster.cut if rng.random() < 0.5 else cluster.blackhole
                disrupt(*ends, one_way=rng.random() < 0.5)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "isolate":
                others = set(range(MACHINES)) - {victim}
                cluster.partition({victim}, others, silent=rng.random() < 0.5)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case _:  # "power": kill all running members at once.
                for machine in running:
                    cluster.nodes[machine].kill_nowait()
                for machine in running:
                    cluster.kill(machine)
                await asyncio.sleep(duration_s / 4)
                for machine in running:
                    cluster.start(machine)

    async def repair_all(self) -> None:
        """Repair all faults, and wait until the ring is stable and all members are ready."""
        self.cluster.heal()
        deadline_s = time.monotonic() + CHANGE_TIMEOUT_S
        while True:
            for machine in self.members:
                if not self.cluster.nodes[machine].running:
                    self.cluster.start(machine)
            ring = await self.fetch_ring()
            if ring is not None and ring["change"] is None:
                break
            assert time.monotonic() < deadline_s, f"the change is stuck: {ring}"
            await asyncio.sleep(0.1)
        await asyncio.gather(
            *(self.cluster.ready(member, CHANGE_TIMEOUT_S) for member in self.members)
        )


async def test_ring_changes_under_faults_preserve_produces_and_acks(
    tmp_path: Path,
) -> None:
    history = History()
    stop = asyncio.Event()
    async with bootstrapped(tmp_path, MACHINES, proxied=True) as cluster:
        for queue in QUEUES:
            await configure(cluster, queue)
        operator = Operator(cluster, SEED)
        indices = range(MACHINES)
        clients = [producer(cluster, history, n, stop, QUEUES, indices) for n in range(3)]
        clients += [consumer(cluster, history, n, stop, QUEUES, indices) for n in range(3)]
        tasks = [asyncio.create_task(client_coroutine) for client_coroutine in clients]
        deadline_s = time.monotonic() + 60 * SOAK_MINUTES
        rounds = 0
        try:
            while time.monotonic() < deadline_s:
                await operator.run_round()
                rounds += 1
                if rounds % 25 == 0:
                    await operator.repair_all()
            await operator.repair_all()
        except BaseException:
            history.save(tmp_path / "ring_chaos.jsonl")
            raise
        finally:
            stop.set()
            await asyncio.gather(*tasks)
        stored = await drain(cluster, QUEUES, min(operator.members))
        label = f"seed {SEED}, {rounds} rounds, ring {operator.version}, {operator.counts}"
        check_history(history, stored, tmp_path / "ring_chaos.jsonl", label)
