"""Tests that a violated invariant stops only the affected node, wherever it is detected."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from message_queue.core.placement.ring import partition_of
from message_queue.core.replication.replica import Replica
from message_queue.node.node import QueueNode
from queue_support.sim.servers import ServerCluster, simulate

pytestmark = pytest.mark.sim


def replica(node: QueueNode) -> Replica:
    return node.replicator.replicas[partition_of("jobs")]


def raise_epoch(node: QueueNode) -> None:
    replica(node).state.current_epoch += 1


def raise_commit(node: QueueNode) -> None:
    leadership = replica(node).leadership
    assert leadership is not None
    leadership.committed += 5


def overstate_progress(node: QueueNode) -> None:
    leadership = replica(node).leadership
    assert leadership is not None
    # The reply of the second follower then triggers the commit.
    first, _ = leadership.followers.values()
    leadership.own_match = first.match = leadership.last + 5


def report_unwritten_batch(node: QueueNode) -> None:
    node.apply(node.replicator.on_durable(10**6, 0))


def repeat_batch(node: QueueNode) -> None:
    node.store.persist(1, [replica(node).state.checkpoint()])


@pytest.mark.parametrize(
    ("corrupt", "rule"),
    [
        pytest.param(raise_epoch, "appends only in its current, sealed epoch", id="proposal"),
        *(
            pytest.param(corrupt, rule, id=name, marks=pytest.mark.full)
            for name, corrupt, rule in (
                ("commit", raise_commit, "committed records have been appended"),
                ("peer message", overstate_progress, "committed records have been appended"),
                ("sync", report_unwritten_batch, "a durable batch has been written"),
                ("log", repeat_batch, "batches reach the log in order"),
            )
        ),
    ],
)
def test_violation_stops_the_node_and_loses_nothing(
    tmp_path: Path, corrupt: Callable[[QueueNode], None], rule: str
) -> None:
    async def script(cluster: ServerCluster) -> None:
        owner, other, third = cluster.roles("jobs")
        await cluster.call("POST", "/produce", {"queue": "jobs", "body": "before"})
        await asyncio.sleep(0.1)
        cluster.expected_errors.append("halting: Invariant violated: ")
        assert owner.process is not None
        owner.process.call(corrupt, owner.node)
        message = {"queue": "jobs", "body": "during"}
        status, _ = await cluster.request(owner, "POST", "/produce", message)
        assert status in (0, 503)
        assert await cluster.until(lambda: owner.exit_codes == [1]) < 5
        [error] = cluster.errors
        assert rule in error
        assert (await cluster.consume_all("jobs"))[0]["body"] == "before"
        assert cluster.running == sorted((other, third), key=cluster.servers.index)

    simulate(1, tmp_path, script)
