"""A chaos test that injects faults into real nodes while clients use all types of locks.

The faults are kills, pauses, one-way and two-way partitions, and power failures. A second
run puts each node into its own network namespace, where packets are silently dropped. The history
is checked for mutual exclusion, fencing, linearizability, minimum hold times and stale watches.

Each run takes about ten seconds. Set `SOAK=5` to run it for five minutes, and `CHAOS_SEED` to fix
the sequence of faults. The timing of the clients is not reproducible, so the history is saved as
`chaos.jsonl` in pytest's temporary directory.
"""

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from lock_support.chaos_clients import SEMAPHORE, UNLEASED_LOCKS, ChaosClient, use_lock_client
from lock_support.cluster import LockCluster, make_cluster
from testkit.checkers import elections, linearizable, locks
from testkit.cluster import CLIENTS, namespaces_unavailable, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.history import History

SOAK_S = 60 * float(os.environ.get("SOAK", "0")) or 8.0
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(240 * TIMEOUT_SCALE + 2 * SOAK_S),
    pytest.mark.full,
]
ALL_NODES = frozenset(range(3))
PROGRESS_TIMEOUT_S = 60.0
# The kinds of operations that every run must include. "exclusive and exclusive" counts multi-lock
# acquires, and "blocks" counts the `async with` blocks of `LockClient`.
REQUIRED_LABELS = (
    *("exclusive", "shared", "semaphore", "exclusive and exclusive", "retries", "reads"),
    *("renewals", "blocks", "jobs", "watches"),
)


class FaultInjector:
    """A fault injector that applies one fault at a time and then heals it."""

    def __init__(self, cluster: LockCluster, seed: int, history: History) -> None:
        self.cluster = cluster
        self.history = history
        self.rng = random.Random(seed)
        self.counts: Counter[str] = Counter()
        # Inject each of these faults once, in random order, before choosing faults at random.
        self.required_faults = [
            "kill the leader",
            "pause",
            "one way",
            "partition",
            "power cut",
            "isolate",
        ]
        self.kinds = FAULT_KINDS
        if cluster.namespaces:
            self.required_faults, self.kinds = list(PACKET_FAULT_KINDS), PACKET_FAULT_KINDS
        self.rng.shuffle(self.required_faults)

    async def inject(self) -> None:
        rng, cluster = self.rng, self.cluster
        kind = self.required_faults.pop() if self.required_faults else rng.choice(self.kinds)
        self.counts[kind] += 1
        victim, second_victim = rng.sample(sorted(ALL_NODES), 2)
        duration_s = rng.uniform(0.2, 1.2)
        if (
            kind in ("kill the leader", "pause", "isolate", *PACKET_FAULT_KINDS)
            and rng.random() < 0.8
        ):
            leaders = [
                i for i in sorted(ALL_NODES) if (await cluster.status(i)).get("state") == "LEADER"
            ]
            victim = leaders[0] if leaders else victim
            second_victim = rng.choice(sorted(ALL_NODES - {victim}))
        match kind:
            case "kill the leader":
                cluster.kill(victim)
                await asyncio.sleep(duration_s)
                cluster.start(victim)
            case "pause":
                cluster.pause(victim)
                await asyncio.sleep(duration_s)
                cluster.resume(victim)
            case "one way":
                cluster.blackhole(victim, second_victim, one_way=True)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "partition":
                cluster.cut(victim, second_victim)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "isolate":
                cluster.partition({victim}, ALL_NODES - {victim}, silent=rng.random() < 0.5)
                await asyncio.sleep(duration_s)
                cluster.heal()
            case "power cut":
                cluster.power_cut()
                for index in sorted(ALL_NODES):
                    cluster.start(index)
            case "two at once":
                cluster.pause(victim)
                cluster.kill(second_victim)
                await asyncio.sleep(duration_s / 2)
                cluster.resume(victim)
                cluster.start(second_victim)
            case _:
                self.drop_packets(kind, victim, second_victim)
                await asyncio.sleep(1 + duration_s)  # Long enough for links to time out.
                cluster.heal()
        await asyncio.sleep(rng.uniform(0.1, 0.6))

    def drop_packets(self, kind: str, victim: int, second_victim: int) -> None:
        match kind:
            case "vanish":
                self.cluster.blackhole(victim)
            case "one link":
                self.cluster.blackhole(victim, second_victim)
            case "send only":
                for other in ALL_NODES - {victim}:
                    self.cluster.lose_packets(other, victim, percent=100, one_way=True)
            case "no clients":
                self.cluster.blackhole(CLIENTS, victim)
            case "packet loss":
                self.cluster.lose_packets(victim, percent=20)

    async def run_for(self, seconds: float, has_retried: Callable[[], bool]) -> None:
        """Inject faults for at least `seconds`, and usually wait for progress after a fault.

        Without the waits, clients on a slow machine might never succeed, and the test would prove
        nothing. Faults also continue until a client has retried a request, because a short loss of
        packets that causes no election only delays the requests.
        """
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline or self.required_faults or not has_retried():
            await self.inject()
            if self.rng.random() < 0.7:
                history_size = len(self.history)
                await until(
                    lambda history_size=history_size: len(self.history) > history_size + 10,
                    timeout_s=PROGRESS_TIMEOUT_S,
                )
        for index in sorted(ALL_NODES):
            await self.cluster.ready(index)


