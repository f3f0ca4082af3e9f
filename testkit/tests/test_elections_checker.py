"""Tests of the checker for minimum hold times and watches."""

from typing import Any

import pytest

from testkit.checkers import elections
from testkit.history import Operation


def operation(client: str, kind: str, start_ms: int, result: Any = None, **argument: Any):
    """Return a successful operation on the lock `a` that takes one millisecond."""
    return Operation(
        number=start_ms,
        process=client,
        kind=kind,
        key="a",
        argument=argument,
        invoked_us=start_ms * 1000,
        completed_us=(start_ms + 1) * 1000,
        status="ok",
        result=result,
    )


ANN_HOLDS_UNTIL_20 = [
    operation("ann", "acquire", 10, 1, value="x", min_hold_ms=100),
    operation("ann", "release", 20),
]


@pytest.mark.parametrize(
    ("later_operation", "is_valid"),
    [
        (operation("bob", "acquire", 110, 2), True),
        (operation("bob", "acquire", 50, 2), False),
        (operation("ann", "acquire", 50, 2), False),
        (operation("eve", "watch", 15, [("ann", 1, "x")]), True),
        (operation("eve", "watch", 30, []), True),
        (operation("eve", "watch", 15, []), False),
        (operation("eve", "watch", 15, [("ann", 1, "y")]), False),
        (operation("eve", "watch", 30, [("ann", 1, "x")]), False),
    ],
)
def test_verdict(later_operation: Operation, is_valid: bool) -> None:
    assert elections.check([*ANN_HOLDS_UNTIL_20, later_operation]).valid is is_valid
