"""Tests of leasing several messages of one group together."""

import random

import pytest

from message_queue.core.delivery.message import MessageEntry, Settings, State
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.shared_leases import decode_leases
from message_queue.core.operations import Consume
from queue_support.delivery_helpers import flatten_entries, receipt_of
from queue_support.delivery_invariants import check

LEASE_MS = 100


def build_queues(groups: str, epoch: int = 1) -> PartitionQueues:
    """Return queues with one message for each letter, whose LSNs start at 1."""
    queues = PartitionQueues(epoch)
    queues.configure("q", Settings(max_deliveries=None), 0)
    for lsn, group in enumerate(groups, 1):
        queues.put(MessageEntry(lsn, "q", b"x", 1, 0, group=group), 0)
    return queues


def take(queues: PartitionQueues, limit: int, now_ms: int = 0) -> list[int]:
    leased = queues.dispatcher.take(
        Consume("q", limit, visibility_ms=LEASE_MS, whole_groups=True), now_ms
    )
    check(queues)
    return [entry.lsn for entry in flatten_entries(leased)]


def ack(queues: PartitionQueues, lsn: int, now_ms: int = 0) -> None:
    queues.leases.settle(lsn, None)
    queues.remove_all([(lsn, lsn)], now_ms)


def test_one_group_is_exhausted_before_the_next() -> None:
    queues = build_queues("ababa")
    assert take(queues, 4) == [1, 3, 5, 2]
    assert take(queues, 4) == []


def test_group_stays_locked_until_every_message_is_settled() -> None:
    queues = build_queues("aaaa")
    assert take(queues, 3) == [1, 2, 3]
    queues.leases.nack(1, receipt_of(queues, 1), 0, 0)
    ack(queues, 3)
    assert take(queues, 3) == []
    ack(queues, 2)
    assert take(queues, 3) == [1, 4]


def test_expired_messages_return_in_order() -> None:
    queues = build_queues("aaa")
    take(queues, 3)
    queues.leases.extend(2, receipt_of(queues, 2), 2 * LEASE_MS, 0)
    queues.tick(LEASE_MS)
    assert take(queues, 3, LEASE_MS) == []
    queues.tick(2 * LEASE_MS)
    assert take(queues, 3, 2 * LEASE_MS) == [1, 2, 3]


def test_next_leader_keeps_the_group_locked() -> None:
    queues = build_queues("aaa")
    take(queues, 2)
    queues.leases.nack(1, receipt_of(queues, 1), 0, 0)
    successor = build_queues("aaa", epoch=2)
    for lease in decode_leases(queues.table.shared_leases.encode(())):
        successor.leases.restore(lease, 0)
    assert take(successor, 3) == []
    successor.tick(LEASE_MS)
    assert take(successor, 3, LEASE_MS) == [1, 2, 3]


@pytest.mark.parametrize("seed", range(20))
def test_each_delivery_is_the_start_of_its_group(seed: int) -> None:
    rng = random.Random(seed)
    queues = build_queues("a" * 12)
    for now_ms in range(0, 2000, 20):
        queues.tick(now_ms)
        held = sorted(queues.table.entries)
        if not held:
            break
        lsn = rng.choice(held[:4])
        match rng.choice(["take", "take", "nack", "settle", "commit", "reject"]):
            case "take":
                was_leased = any(e.state is State.LEASED for e in queues.table.entries.values())
                lsns = take(queues, rng.randint(1, 4), now_ms)
                assert lsns == ([] if was_leased else held[: len(lsns)])
            case "nack":
                queues.leases.nack(lsn, receipt_of(queues, lsn), rng.choice((0, 50)), now_ms)
            case "settle":
                queues.leases.settle(lsn, None)
            case "commit":
                ack(queues, lsn, now_ms)
            case _:
                queues.leases.unsettle(lsn, now_ms)
        check(queues)
