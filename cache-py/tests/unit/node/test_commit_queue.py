"""Tests of the queue of steps that wait for the write log.

A *step* holds the messages and responses that one input produced. It is queued with a log position,
and released when the log has committed that position. Responses are (token, response) pairs.
"""

import pytest

from mesi_cache.core.messages import (
    Grant,
    HandoverComplete,
    Message,
    OwnerWriteAck,
    Relay,
    RenewAck,
    Replicate,
)
from mesi_cache.core.records import LogEntry, Outcome, Record
from mesi_cache.core.replication_messages import Replicated
from mesi_cache.core.step import Missing, Step
from mesi_cache.node.commit_queue import MAX_QUEUED_STEPS, CommitQueue

ACK = OwnerWriteAck("k", 1, 1, Outcome("done", 1))


def grant(key: str) -> Grant:
    return Grant(key, 1, 1, "S", b"1", 1, 100)


def make_step(*messages: Message, logs: str = "") -> Step:
    """Return a step that sends `messages`, and that logs a write if `logs` names a key."""
    step = Step(0.0, 0.0)
    step.send = [("peer", message) for message in messages]
    step.log = [LogEntry(logs, Record(b"1", 1))] if logs else []
    return step


def test_steps_are_released_in_order() -> None:
    commit_queue = CommitQueue()
    steps = [make_step(logs="k"), make_step(ACK), make_step(logs="k")]
    for position, queued_step in zip((1, 1, 2), steps, strict=True):
        commit_queue.hold(position, queued_step)
    assert commit_queue.last_position == 2
    assert list(commit_queue.pop_committed(0)) == []
    assert list(commit_queue.pop_committed(1)) == steps[:2]
    assert list(commit_queue.pop_committed(5)) == steps[2:]
    assert commit_queue.last_position == 0


def test_full_queue_accepts_only_steps_with_log_entries() -> None:
    commit_queue = CommitQueue()
    for _ in range(MAX_QUEUED_STEPS):
        commit_queue.hold(1, make_step(logs="k"))
    assert not commit_queue.hold(1, make_step(ACK)).send
    commit_queue.hold(2, last := make_step(logs="k"))
    assert not any(step.send for step in commit_queue.pop_committed(1))
    assert list(commit_queue.pop_committed(2)) == [last]


@pytest.mark.parametrize(
    ("message", "must_wait"),
    [
        (grant("other"), False),
        (RenewAck(1, 100, (), True), False),
        (Replicate(1, 2, 0, 1, [], []), False),
        (Relay("a", 1, "c", grant("other")), False),
        (grant("k"), True),
        (grant("new"), True),
        (ACK, True),
        (Relay("a", 1, "c", ACK), True),
        (Replicate(1, 2, 0, 1, [], [("c", ACK)]), True),
        (Replicated(1, 2, 1), True),
        (HandoverComplete(1), True),
    ],
)
def test_only_effects_revealing_uncommitted_writes_wait(message: Message, must_wait: bool) -> None:
    commit_queue, step = CommitQueue(), make_step(message, logs="new")
    step.responses = [(0, Missing())]
    commit_queue.hold(1, make_step(logs="k"))
    independent = commit_queue.hold(2, step)
    sent = [("peer", message)]
    assert (step.send, independent.send) == ((sent, []) if must_wait else ([], sent))
    assert (step.responses, independent.responses) == ([], [(0, Missing())])


def test_key_is_hidden_until_its_latest_write_is_committed() -> None:
    commit_queue = CommitQueue()
    for position, key in enumerate(("k", "k", "other"), 1):
        commit_queue.hold(position, make_step(logs=key))
    for committed, is_revealed in ((1, False), (2, True)):
        list(commit_queue.pop_committed(committed))
        assert bool(commit_queue.hold(3, make_step(grant("k"))).send) == is_revealed
