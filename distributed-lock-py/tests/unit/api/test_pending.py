"""Tests of `Proposals`: completing requests, and following up on disconnected clients."""

from __future__ import annotations

import asyncio

import pytest

from lock_manager.api.errors import ApiError, NotLeaderError
from lock_manager.api.pending import MAX_BATCH_COMMANDS, PendingRequest, Proposals, ProposedBatch
from lock_manager.core.locks.commands import (
    Acquire,
    Batch,
    Cancel,
    LockRequest,
    Release,
    Undelivered,
)
from lock_manager.core.locks.machine import LockMachine

LOCK = (LockRequest("a"),)


class Bench:
    """`Proposals` connected directly to a lock state machine, without Raft."""

    def __init__(self) -> None:
        self.proposals = Proposals()
        self.machine = LockMachine()
        self.index = 0

    def ask(self, client: str, request_id: str = "") -> PendingRequest:
        future = asyncio.get_running_loop().create_future()
        command = Acquire(client, LOCK, 10_000, 0, request_id)
        return self.proposals.submit(command, future)

    def propose(self) -> None:
        pendings = self.proposals.take_batch()
        self.index += 1
        batch = Batch(0, [pending.command for pending in pendings])
        self.proposals.add_proposed(self.index, ProposedBatch(1, batch, pendings, 0.0))

    def commit(self, term: int = 1) -> list[object]:
        """Apply the last proposed batch, and submit and return its follow-up commands."""
        own = self.proposals.take_proposed(self.index, term)
        if own is None:
            return []
        outcomes = self.machine.apply(self.index, own.batch)
        follow_up = self.proposals.complete(own.requests, outcomes)
        follow_up += self.proposals.resolve(outcomes.resolutions)
        for command in follow_up:
            self.proposals.submit(command, None)
        return list(follow_up)

    def round(self) -> list[object]:
        self.propose()
        return self.commit()

    def free(self, client: str) -> list[object]:
        self.proposals.submit(Release(client, "a"), None)
        return self.round()


def answer(pending: PendingRequest) -> object:
    assert pending.listener is not None
    return type(pending.listener.result()).__name__ if pending.listener.done() else None


async def test_everything_that_gathered_goes_into_one_batch_and_each_is_answered() -> None:
    bench = Bench()
    asked = [bench.ask("ann"), bench.ask("ann"), bench.ask("bob")]
    assert bench.round() == []
    assert [answer(pending) for pending in asked] == ["Acquired", "Acquired", None]
    bench.free("ann")
    assert answer(asked[2]) == "Acquired"


async def test_who_left_before_its_batch_never_reaches_the_log() -> None:
    bench = Bench()
    gone = bench.ask("ann")
    assert bench.proposals.abandon(gone) == []
    assert bench.proposals.take_batch() == []


async def test_who_left_while_waiting_is_cancelled() -> None:
    bench = Bench()
    bench.ask("ann")
    waiting = bench.ask("bob")
    bench.round()
    follow_up = bench.proposals.abandon(waiting)
    assert follow_up == [Cancel(waiting.ticket)]
    bench.proposals.submit(follow_up[0], None)
    bench.round()
    assert not bench.machine.table.waiters
    assert bench.proposals.pending_count == 0


async def test_who_left_while_its_batch_was_under_way_is_cancelled_when_it_queues() -> None:
    bench = Bench()
    bench.ask("ann")
    bench.round()
    waiting = bench.ask("bob")
    bench.propose()
    assert bench.proposals.abandon(waiting) == []
    assert bench.commit() == [Cancel(waiting.ticket)]
    bench.round()
    assert not bench.machine.table.waiters


@pytest.mark.parametrize("when", ["before the reply", "after the reply"])
async def test_a_grant_that_nobody_heard_of_is_reported_once(when: str) -> None:
    bench = Bench()
    gone = bench.ask("ann")
    bench.propose()
    if when == "before the reply":
        assert bench.proposals.abandon(gone) == []
        follow_up = bench.commit()
    else:
        bench.commit()
        follow_up = list(bench.proposals.abandon(gone))
        for command in follow_up:
            bench.proposals.submit(command, None)
    assert follow_up == [Undelivered("ann", {"a": 1})]
    assert bench.proposals.abandon(gone) == []
    bench.round()
    assert bench.machine.table.locks["a"].hold_of("ann").deliveries == 0


async def test_a_grant_is_told_if_one_of_two_connections_hears_of_it() -> None:
    bench = Bench()
    bench.ask("ann")
    first, second = bench.ask("bob", "r1"), bench.ask("bob", "r1")
    bench.round()
    assert first.ticket == second.ticket
    assert bench.proposals.abandon(first) == []  # The retry still uses the ticket.
    assert bench.free("ann") == []
    assert (answer(first), answer(second)) == (None, "Acquired")


async def test_a_retry_that_crosses_the_cancel_of_its_request_asks_anew() -> None:
    bench = Bench()
    bench.ask("ann")
    first = bench.ask("bob", "r1")
    bench.round()
    retry = bench.ask("bob", "r1")  # It is in the inbox when the first connection closes.
    for command in bench.proposals.abandon(first):
        bench.proposals.submit(command, None)
    bench.round()
    assert bench.proposals.has_unproposed
    bench.round()
    bench.free("ann")
    assert answer(retry) == "Acquired"


async def test_a_displaced_batch_is_definitely_lost_and_an_open_one_may_still_happen() -> None:
    bench = Bench()
    displaced = bench.ask("ann")
    bench.propose()
    bench.commit(term=2)
    under_way = bench.ask("bob")
    bench.propose()
    in_inbox = bench.ask("cyd")
    bench.proposals.on_leadership_lost()
    bench.proposals.reject_unproposed(NotLeaderError("node2", "http://127.0.0.1:1"))
    for pending, definite in ((displaced, True), (under_way, False)):
        error = pending.listener.exception()
        assert isinstance(error, ApiError)
        assert (error.status, error.details) == (503, {"definite": definite})
    assert isinstance(in_inbox.listener.exception(), NotLeaderError)
    assert bench.proposals.pending_count == 0


async def test_batches_and_the_inbox_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lock_manager.api.pending.MAX_INBOX", MAX_BATCH_COMMANDS + 1)
    bench = Bench()
    asked = [bench.ask(f"c{i}") for i in range(MAX_BATCH_COMMANDS + 1)]
    with pytest.raises(ApiError) as refused:
        bench.ask("one too many")
    assert refused.value.status == 503
    bench.proposals.submit(Cancel(1), None)  # The node's own commands bypass the limit.
    assert bench.proposals.take_batch() == asked[:-1]
    assert len(bench.proposals.take_batch()) == 2
