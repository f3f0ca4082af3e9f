"""Tests of `Proposals`: completing requests, and following up on disconnected clients.

The inbox holds requests that have not been proposed yet. A request is abandoned when its client
disconnects. A ticket identifies a request that waits in a lock's queue.
"""

import asyncio

import pytest

from lock_manager.core.locks.commands import (
    Acquire,
    Batch,
    Cancel,
    LockRequest,
    Release,
    Undelivered,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.node.pending import MAX_BATCH_COMMANDS, PendingRequest, Proposals, ProposedBatch
from lock_manager.node.results import NotLeaderError
from lock_manager.vendor.nodekit.http.errors import ApiError

LOCK = (LockRequest("a"),)


class Harness:
    """`Proposals` connected directly to a lock state machine, without Raft."""

    def __init__(self) -> None:
        self.proposals = Proposals()
        self.machine = LockMachine()
        self.index = 0
        self.futures: dict[PendingRequest, asyncio.Future] = {}

    def acquire(self, client: str, request_id: str = "") -> PendingRequest:
        future = asyncio.get_running_loop().create_future()
        command = Acquire(client, LOCK, 10_000, 0, request_id)
        pending = self.proposals.submit(command, future)
        self.futures[pending] = future
        return pending

    def has_pending_requests(self) -> bool:
        proposals = self.proposals
        return bool(proposals.unproposed_count or proposals.batches_in_flight or proposals._queued)

    def propose(self) -> None:
        requests = self.proposals.take_batch()
        self.index += 1
        batch = Batch(0, [pending.command for pending in requests])
        self.proposals.add_proposed(self.index, ProposedBatch(1, batch, requests, 0.0))

    def commit(self, term: int = 1) -> list[object]:
        """Apply the last proposed batch, and submit and return its follow-up commands."""
        proposed = self.proposals.take_proposed(self.index, term)
        if proposed is None:
            return []
        outcomes = self.machine.apply(self.index, proposed.batch)
        follow_up = self.proposals.complete(proposed.requests, outcomes)
        follow_up += self.proposals.resolve(outcomes.resolutions)
        for command in follow_up:
            self.proposals.submit(command, None)
        return list(follow_up)

    def propose_and_commit(self) -> list[object]:
        self.propose()
        return self.commit()

    def release(self, client: str) -> list[object]:
        self.proposals.submit(Release(client, "a"), None)
        return self.propose_and_commit()

    def reply_type(self, pending: PendingRequest) -> object:
        """Return the class name of a request's reply, or `None` if it has no reply yet."""
        future = self.futures[pending]
        return type(future.result()).__name__ if future.done() else None


async def test_waiting_requests_share_one_batch() -> None:
    harness = Harness()
    requests = [harness.acquire("ann"), harness.acquire("ann"), harness.acquire("bob")]
    assert harness.propose_and_commit() == []
    assert [harness.reply_type(pending) for pending in requests] == ["Acquired", "Acquired", None]
    harness.release("ann")
    assert harness.reply_type(requests[2]) == "Acquired"


async def test_request_abandoned_in_inbox_is_never_proposed() -> None:
    harness = Harness()
    abandoned = harness.acquire("ann")
    assert harness.proposals.abandon(abandoned) == []
    assert harness.proposals.take_batch() == []


async def test_request_abandoned_in_queue_is_canceled() -> None:
    harness = Harness()
    harness.acquire("ann")
    waiting = harness.acquire("bob")
    harness.propose_and_commit()
    follow_up = harness.proposals.abandon(waiting)
    assert follow_up == [Cancel(waiting.ticket)]
    harness.proposals.submit(follow_up[0], None)
    harness.propose_and_commit()
    assert not harness.machine.table.waiters
    assert not harness.has_pending_requests()


async def test_request_abandoned_in_flight_is_canceled_once_queued() -> None:
    harness = Harness()
    harness.acquire("ann")
    harness.propose_and_commit()
    waiting = harness.acquire("bob")
    harness.propose()
    assert harness.proposals.abandon(waiting) == []
    assert harness.commit() == [Cancel(waiting.ticket)]
    harness.propose_and_commit()
    assert not harness.machine.table.waiters


@pytest.mark.parametrize("when", ["before the reply", "after the reply"])
async def test_undelivered_grant_is_reported_once(when: str) -> None:
    harness = Harness()
    abandoned = harness.acquire("ann")
    harness.propose()
    if when == "before the reply":
        assert harness.proposals.abandon(abandoned) == []
        follow_up = harness.commit()
    else:
        harness.commit()
        follow_up = list(harness.proposals.abandon(abandoned))
        for command in follow_up:
            harness.proposals.submit(command, None)
    assert follow_up == [Undelivered("ann", {"a": 1})]
    assert harness.proposals.abandon(abandoned) == []
    harness.propose_and_commit()
    assert harness.machine.table.locks["a"].hold_of("ann").deliveries == 0


async def test_grant_that_overtakes_the_cancel_of_its_waiter_is_reported() -> None:
    harness = Harness()
    harness.acquire("ann")
    waiting = harness.acquire("bob")
    harness.propose_and_commit()
    harness.proposals.submit(Release("ann", "a"), None)
    for command in harness.proposals.abandon(waiting):
        harness.proposals.submit(command, None)
    assert harness.propose_and_commit() == [Undelivered("bob", {"a": 2})]


async def test_grant_that_overtakes_a_cancel_is_sent_to_a_retry() -> None:
    harness = Harness()
    harness.acquire("ann")
    first = harness.acquire("bob", "r1")
    harness.propose_and_commit()
    retry = harness.acquire("bob", "r1")
    harness.proposals.submit(Release("ann", "a"), None)
    for command in harness.proposals.abandon(first):
        harness.proposals.submit(command, None)
    assert harness.propose_and_commit() == []
    assert harness.reply_type(retry) == "Acquired"


async def test_grant_is_delivered_if_one_of_two_connections_remains() -> None:
    harness = Harness()
    harness.acquire("ann")
    first, second = harness.acquire("bob", "r1"), harness.acquire("bob", "r1")
    harness.propose_and_commit()
    assert first.ticket == second.ticket
    assert harness.proposals.abandon(first) == []  # The retry still uses the ticket.
    assert harness.release("ann") == []
    assert (harness.reply_type(first), harness.reply_type(second)) == (None, "Acquired")


async def test_retry_that_races_with_cancel_is_proposed_again() -> None:
    harness = Harness()
    harness.acquire("ann")
    first = harness.acquire("bob", "r1")
    harness.propose_and_commit()
    retry = harness.acquire("bob", "r1")  # Still in the inbox when `first` is abandoned.
    for command in harness.proposals.abandon(first):
        harness.proposals.submit(command, None)
    harness.propose_and_commit()
    assert harness.proposals.unproposed_count
    harness.propose_and_commit()
    harness.release("ann")
    assert harness.reply_type(retry) == "Acquired"


async def test_error_is_definite_only_if_batch_was_overwritten() -> None:
    """An error is definite if the request is known to have had no effect."""
    harness = Harness()
    overwritten = harness.acquire("ann")
    harness.propose()
    harness.commit(term=2)
    in_flight = harness.acquire("bob")
    harness.propose()
    in_inbox = harness.acquire("cyd")
    harness.proposals.on_leadership_lost()
    harness.proposals.reject_unproposed(NotLeaderError("node2", "http://127.0.0.1:1"))
    for pending, definite in ((overwritten, True), (in_flight, False)):
        error = pending.listener.exception()
        assert isinstance(error, ApiError)
        assert (error.status, error.details) == (503, {"definite": definite})
    assert isinstance(in_inbox.listener.exception(), NotLeaderError)
    assert not harness.has_pending_requests()


async def test_batch_and_inbox_sizes_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lock_manager.node.pending.MAX_INBOX_REQUESTS", MAX_BATCH_COMMANDS + 1)
    harness = Harness()
    requests = [harness.acquire(f"c{i}") for i in range(MAX_BATCH_COMMANDS + 1)]
    with pytest.raises(ApiError) as raised:
        harness.acquire("one too many")
    assert raised.value.status == 503
    harness.proposals.submit(Cancel(1), None)  # The node's own commands bypass the limit.
    assert harness.proposals.take_batch() == requests[:-1]
    assert len(harness.proposals.take_batch()) == 2
