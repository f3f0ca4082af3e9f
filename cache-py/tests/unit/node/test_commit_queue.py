"""Tests of the queue of steps that wait for the write log.

A *step* holds the messages and responses that one input produced. It is queued with a log position,
and released when the log has committed that position. Responses are (token, response) pairs. A
failure is *definite* if the call is known to have had no effect.
"""

from mesi_cache.core.messages import (
    Grant,
    HandoverComplete,
    Hello,
    Message,
    OwnerWriteAck,
    RenewAck,
    Replicate,
)
from mesi_cache.core.records import LogEntry, Outcome, Record
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable, WriteResult
from mesi_cache.node.commit_queue import (
    COMMIT_TIMEOUT_MS,
    MAX_QUEUED_STEPS,
    CommitQueue,
    fail_responses,
    take_early_messages,
    take_failures,
)


def make_step(now_ms: float, *responses: Response, logs: bool = False) -> Step:
    step = Step(now_ms, 0.0)
    step.responses = list(enumerate(responses))
    step.send = [("peer", Hello())]
    if logs:
        step.log = [LogEntry("k", Record(b"1", 1))]
    return step


def test_steps_are_released_in_order() -> None:
    commit_queue = CommitQueue()
    steps = [make_step(0.0, logs=True), make_step(1.0), make_step(2.0, logs=True)]
    for position, queued_step in zip((1, 1, 2), steps, strict=True):
        assert commit_queue.add(position, queued_step)
    assert commit_queue.last_position == 2
    assert list(commit_queue.pop_committed(0)) == []
    assert list(commit_queue.pop_committed(1)) == steps[:2]
    assert list(commit_queue.pop_committed(5)) == steps[2:]
    assert commit_queue.last_position == 0


def test_overdue_responses_become_failures() -> None:
    commit_queue = CommitQueue()
    overdue_step = make_step(
        0.0, Found(b"1", 1, "S", False), WriteResult(Outcome("done", 1)), Missing()
    )
    commit_queue.add(1, overdue_step)
    commit_queue.add(1, make_step(500.0, Missing()))
    assert commit_queue.take_overdue(COMMIT_TIMEOUT_MS - 1) == []
    overdue = commit_queue.take_overdue(COMMIT_TIMEOUT_MS + 1)
    assert [(token, response.definite) for token, response in overdue] == [
        (0, True),
        (1, False),
        (2, True),
    ]
    assert commit_queue.take_overdue(COMMIT_TIMEOUT_MS + 2) == []  # Each response fails only once.
    assert overdue_step.send  # The messages stay queued.
    assert overdue_step.responses == []


def test_failures_do_not_wait_for_log() -> None:
    failing_step = make_step(0.0, Unavailable(True, "late"), Missing())
    assert take_failures(failing_step) == [(0, Unavailable(True, "late"))]
    assert failing_step.responses == [(1, Missing())]


def test_full_queue_accepts_only_steps_with_log_entries() -> None:
    commit_queue = CommitQueue()
    for _ in range(MAX_QUEUED_STEPS):
        commit_queue.add(1, make_step(0.0))
    rejected = make_step(0.0, WriteResult(Outcome("mismatch", 3)))
    assert not commit_queue.add(1, rejected)
    assert fail_responses(rejected)[0][1].definite is False
    assert commit_queue.add(1, make_step(0.0, logs=True))


def test_only_effects_revealing_uncommitted_writes_wait() -> None:
    def grant(key: str) -> Grant:
        return Grant(key, 1, 1, "S", b"1", 1, 100)

    commit_queue = CommitQueue()
    commit_queue.add(1, make_step(0.0, logs=True))
    independent_messages: list[Message] = [grant("other"), RenewAck(1, 100, (), True)]
    dependent_messages: list[Message] = [
        grant("k"),
        grant("new"),
        OwnerWriteAck("k", 1, 1, Outcome("done", 1)),
        HandoverComplete(1),
    ]
    later = make_step(1.0, Missing())
    later.log = [LogEntry("new", Record(b"1", 1))]
    later.send = [("peer", message) for message in (*dependent_messages, *independent_messages)]
    independent = commit_queue.split_independent(later)
    assert ([message for _, message in independent.send], independent.responses) == (
        independent_messages,
        [(0, Missing())],
    )
    assert ([message for _, message in later.send], later.responses) == (dependent_messages, [])
    list(commit_queue.pop_committed(1))
    assert commit_queue.split_independent(later).send == [
        ("peer", dependent_messages[0]),
        ("peer", dependent_messages[2]),
    ]


def test_backup_gets_no_response_to_deliver_before_the_home_has_committed() -> None:
    entries = [LogEntry("k", None)]
    plain = Replicate(1, 2, 0, 1, entries, [])
    with_response = Replicate(
        1, 2, 1, 2, entries, [("c", OwnerWriteAck("k", 1, 1, Outcome("done", 1)))]
    )
    step = Step(0.0, 0.0)
    step.log, step.send = entries, [("b", plain), ("b", with_response)]
    assert take_early_messages(step) == [("b", plain)]
    assert not CommitQueue().split_independent(step).send
    assert step.send == [("b", with_response)]
