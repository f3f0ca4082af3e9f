"""Tests for the log lines that describe the results of requests."""

from lock_manager.core.locks.replies import Deadlock
from lock_manager.node.explain import describe_reply


def test_deadlock_is_described_as_detected() -> None:
    text = describe_reply(None, Deadlock(("bob", "ann")))
    assert text == "deadlock detected: bob waits for ann waits for bob"
