"""Tests for the rule that decides when a partition may be bootstrapped.

An incarnation is a number that increases each time a node starts. A peer's heartbeat echoes it to
show that the peer knows this node.
"""

from message_queue.core.messages import Heartbeat
from message_queue.core.placement.membership import initial_ring
from message_queue.core.replication import ReplicationConfig, Replicator
from message_queue.core.replication.election import BootstrapRule, current_bootstrap_rule

INCARNATION = 10


def heartbeat(
    number: int, peer_incarnation: int = INCARNATION, ring: int = 1
) -> tuple[Heartbeat, ...]:
    return (Heartbeat(number, peer_incarnation, 0, (), (), ring, ()),)


def test_bootstrap_needs_all_initial_nodes_on_first_ring() -> None:
    ring = initial_ring(("a:1", "b:1", "c:1", "d:1"), 128, 3)
    config = ReplicationConfig(node=0, nodes=4, incarnation=INCARNATION, membership=ring, seed=1)
    core = Replicator(config, {}, 0, 0)
    step = core._step
    assert current_bootstrap_rule(step) is BootstrapRule.NEVER
    core.receive_all(1, 5, heartbeat(1), 0)
    core.receive_all(2, 5, heartbeat(1), 0)
    # The fourth node is first missing, then unaware of this node, then on a later ring.
    assert current_bootstrap_rule(step) is BootstrapRule.NEVER
    core.receive_all(3, 5, heartbeat(1, peer_incarnation=0), 0)
    assert current_bootstrap_rule(step) is BootstrapRule.NEVER
    core.receive_all(3, 5, heartbeat(2, ring=2), 0)
    assert current_bootstrap_rule(step) is BootstrapRule.NEVER
    core.receive_all(3, 5, heartbeat(3), 0)
    assert current_bootstrap_rule(step) is BootstrapRule.ALL
