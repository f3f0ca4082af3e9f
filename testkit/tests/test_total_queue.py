"""Tests for the queue and set checkers, using known valid and invalid histories."""

from typing import Any

import pytest

from testkit.checkers import sets, total_queue
from testkit.checkers.verdict import Verdict
from testkit.history import Operation

type Row = tuple[str, str, Any, int, int | None, Any]


def make_history(*rows: Row) -> list[Operation]:
    """Build a history from (process, kind, argument, start_ms, end_ms, result) rows.

    An end time of None means that the outcome is unknown, and -1 that the operation failed.
    """
    operations = []
    for number, (process, kind, argument, invoked, completed, result) in enumerate(rows):
        failed = completed == -1
        operations.append(
            Operation(
                number=number,
                process=process,
                kind=kind,
                key="q",
                argument=argument,
                invoked_us=invoked * 1000,
                completed_us=None if completed is None else max(completed, invoked) * 1000,
                status="fail" if failed else "unknown" if completed is None else "ok",
                result=result,
                info={"batch": True} if kind == "produce" and isinstance(argument, list) else None,
            )
        )
    return operations


def delivery(message_id: str, body: Any) -> list[dict[str, Any]]:
    """Return the result of a consume that delivered one message."""
    return [{"id": message_id, "body": body}]


PRODUCED: Row = ("p", "produce", "A", 0, 1, "1")
VALID = {
    "delivered once": make_history(
        PRODUCED, ("c", "consume", None, 2, 3, delivery("1", "A")), ("c", "ack", "1", 4, 5, None)
    ),
    "redelivered without an ack": make_history(
        PRODUCED,
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("c", "consume", None, 40_000, 40_001, delivery("1", "A")),
        ("c", "ack", "1", 40_002, 40_003, None),
    ),
    "redelivered after a nack": make_history(
        PRODUCED,
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("c", "nack", "1", 4, 5, None),
        ("d", "consume", None, 6, 7, delivery("1", "A")),
        ("d", "ack", "1", 8, 9, None),
    ),
    "unknown produce took effect": make_history(
        ("p", "produce", "A", 0, None, None),
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("c", "ack", "1", 4, 5, None),
    ),
    "unknown produce had no effect": make_history(("p", "produce", "A", 0, None, None)),
    "delivery in flight when the ack completed": make_history(
        PRODUCED,
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("d", "consume", None, 4, 99_000, delivery("1", "A")),
        ("c", "ack", "1", 5, 6, None),
    ),
    "batch produce": make_history(
        ("p", "produce", ["A", "B"], 0, 1, ["1", "2"]),
        ("c", "consume", None, 2, 3, delivery("1", "A") + delivery("2", "B")),
        ("c", "ack", ["1", "2"], 4, 5, None),
    ),
    "unknown ack took effect": make_history(
        PRODUCED, ("c", "consume", None, 2, 3, delivery("1", "A")), ("c", "ack", "1", 4, None, None)
    ),
}
INVALID = {
    "lost": make_history(PRODUCED),
    "lost after an unacknowledged delivery": make_history(
        PRODUCED, ("c", "consume", None, 2, 3, delivery("1", "A"))
    ),
    "one message of a batch is lost": make_history(
        ("p", "produce", ["A", "B"], 0, 1, ["1", "2"]),
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("c", "ack", "1", 4, 5, None),
    ),
    "delivered but never produced": make_history(("c", "consume", None, 2, 3, delivery("1", "A"))),
    "delivered although the produce failed": make_history(
        ("p", "produce", "A", 0, -1, None), ("c", "consume", None, 2, 3, delivery("1", "A"))
    ),
    "delivered before it was produced": make_history(
        ("c", "consume", None, 2, 3, delivery("1", "A")), ("p", "produce", "A", 5, 6, "1")
    ),
    "delivered after its ack": make_history(
        PRODUCED,
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("c", "ack", "1", 4, 5, None),
        ("d", "consume", None, 90_000, 90_001, delivery("1", "A")),
    ),
    "stored twice": make_history(
        PRODUCED,
        ("c", "consume", None, 2, 3, delivery("1", "A")),
        ("c", "consume", None, 4, 5, delivery("2", "A")),
        ("c", "ack", ["1", "2"], 6, 7, None),
    ),
    "one ID for two messages": make_history(
        PRODUCED,
        ("p", "produce", "B", 0, 1, "2"),
        ("c", "consume", None, 2, 3, delivery("1", "B")),
        ("c", "ack", ["1", "2"], 6, 7, None),
    ),
    "body was changed": make_history(
        PRODUCED, ("c", "consume", None, 2, 3, delivery("1", "A, but changed"))
    ),
}