FAULT_KINDS = (
    "kill the leader",
    "pause",
    "one way",
    "partition",
    "isolate",
    "power cut",
    "two at once",
)


PACKET_FAULT_KINDS = ("vanish", "one link", "one way", "send only", "no clients", "packet loss")
needs_namespaces = pytest.mark.skipif(
    namespaces_unavailable() is not None, reason=str(namespaces_unavailable())
)


@pytest.mark.parametrize(
    "namespaces",
    [
        pytest.param(False, id="proxies"),
        pytest.param(True, id="namespaces", marks=needs_namespaces),
    ],
)
async def test_exclusion_and_linearizability_hold_under_chaos(
    tmp_path: Path, namespaces: bool
) -> None:
    seed = int(os.environ.get("CHAOS_SEED", str(random.randrange(1 << 32))))
    history = History()
    counts: Counter[str] = Counter()
    flags = ("--snapshot_entries=150",)
    async with make_cluster(
        tmp_path,
        proxied=True,
        election_timeout_ms=300,  # The faults must last long enough to cause elections.
        extra_flags=flags,
        namespaces=namespaces,
    ) as cluster:
        stop = asyncio.Event()
        clients = [ChaosClient(cluster, f"c{i}", history, seed, forward=i < 2) for i in range(5)]
        reader = ChaosClient(cluster, "watcher", history, seed)
        observer = ChaosClient(cluster, "observer", history, seed)
        injector = FaultInjector(cluster, seed, history)

        def total_counts() -> Counter[str]:
            return sum((Counter(each.counts) for each in (*clients, reader, observer)), counts)

        try:
            async with asyncio.TaskGroup() as tasks:
                for client in clients:
                    tasks.create_task(client.work(stop))
                tasks.create_task(reader.read_repeatedly(stop))
                tasks.create_task(observer.watch_repeatedly(stop))
                for name in ("ann", "bob"):
                    tasks.create_task(use_lock_client(cluster, name, history, stop, counts))
                await until(lambda: len(history) > 100, timeout_s=PROGRESS_TIMEOUT_S)
                await injector.run_for(SOAK_S, lambda: total_counts()["retries"] > 0)
                history_size = len(history)
                await until(lambda: len(history) > history_size + 100, timeout_s=PROGRESS_TIMEOUT_S)
                # The clients choose their actions at random, so a slow run may lack one so far.
                await until(
                    lambda: total_counts() >= Counter(REQUIRED_LABELS), timeout_s=PROGRESS_TIMEOUT_S
                )
                stop.set()
            await wait_until_nodes_agree(cluster)
        finally:
            history.save(tmp_path / "chaos.jsonl")
            print(f"seed {seed}: {len(history)} operations, {injector.counts}, {total_counts()}")
    locks.check(history, slack_ms=2).require()
    elections.check(history, slack_ms=2).require()
    operations = [
        operation for operation in history if operation.key in (*UNLEASED_LOCKS, SEMAPHORE)
    ]
    linearizable.check(operations, linearizable.Lock()).require()


async def wait_until_nodes_agree(cluster: LockCluster) -> None:
    """Wait until all nodes have applied the same entries and report the same holders."""

    async def nodes_agree() -> bool:
        statuses = [await cluster.status(index) for index in sorted(ALL_NODES)]
        if len({status.get("applied_index") for status in statuses}) != 1 or not statuses[0]:
            return False
        holds_by_node = []
        for index in sorted(ALL_NODES):
            lock_views = (await cluster.request(index, "/locks?consistency=stale")).json["locks"]
            holds_by_node.append(
                {
                    (lock["lock_name"], hold["client_id"], hold["fencing_token"])
                    for lock in lock_views
                    for hold in lock["holders"]
                }
            )
        return holds_by_node[0] == holds_by_node[1] == holds_by_node[2]

    await until(nodes_agree)
