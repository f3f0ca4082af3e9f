"""Tests for the hash ring: stable hashes, even load, and little movement on a join."""

from statistics import pstdev

import pytest

from message_queue.core.placement.ring import PARTITIONS, HashRing, partition_of, stable_hash


def test_hashes_never_change() -> None:
    """Nodes of different releases must place a queue on the same partition and replicas."""
    assert stable_hash("queue/jobs") == 18081859006871735185
    assert partition_of("jobs") == stable_hash("queue/jobs") % PARTITIONS
    assert HashRing((0, 1, 2), 128, 3).preference[:4] == (
        (0, 2, 1),
        (1, 0, 2),
        (0, 2, 1),
        (1, 2, 0),
    )


def test_every_partition_has_distinct_replicas() -> None:
    for nodes, copies in ((1, 3), (2, 3), (3, 3), (5, 3), (64, 5)):
        ring = HashRing(range(nodes), 128, copies)
        assert len(ring.preference) == PARTITIONS
        for replicas in ring.preference:
            assert len(set(replicas)) == len(replicas) == min(nodes, copies)


def test_load_is_even() -> None:
    """The standard deviation of a node's share is about 1/sqrt(virtual nodes)."""
    ring = HashRing((0, 1, 2), 128, 1)
    shares = [0] * 3
    for i in range(20_000):
        shares[ring._walk(stable_hash(f"sample/{i}"), 1)[0]] += 1
    assert pstdev(share * 3 / 20_000 for share in shares) < 0.12


def test_join_moves_about_one_nth_of_the_partitions() -> None:
    before, after = HashRing(range(4), 128, 1), HashRing(range(5), 128, 1)
    moved = [
        partition
        for partition in range(PARTITIONS)
        if before.preference[partition] != after.preference[partition]
    ]
    assert all(after.preference[partition] == (4,) for partition in moved), (
        "partitions move only to the new node"
    )
    assert 1 <= len(moved) <= 2 * PARTITIONS // 5


@pytest.mark.parametrize(
    ("members", "virtual_nodes", "copies"), [((), 1, 1), ((0, 0), 1, 1), ((0,), 0, 1), ((0,), 1, 0)]
)
def test_invalid_arguments_are_rejected(
    members: tuple[int, ...], virtual_nodes: int, copies: int
) -> None:
    with pytest.raises(ValueError, match=r"a ring needs|must be at least 1"):
        HashRing(members, virtual_nodes, copies)
