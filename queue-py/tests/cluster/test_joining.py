"""Tests of nodes joining and leaving under load, with real processes and the history checker.

The ring is the versioned list of members. It determines which node owns (leads) each partition.
`wait_for_members` takes the node to query, the minimum ring version, and the members' positions. A
join or leave takes two versions: one when it starts and one when it finishes.
"""

import asyncio
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from queue_support.nodes import Recorder, lease_ready_ids
from queue_support.ring_cluster import (
    INITIAL_NODES,
    bootstrapped,
    get_ring,
    post_with_retry,
    wait_for_members,
    wait_for_preferred_owners,
)
from testkit.checkers import total_queue
from testkit.checkers.verdict import Verdict
from testkit.cluster import Cluster, Reply, until
from testkit.history import History

pytestmark = [pytest.mark.cluster, pytest.mark.full]

QUEUES = tuple(f"jobs{n}" for n in range(10))


class Workload:
    """Producers and consumers that send requests to the nodes whose indexes are in `targets`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.history = History()
        self.targets = list(range(INITIAL_NODES))
        self._stop = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def __enter__(self) -> Workload:
        self._tasks = [asyncio.create_task(self._produce(n)) for n in range(3)]
        self._tasks += [asyncio.create_task(self._consume(n)) for n in range(3)]
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()

    async def stop(self) -> None:
        self._stop.set()
        await asyncio.gather(*self._tasks)

    async def run_for_a_while(self) -> None:
        """Wait until 40 more operations have started."""
        target = len(self.history) + 40

        async def has_progressed() -> bool:
            return len(self.history) >= target

        await until(has_progressed, "the clients have made progress")

    def _iterations(self, seed: int) -> Iterator[tuple[str, random.Random]]:
        """Yield a random queue and the random generator until the workload stops."""
        rng = random.Random(seed)
        while not self._stop.is_set():
            yield rng.choice(QUEUES), rng

    async def _produce(self, number: int) -> None:
        recorder = Recorder(self.cluster, self.history, f"p{number}", 0)
        for count, (queue, rng) in enumerate(self._iterations(number)):
            recorder.target = rng.choice(self.targets)
            await recorder.produce(queue, f"{number}/{count}")
            await asyncio.sleep(rng.uniform(0, 0.03))
        recorder.close()

    async def _consume(self, number: int) -> None:
        recorder = Recorder(self.cluster, self.history, f"c{number}", 0)
        for queue, rng in self._iterations(100 + number):
            recorder.target = rng.choice(self.targets)
            messages = await recorder.consume(queue, 5, wait_ms=rng.choice((0, 50)))
            # Wait long enough for the owner to change between the delivery and the ack.
            await asyncio.sleep(rng.uniform(0, 0.2))
            for message in messages:
                acked = await recorder.ack(queue, message)
                assert acked, "the lease did not survive the move"
        recorder.close()

    async def check(self, via: int) -> Verdict:
        """Check the history against the remaining messages, which are read through node `via`."""
        remaining: set[str] = set()
        for queue in QUEUES:
            remaining |= await lease_ready_ids(self.cluster, queue, via)
        # No node fails, so a new owner must not deliver a message again.
        return total_queue.check(
            self.history, leftovers=remaining, exclusive=True, causes={total_queue.LEASE}
        )


async def test_join_and_leave_lose_and_duplicate_nothing(
    tmp_path: Path,
) -> None:
    async with bootstrapped(tmp_path) as cluster:
        owners_before = await wait_for_preferred_owners(cluster, 0)
        with Workload(cluster) as load:
            await load.run_for_a_while()
            cluster.start(3)
            await wait_for_members(cluster, 0, 3, {0, 1, 2, 3})
            await cluster.ready(3)
            owners_after = await wait_for_preferred_owners(cluster, 0)
            moved = sum(
                owners_before[partition] != owners_after[partition] for partition in owners_before
            )
            assert 0 < moved <= 32, f"{moved} of 64 owners changed, expected about 16"
            load.targets = [0, 1, 2, 3]
            await load.run_for_a_while()

            repeated_join = await post_with_retry(
                cluster, 2, "/admin/join", {"addr": cluster.views[3].bind()}
            )
            assert repeated_join.status == 200
            assert repeated_join.json["status"] == "member"
            load.targets = [1, 2, 3]
            leave_body = {"addr": cluster.views[0].bind()}
            accepted = await post_with_retry(cluster, 0, "/admin/leave", leave_body)
            assert accepted.status == 202, accepted
            assert accepted.json["status"] == "leaving"
            await wait_for_members(cluster, 1, 5, {1, 2, 3})
            await load.run_for_a_while()
            await wait_until_departed(cluster, 0)
            assert await cluster.nodes[0].terminate() == 0
            await load.run_for_a_while()
            await load.stop()
        verdict = await load.check(3)
        print(verdict)
        verdict.require()
        unknown_outcomes = [
            operation for operation in load.history if operation.status == "unknown"
        ]
        assert not unknown_outcomes, (
            f"a planned change caused unknown outcomes: {unknown_outcomes[:3]}"
        )
        assert verdict.counts["duplicates"] == 0, verdict
        for index in (1, 2, 3):
            assert await cluster.nodes[index].terminate() == 0
    # Restart all nodes at new addresses. The node that joined and its peers must find each other,
    # although their stored rings have only the old addresses.
    async with bootstrapped(tmp_path, starting=(1, 2, 3)) as moved:
        addresses = {view.bind() for view in moved.views[1:]}

        async def addresses_are_current() -> bool:
            return {node["addr"] for node in (await get_ring(moved, 3))["nodes"]} == addresses

        await until(addresses_are_current, "the nodes know the new addresses")


@pytest.mark.parametrize("index", [0, 3], ids=["founder", "joined"])
async def test_remedy_for_an_extended_peer_list_works_as_printed(
    tmp_path: Path, index: int
) -> None:
    async with bootstrapped(tmp_path, starting=range(4)) as cluster:
        await wait_for_members(cluster, index, 3, {0, 1, 2, 3})
        node, view = cluster.nodes[index], cluster.views[index]
        command = [arg for arg in node.argv if not arg.startswith(("--peers", "--join"))]
        assert "flags differ from the stored ring" not in node.output()
        await node.terminate()
        node.argv = [*command, f"--peers={','.join(view.real_addresses())}"]
        node.start()
        await node.wait_log("flags differ from the stored ring")
        await cluster.ready(index)

        await node.terminate()
        shutil.rmtree(view.data_dir)
        node.start()
        await node.wait_log("first started with other flags")
        remedy = re.search(r"start it with((?: --\w+=\S*\d)+)", node.output())
        assert remedy is not None

        await node.terminate()
        shutil.rmtree(view.data_dir)
        node.argv = [*command, *remedy[1].split()]
        node.start()
        await cluster.ready(index)


async def wait_until_departed(cluster: Cluster, index: int) -> None:
    """Wait until a node reports that it has left the cluster, and rejects requests."""

    async def has_departed() -> bool:
        async with cluster.client(index) as client:
            readiness = await client.get("/readyz")
            reply = await client.post("/produce", {"queue": "late", "body": 1})
        return (
            isinstance(readiness, Reply)
            and isinstance(reply, Reply)
            and "has left the cluster" in readiness.json.get("reason", "")
            and reply.status == 503
            and reply.json["definite"] is True
        )

    await until(has_departed, "the node knows that it has left")
