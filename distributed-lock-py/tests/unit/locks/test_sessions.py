"""Tests of numbered requests and of the reply cache's limits (guarantee 5)."""

import pytest

from lock_manager.core.locks import dedup
from lock_manager.core.locks.commands import EnableSessions, Withdraw
from lock_manager.core.locks.replies import (
    LeaseLost,
    Queued,
    Released,
    RequestReused,
    Superseded,
    TooManyRequests,
    WithdrawDone,
    Withdrawn,
)
from lock_support import snapshot_codec
from lock_support.machine_driver import MachineDriver


def key(number: int, session: int = 0) -> str:
    return f"session:{session:024x}:{number}"


def reload(locks: MachineDriver) -> None:
    locks.machine = snapshot_codec.restore(snapshot_codec.encode(locks.machine))


@pytest.fixture
def locks() -> MachineDriver:
    driver = MachineDriver()
    driver.apply(EnableSessions())
    return driver


def test_latest_request_is_replayed_and_earlier_ones_are_rejected(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", request_id=key(1))
    locks.release("ann", "a", request_id=key(2))
    grant = locks.acquire("ann", "a", request_id=key(3))
    reload(locks)
    assert locks.acquire("ann", "a", request_id=key(1)) == Superseded()
    assert locks.release("ann", "a", request_id=key(2)) == Superseded()
    assert locks.apply(Withdraw("ann", key(1))) == [Superseded()]
    assert locks.acquire("bob", "a", request_id=key(3)) == RequestReused(key(3))
    assert locks.acquire("ann", "a", request_id=key(3)) == grant
    assert len(locks.machine.reply_cache) == 1


def test_requests_from_before_the_switch_keep_their_replies() -> None:
    locks = MachineDriver()
    locks.acquire_token("ann", "a", request_id=key(2))
    ticket = locks.acquire_ticket("bob", "a", request_id=key(1))  # As on a node of 0.4.0.
    locks.apply(EnableSessions())
    reload(locks)
    assert locks.acquire("bob", "a", request_id=key(1)) == Queued(ticket)
    locks.release("ann", "a")
    assert locks.acquire("ann", "a", request_id=key(2)) == LeaseLost(("a",))


def test_session_lasts_for_its_wait_and_ten_more_minutes(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    ticket = locks.acquire_ticket("bob", "a", wait_ms=86_400_000, request_id=key(2))
    reload(locks)
    locks.advance_ms(3_600_000)
    assert locks.acquire("bob", "a", wait_ms=86_400_000, request_id=key(2)) == Queued(ticket)
    locks.advance_ms(500_000)
    locks.release("ann", "a")
    locks.advance_ms(599_999)
    assert locks.release("bob", "a", request_id=key(1)) == Superseded()
    locks.advance_ms(1)
    assert len(locks.machine.reply_cache) == 0


def test_canceled_wait_can_be_retried_until_a_higher_number_ends_it(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a:s")
    locks.cancel(locks.acquire_ticket("bob", "a", request_id=key(2)))
    assert locks.acquire("bob", "b", request_id=key(1)) == Superseded()
    ticket = locks.acquire_ticket("bob", "a", request_id=key(2))
    locks.acquire_ticket("cid", "a:s")
    locks.acquire_token("bob", "a:s", request_id=key(3))
    assert locks.resolved[ticket] == Superseded()
    assert locks.holders("a") == ["ann", "cid", "bob"]


def test_withdraw_undoes_an_acquire_at_any_stage(locks: MachineDriver) -> None:
    assert locks.apply(Withdraw("ann", key(1))) == [WithdrawDone(found=False)]
    assert locks.acquire("ann", "a", request_id=key(1)) == Withdrawn()
    locks.acquire_token("ann", "a", request_id=key(2))
    ticket = locks.acquire_ticket("bob", "a", request_id=key(1, session=1))
    locks.apply(Withdraw("bob", key(1, session=1)), Withdraw("ann", key(2)))
    assert locks.resolved[ticket] == Withdrawn()
    assert locks.acquire("ann", "a", request_id=key(2)) == LeaseLost(("a",))


def test_many_sessions_survive_a_snapshot_and_then_expire(locks: MachineDriver) -> None:
    locks.apply(*[Withdraw("ann", key(1, session)) for session in range(1_201)])
    reload(locks)
    assert len(locks.machine.reply_cache) == 1_201
    locks.advance_ms(600_000)
    assert len(locks.machine.reply_cache) == 0


@pytest.mark.parametrize("new_id", ["mine", key(1, session=1)])
def test_full_cache_still_releases_locks(
    locks: MachineDriver, monkeypatch: pytest.MonkeyPatch, new_id: str
) -> None:
    monkeypatch.setattr(dedup, "MAX_CACHED_REPLIES", 1)
    monkeypatch.setattr(dedup, "MAX_SESSIONS", 1)
    locks.acquire_token("ann", "a", request_id="first")
    locks.acquire_token("bob", "b", request_id=key(1))
    assert locks.acquire("ann", "c", request_id=new_id) == TooManyRequests()
    assert locks.release("ann", "c", request_id=new_id) == TooManyRequests()
    for _ in range(2):
        assert locks.release("ann", "a", request_id=new_id) == Released("a", "ann")
    locks.acquire_token("bob", "a", request_id=key(2))
