"""Tests of operations on records, outcome tracking and key placement.

The tables use `Record(value, version, expires_ms)`, where a value of None means a deleted key, and
`Outcome(status, version, value)`.
"""

import pytest

from mesi_cache.core.directory.applied import AppliedOperations
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import (
    ABSENT,
    KEEP_TTL,
    Cas,
    Delete,
    Incr,
    Operation,
    Outcome,
    Record,
    Write,
    evaluate,
    is_expired,
)

WALL_MS = 1_000.0


@pytest.mark.parametrize(
    ("operation", "before", "outcome", "after"),
    [
        (Write(b"1"), ABSENT, Outcome("done", 1), Record(b"1", 1)),
        (Write(b"1"), Record(b"0", 7, 9_000), Outcome("done", 8), Record(b"1", 8)),
        (Write(b"1", 50), Record(None, 3), Outcome("done", 4), Record(b"1", 4, 1_050)),
        (Cas(0, b"1"), ABSENT, Outcome("done", 1), Record(b"1", 1)),
        (Cas(0, b"1"), Record(None, 3), Outcome("done", 4), Record(b"1", 4)),
        (Cas(3, b"1"), Record(None, 3), Outcome("mismatch", 0), None),
        (Cas(3, b"1"), Record(b"0", 3), Outcome("done", 4), Record(b"1", 4)),
        (Cas(2, b"1"), Record(b"0", 3), Outcome("mismatch", 3), None),
        (Cas(3, b"1", 50), Record(b"0", 3, 9_000), Outcome("done", 4), Record(b"1", 4, 1_050)),
        (
            Cas(3, b"1", KEEP_TTL),
            Record(b"0", 3, 9_000),
            Outcome("done", 4),
            Record(b"1", 4, 9_000),
        ),
        (Cas(0, b"1", KEEP_TTL), Record(None, 3, 900), Outcome("done", 4), Record(b"1", 4)),
        (Delete(), Record(b"0", 3), Outcome("done", 0), Record(None, 4)),
        (Delete(), Record(None, 4), Outcome("absent", 0), None),
        (Incr(5), ABSENT, Outcome("done", 1, b"5"), Record(b"5", 1)),
        (Incr(-5), Record(b"2", 1, 9_000), Outcome("done", 2, b"-3"), Record(b"-3", 2, 9_000)),
        (Incr(5, 50), Record(None, 3, 900), Outcome("done", 4, b"5"), Record(b"5", 4, 1_050)),
        (Incr(5, 50), Record(b"1", 1, 9_000), Outcome("done", 2, b"6"), Record(b"6", 2, 9_000)),
        (Incr(5), Record(None, 3, 900), Outcome("done", 4, b"5"), Record(b"5", 4)),
        (Incr(1), Record(b'"a"', 1), Outcome("not_integer", 1), None),
        (Incr(1), Record(b"1.5", 1), Outcome("not_integer", 1), None),
        (Incr(1), Record(b"%d" % (2**63 - 1), 1), Outcome("not_integer", 1), None),
    ],
)
def test_evaluate(
    operation: Operation, before: Record, outcome: Outcome, after: Record | None
) -> None:
    """`after` is the new record, or None if the operation has no effect."""
    assert evaluate(operation, before, WALL_MS) == (outcome, after)


def test_is_expired() -> None:
    assert is_expired(Record(b"1", 1, 1_000), 1_000.0)
    assert not is_expired(Record(b"1", 1, 1_001), 1_000.0)
    assert not is_expired(Record(b"1", 1), 1e15)
    assert not is_expired(Record(None, 2, 5), 1_000.0)


def test_outcomes_are_kept_until_floor_passes_them() -> None:
    """A node's floor is the lowest operation ID for which it is still waiting."""
    applied = AppliedOperations()
    for number in range(1, 1001):
        applied.raise_floor("a", number - 5)
        applied.add("a", number, Outcome("done", number))
    assert applied.outcome("a", 1000) == Outcome("done", 1000)
    assert applied.is_below_floor("a", 994)
    assert not applied.is_below_floor("a", 995)
    rows = list(applied.rows())
    assert len(rows) == 1 + 6  # The floor, and the outcomes of operations 995 to 1000.
    restored = AppliedOperations()
    for row in rows:
        restored.restore(*row)
    assert restored.outcome("a", 996) == Outcome("done", 996)
    assert restored.is_below_floor("a", 994)


def test_placement_is_balanced_and_moves_keys_only_to_new_member() -> None:
    keys = [f"key{number}" for number in range(3_000)]
    three, four = Placement(["x", "y", "z"]), Placement(["z", "w", "y", "x"])
    counts = [sum(three.home(key) == member for key in keys) for member in three.members]
    assert all(800 < count < 1_200 for count in counts)
    new_homes = {four.home(key) for key in keys if three.home(key) != four.home(key)}
    assert new_homes == {"w"}
