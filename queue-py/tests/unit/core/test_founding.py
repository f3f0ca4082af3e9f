"""Tests for the rule that decides when a partition may be bootstrapped."""

from __future__ import annotations

from message_queue.core.messages import Heartbeat
from message_queue.core.placement.membership import initial_ring
from message_queue.core.replication import ReplicationConfig, Replicator
from message_queue.core.replication.election import BootstrapRule
from message_queue.core.replication.election import current_bootstrap_rule as may_found

LIFE = 10


def beat(number: int, heard: int = LIFE, ring: int = 1) -> tuple[Heartbeat, ...]:
    return (Heartbeat(number, heard, 0, (), (), ring, ()),)


def test_a_new_cluster_waits_for_the_word_of_every_founder_about_the_first_ring() -> None:
    ring = initial_ring(("a:1", "b:1", "c:1", "d:1"), 128, 3)
    config = ReplicationConfig(node=0, nodes=4, incarnation=LIFE, membership=ring, seed=1)
    core = Replicator(config, {}, 0, 0)
    step = core._step
    assert may_found(step) is BootstrapRule.NEVER
    core.receive_all(1, 5, beat(1), 0)
    core.receive_all(2, 5, beat(1), 0)
    # The fourth node is first missing, then unaware of this node, then on a later ring.
    assert may_found(step) is BootstrapRule.NEVER
    core.receive_all(3, 5, beat(1, heard=0), 0)
    assert may_found(step) is BootstrapRule.NEVER
    core.receive_all(3, 5, beat(2, ring=2), 0)
    assert may_found(step) is BootstrapRule.NEVER
    core.receive_all(3, 5, beat(3), 0)
    assert may_found(step) is BootstrapRule.ALL