@pytest.mark.parametrize("name", VALID)
def test_valid_history_is_accepted(name: str) -> None:
    total_queue.check(VALID[name], exclusive=True).require()


@pytest.mark.parametrize("name", INVALID)
def test_invalid_history_is_rejected(name: str) -> None:
    assert total_queue.check(INVALID[name]).valid is False


def test_overlapping_leases_fail_only_in_exclusive_mode() -> None:
    operations = make_history(
        PRODUCED,
        ("c", "consume", {"visibility_ms": 1000}, 2, 3, delivery("1", "A")),
        ("d", "consume", {"visibility_ms": 1000}, 500, 600, delivery("1", "A")),
        ("d", "ack", "1", 700, 701, None),
    )
    verdict = total_queue.check(operations).require()
    assert verdict.counts["duplicates"] == 1
    assert "two consumers" in total_queue.check(operations, exclusive=True).reason


def delivery_with_receipt(message_id: str, body: Any, receipt: str) -> list[dict[str, Any]]:
    """Return the result of a consume that delivered one message with a receipt.

    A receipt has the form "EPOCH.ATTEMPT". The epoch increases when another node takes over the
    queue, and the attempt number counts the deliveries.
    """
    return [{"id": message_id, "body": body, "receipt": receipt}]


ONE_SECOND_LEASE = {"visibility_ms": 1000}
ACKED: Row = ("d", "ack", "1", 70_000, 70_001, None)
EXPLAINED = {
    total_queue.LEASE: make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("d", "consume", ONE_SECOND_LEASE, 900, 1_100, delivery_with_receipt("1", "A", "64.2")),
        ACKED,
    ),
    total_queue.NACK: make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("c", "nack", "1", 4, None, None),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery_with_receipt("1", "A", "64.2")),
        ACKED,
    ),
    total_queue.OWNER: make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery_with_receipt("1", "A", "1025.1")),
        ACKED,
    ),
    total_queue.TWICE: make_history(
        ("p", "produce", "A", 0, None, None),
        ("p", "produce", "A", 2, 3, "1"),
        (
            "c",
            "consume",
            ONE_SECOND_LEASE,
            4,
            5,
            delivery_with_receipt("1", "A", "64.1") + delivery_with_receipt("2", "A", "64.1"),
        ),
        ("d", "ack", ["1", "2"], 70_000, 70_001, None),
    ),
}
EXPLAINED[total_queue.TWICE][1].info = {"retry": True}
UNEXPLAINED = {
    "during the lease, with the same owner": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery_with_receipt("1", "A", "64.2")),
        ACKED,
    ),
    "during the lease, after an unknown ack": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("c", "ack", "1", 4, None, None),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery_with_receipt("1", "A", "64.2")),
    ),
    "after a failed nack": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("c", "nack", "1", 4, -1, None),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery_with_receipt("1", "A", "64.2")),
        ACKED,
    ),
    "nack precedes the first delivery": make_history(
        PRODUCED,
        ("c", "nack", "1", 2, 3, None),
        ("c", "consume", ONE_SECOND_LEASE, 4, 5, delivery_with_receipt("1", "A", "64.1")),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery_with_receipt("1", "A", "64.2")),
        ACKED,
    ),
    "only the third delivery is early": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("d", "consume", ONE_SECOND_LEASE, 1_100, 1_101, delivery_with_receipt("1", "A", "64.2")),
        ("c", "consume", ONE_SECOND_LEASE, 1_200, 1_201, delivery_with_receipt("1", "A", "64.3")),
        ACKED,
    ),
    "without receipts": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery("1", "A")),
        ("d", "consume", ONE_SECOND_LEASE, 6, 7, delivery("1", "A")),
        ACKED,
    ),
}
CONTRADICTIONS = {
    "same receipt twice": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.1")),
        ("d", "consume", ONE_SECOND_LEASE, 5_000, 5_001, delivery_with_receipt("1", "A", "64.1")),
        ACKED,
    ),
    "decreasing attempt number": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "64.2")),
        ("d", "consume", ONE_SECOND_LEASE, 5_000, 5_001, delivery_with_receipt("1", "A", "64.1")),
        ACKED,
    ),
    "delivery by a former owner": make_history(
        PRODUCED,
        ("c", "consume", ONE_SECOND_LEASE, 2, 3, delivery_with_receipt("1", "A", "1025.1")),
        ("d", "consume", ONE_SECOND_LEASE, 5_000, 5_001, delivery_with_receipt("1", "A", "64.1")),
        ACKED,
    ),
}


