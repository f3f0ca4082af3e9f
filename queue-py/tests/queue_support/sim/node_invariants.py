"""The invariants of complete nodes, which the simulations check while they run."""

from collections.abc import Sequence

from message_queue.node.node import QueueNode
from queue_support.delivery_invariants import check as check_delivery
from queue_support.replication_invariants import check_leaders, check_node


def check_nodes(running: Sequence[tuple[QueueNode, int]], *, is_thorough: bool) -> None:
    """Check the running nodes, each of which is paired with the time on its own clock.

    A thorough check also visits every message.
    """
    if is_thorough:
        check_leaders((node.replicator, now_ms) for node, now_ms in running)
        for node, _ in running:
            check_node(node.replicator)
            for leader in node.leaders.values():
                check_delivery(leader.machine.queues)
    # No two nodes may be able to deliver the same partition's messages.
    serving: set[int] = set()
    for node, now_ms in running:
        for partition, leader in node.leaders.items():
            if leader.machine.queues.table.held and node.replicator.may_serve(partition, now_ms):
                assert partition not in serving, f"partition {partition} has two leaders"
                assert leader.machine.epoch == node.replicator.epoch(partition)
                serving.add(partition)
