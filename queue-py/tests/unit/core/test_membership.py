"""Tests for ring transitions and joint quorums.

A position is the number that permanently identifies a node. A joint quorum needs a majority of both
the old and the new replicas while a partition moves.
"""

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from message_queue.core.messages import MAX_NODES, RING_PARTITION, Member, Membership
from message_queue.core.placement.membership import (
    ChangeRejected,
    admit,
    before_change,
    dismiss,
    finish,
    has_departed,
    initial_ring,
    is_changing,
    nodes,
    placement,
    with_announced,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import is_valid_ring
from message_queue.core.replication.step import Quorum

THREE_NODES = initial_ring(("a:1", "b:1", "c:1"), 128, 3)


def accepted(ring: Membership | ChangeRejected) -> Membership:
    """Assert that a transition was accepted and produced a valid ring, and return the ring."""
    assert isinstance(ring, Membership), ring
    assert is_valid_ring(ring)
    return ring


def test_positions_are_never_reused() -> None:
    joining = accepted(admit(THREE_NODES, "d:1", "D"))
    assert dict(joining.members)[3] == Member("d:1", "D")
    four_nodes = accepted(finish(joining))
    after_leave = accepted(finish(accepted(dismiss(four_nodes, "d:1"))))
    assert has_departed(after_leave, 3)
    assert not has_departed(after_leave, 2)
    assert not has_departed(after_leave, -1)  # A joining node that has no position yet.
    rejoining = accepted(admit(after_leave, "d:1", "D"))
    assert rejoining.joining == 4


def test_one_change_at_a_time_and_retries_are_idempotent() -> None:
    joining = accepted(admit(THREE_NODES, "d:1"))
    assert admit(joining, "d:1") is joining
    assert admit(joining, "e:1") == ChangeRejected.CHANGE_IN_PROGRESS
    assert dismiss(joining, "a:1") == ChangeRejected.CHANGE_IN_PROGRESS
    leaving = accepted(dismiss(finish(joining), "a:1"))
    assert dismiss(leaving, "a:1") is leaving
    assert admit(leaving, "e:1") == ChangeRejected.CHANGE_IN_PROGRESS


def test_change_can_be_reversed() -> None:
    joining = accepted(admit(THREE_NODES, "d:1"))
    reversed_join = accepted(dismiss(joining, "d:1"))
    assert [position for position, _ in reversed_join.members] == [0, 1, 2]
    assert reversed_join.leaving == (3, Member("d:1"))
    rejoined = accepted(admit(reversed_join, "d:1"))
    assert rejoined.joining == 3, "the node keeps its position and its data"
    leaving = accepted(dismiss(finish(rejoined), "b:1"))
    assert accepted(admit(leaving, "b:1")).joining == 1


def test_leave_is_rejected_if_too_few_nodes_remain() -> None:
    two_nodes = finish(accepted(dismiss(THREE_NODES, "a:1")))
    assert dismiss(two_nodes, "b:1") == ChangeRejected.TOO_FEW_LEFT
    assert dismiss(two_nodes, "x:1") == ChangeRejected.UNKNOWN_NODE
    alone = initial_ring(("a:1",), 128, 1)
    assert isinstance(dismiss(alone, "a:1"), ChangeRejected)


def test_address_is_bound_to_node_id() -> None:
    joining = accepted(admit(THREE_NODES, "d:1", "D"))
    assert admit(joining, "d:1", "X") == ChangeRejected.ADDRESS_TAKEN
    four_nodes = finish(joining)
    assert admit(four_nodes, "e:1", "D") == ChangeRejected.ID_TAKEN


def test_join_is_rejected_when_positions_run_out() -> None:
    exhausted = Membership(
        THREE_NODES.version, 3, 128, 3, THREE_NODES.members, next_position=MAX_NODES
    )
    assert admit(exhausted, "d:1") == ChangeRejected.RING_FULL


def test_announced_addresses_are_adopted() -> None:
    assert with_announced(THREE_NODES, {}) is THREE_NODES
    assert dict(with_announced(THREE_NODES, {1: Member("b:2", "B")}).members)[1] == Member(
        "b:2", "B"
    )


@settings(deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 7)), max_size=30))
def test_any_sequence_of_changes_yields_valid_rings(
    requests: list[tuple[bool, int]],
) -> None:
    ring = THREE_NODES
    assigned: dict[int, str] = {position: member.addr for position, member in ring.members}
    for join, index in requests:
        addr = ("a:1", "b:1", "c:1", "d:1", "e:1", "f:1")[index] if index < 6 else ""
        new_ring = finish(ring) if not addr else (admit if join else dismiss)(ring, addr)
        if isinstance(new_ring, ChangeRejected) or (not addr and not is_changing(ring)):
            continue
        accepted(new_ring)
        assert new_ring is ring or new_ring.version == ring.version + 1
        for position, member in nodes(new_ring).items():
            assert assigned.setdefault(position, member.addr) == member.addr
        assert nodes(before_change(new_ring)).keys() <= nodes(new_ring).keys()
        ring = new_ring


def test_join_moves_a_fair_share_of_partitions() -> None:
    four_nodes = accepted(admit(THREE_NODES, "d:1"))
    old, new = placement(THREE_NODES), placement(four_nodes)
    assert new[RING_PARTITION] == (0, 1, 2, 3)
    new_leader_partitions = [
        partition for partition in range(PARTITIONS) if old[partition][0] != new[partition][0]
    ]
    assert all(new[partition][0] == 3 for partition in new_leader_partitions)
    assert 8 <= len(new_leader_partitions) <= 26, "about a quarter of 64"
    for partition in range(PARTITIONS):
        assert len(set(new[partition]) - set(old[partition])) <= 1


# Quorums


@pytest.mark.parametrize(
    ("old", "new"),
    [((0,), (0, 1)), ((0, 1), (0, 1, 2)), ((0, 1, 2), (1, 2, 3)), ((0, 1, 2), (3, 4, 5))],
)
def test_joint_quorum_needs_both_majorities(old: tuple[int, ...], new: tuple[int, ...]) -> None:
    joint = Quorum(new, old)
    for size in range(len(joint.nodes) + 1):
        for agreed in combinations(joint.nodes, size):
            is_quorum = joint.has_majority(agreed)
            assert is_quorum == (
                Quorum(old).has_majority(agreed) and Quorum(new).has_majority(agreed)
            )
            others = [node for node in joint.nodes if node not in agreed]
            assert not (
                is_quorum and (Quorum(old).has_majority(others) or Quorum(new).has_majority(others))
            )
            assert joint.is_blocked_by(others) != is_quorum


@settings(deadline=None)
@given(st.dictionaries(st.integers(0, 3), st.integers(-1, 5), min_size=4, max_size=4))
def test_joint_seq_is_the_lower_of_both_majorities(stored_seqs: dict[int, int]) -> None:
    old, new = (0, 1, 2), (1, 2, 3)
    majority_seq = Quorum(new, old).majority_seq(stored_seqs)
    assert majority_seq == min(
        Quorum(old).majority_seq(stored_seqs), Quorum(new).majority_seq(stored_seqs)
    )
    assert Quorum(new, old).has_majority(
        [node for node, seq in stored_seqs.items() if seq >= majority_seq]
    )