@pytest.mark.parametrize("cause", EXPLAINED)
def test_duplicate_is_counted_by_cause(cause: str) -> None:
    verdict = total_queue.check(EXPLAINED[cause], causes=total_queue.CAUSES).require()
    assert verdict.counts[cause] == 1
    other_causes = total_queue.CAUSES - {cause}
    assert cause in total_queue.check(EXPLAINED[cause], causes=other_causes).reason


@pytest.mark.parametrize("name", UNEXPLAINED)
def test_unexplained_duplicate_is_rejected(name: str) -> None:
    verdict = total_queue.check(UNEXPLAINED[name], causes=total_queue.CAUSES)
    assert not verdict.valid
    assert "unexplained" in verdict.reason
    total_queue.check(UNEXPLAINED[name]).require()  # Without `causes`, it is only counted.


@pytest.mark.parametrize("name", CONTRADICTIONS)
def test_contradictory_receipts_are_rejected(name: str) -> None:
    assert total_queue.check(CONTRADICTIONS[name]).valid is False


def test_retry_with_dedupe_id_must_store_one_message() -> None:
    operations = make_history(
        ("p", "produce", "A", 0, None, None),
        ("p", "produce", "A", 2, 3, "1"),
        ("c", "consume", None, 4, 5, delivery("1", "A") + delivery("2", "A")),
        ("c", "ack", ["1", "2"], 6, 7, None),
    )
    operations[0].info, operations[1].info = {"dedupe": True}, {"dedupe": True, "retry": True}
    assert "several IDs" in total_queue.check(operations).reason
    operations[0].info = None
    assert total_queue.check(operations).require().counts[total_queue.TWICE] == 1


def test_ack_applies_only_to_its_own_copy() -> None:
    first_copy, second_copy = (
        delivery_with_receipt("1", "A", "64.1"),
        delivery_with_receipt("2", "A", "64.1"),
    )
    rows: list[Row] = [
        ("p", "produce", "A", 0, None, None),
        ("p", "produce", "A", 2, 3, "1"),
        ("c", "consume", None, 4, 5, first_copy),
        ("c", "ack", "1", 6, 7, None),
        ("c", "consume", None, 8, 9, second_copy),
        ("c", "ack", "2", 10, 11, None),
    ]
    operations = make_history(*rows)
    operations[1].info = {"retry": True}
    total_queue.check(operations, causes=total_queue.CAUSES).require()
    redelivered = make_history(
        *rows, ("c", "consume", None, 12, 13, delivery_with_receipt("2", "A", "1025.1"))
    )
    redelivered[1].info = {"retry": True}
    assert "after its ack" in total_queue.check(redelivered).reason


def test_leftover_message_is_valid_unless_acked() -> None:
    total_queue.check(make_history(PRODUCED), leftovers={"1"}).require()
    total_queue.check(make_history(PRODUCED), leftovers=None).require()
    assert total_queue.check(VALID["delivered once"], leftovers={"1"}).valid is False


def test_fifo_order_is_checked_per_producer() -> None:
    def check_order(*bodies: str) -> Verdict:
        rows: list[Row] = [
            ("p", "produce", "A", 0, 1, "1"),
            ("p", "produce", ["B", "C"], 2, 3, ["2", "3"]),
            ("o", "produce", "X", 0, 1, "4"),
        ]
        rows += [
            ("c", "consume", None, 10 + index, 11 + index, delivery(body, body))
            for index, body in enumerate(bodies)
        ]
        return total_queue.fifo(make_history(*rows))

    check_order("A", "X", "B", "C").require()
    check_order("X", "A", "B", "A", "C").require()
    assert check_order("A", "C", "B").valid is False
    assert check_order("B", "A", "C").valid is False


def test_set_checker_rejects_lost_and_unexpected_elements() -> None:
    adds = make_history(("a", "add", 1, 0, 1, None), ("a", "add", 2, 2, None, None))
    sets.check(adds, [1]).require()
    assert sets.check(adds, [1, 2]).counts["recovered"] == 1
    assert sets.check(adds, [2]).valid is False
    assert sets.check(adds, [1, 3]).valid is False
