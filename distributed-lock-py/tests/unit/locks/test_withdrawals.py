"""Tests that a withdrawal undoes only its own request (guarantee 5).

In lock arguments, `a` is exclusive, `a:s` is shared, and `a:1/3` is one of three permits.
"""

from itertools import permutations

import pytest

from lock_manager.core.locks import machine
from lock_manager.core.locks.commands import Batch, EnableGrantCounts
from lock_manager.core.locks.dedup import RETAIN_MS
from lock_manager.core.locks.replies import Acquired, Released, WithdrawDone, Withdrawn
from lock_manager.core.locks.state import weight_of
from lock_manager.core.locks.table import MAX_TOKENS_PER_HOLD
from lock_support import snapshot_codec
from lock_support.machine_driver import MachineDriver, parse_lock


@pytest.fixture
def locks() -> MachineDriver:
    driver = MachineDriver()
    driver.apply(EnableGrantCounts())
    return driver


def reload(locks: MachineDriver) -> None:
    locks.machine = snapshot_codec.restore(snapshot_codec.encode(locks.machine))


def assert_holds(locks: MachineDriver, lock: str, token: int) -> None:
    request = parse_lock(lock)
    hold = locks.machine.table.hold_of(request.lock_name, "ann")
    assert (hold.weight, hold.token) == (weight_of(request), token)


@pytest.mark.parametrize("request_id", ["second", f"session:{0:024x}:1"])
@pytest.mark.parametrize(
    ("first", "second", "result"),
    [
        ("a", "a", "a"),
        ("a:s", "a", "a:s"),
        ("a", "a:s", "a:s"),
        ("a:1/3", "a:3/3", "a:1/3"),
        ("a:3/3", "a:2/3", "a:2/3"),
    ],
)
def test_earlier_hold_stays(
    locks: MachineDriver, first: str, second: str, result: str, request_id: str
) -> None:
    token = locks.acquire_token("ann", first)
    locks.acquire_token("ann", second, "b", request_id=request_id)
    reload(locks)
    assert locks.withdraw("ann", request_id) == WithdrawDone(True, (Released("b", "ann"),))
    reload(locks)
    assert locks.withdraw("ann", request_id) == WithdrawDone(found=True)
    assert locks.acquire("ann", second, "b", request_id=request_id) == Withdrawn()
    assert_holds(locks, result, token)
    assert locks.release("ann", "a", token) == Released("a", "ann")


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_hold_ends_with_its_last_request(locks: MachineDriver, order: tuple[int, ...]) -> None:
    types = ("a:s", "a", "a")
    tokens = [locks.acquire_token("ann", types[i], request_id=str(i)) for i in range(3)]
    for count, index in enumerate(order):
        latest = max(order[count:])
        assert_holds(locks, types[latest], tokens[latest])
        locks.withdraw("ann", str(index))
    assert locks.holders("a") == []


def test_requests_that_waited_together_each_keep_the_hold(locks: MachineDriver) -> None:
    locks.acquire_token("bob", "a")
    for request_id in "12":
        locks.acquire_ticket("ann", "a", request_id=request_id)
    locks.release("bob", "a")
    for request_id in "12":
        assert locks.holders("a") == ["ann"]
        locks.withdraw("ann", request_id)
    assert locks.holders("a") == []


@pytest.mark.parametrize("is_granted", [False, True])
def test_withdrawn_upgrade_admits_shared_waiters(locks: MachineDriver, is_granted: bool) -> None:
    token = locks.acquire_token("ann", "a:s")
    locks.acquire_token("bob", "a:s")
    locks.acquire_ticket("ann", "a", request_id="upgrade")
    ticket = locks.acquire_ticket("cyd", "a:s")
    if is_granted:
        locks.release("bob", "a")
    locks.withdraw("ann", "upgrade")
    assert_holds(locks, "a:s", token)
    assert isinstance(locks.resolved[ticket], Acquired)


def test_withdrawal_never_takes_permits_back(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a:2/3")
    locks.acquire_token("ann", "a:3/3", request_id="more")
    locks.acquire_token("ann", "a:1/3", request_id="fewer")
    locks.acquire_token("bob", "a:2/3")
    locks.withdraw("ann", "more")
    locks.withdraw("ann", "fewer")
    assert_holds(locks, "a:1/3", token)


def test_forgotten_tokens_keep_the_hold(locks: MachineDriver) -> None:
    for permits in range(1, 41):
        locks.acquire_token("ann", f"a:{permits}/40", request_id=str(permits))
    assert len(locks.machine.table.hold_of("a", "ann").grants) == MAX_TOKENS_PER_HOLD
    for permits in range(2, 41):
        locks.withdraw("ann", str(permits))
    assert_holds(locks, "a:25/40", 25)


def test_replaced_reply_expires_after_the_withdrawal(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    locks.acquire_token("ann", "a", request_id="renewal")
    locks.advance_ms(1_000)
    locks.withdraw("ann", "renewal")
    reload(locks)
    locks.advance_ms(RETAIN_MS - 1)
    assert locks.acquire("ann", "a", request_id="renewal") == Withdrawn()
    locks.advance_ms(1)
    assert len(locks.machine.reply_cache) == 0


def test_restarted_node_expires_the_same_hold_first(
    locks: MachineDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "MAX_EXPIRATIONS_PER_BATCH", 1)
    locks.acquire_token("ann", "a:s")
    locks.acquire_token("bob", "b", ttl_ms=1_000)
    locks.acquire_token("ann", "a", ttl_ms=1_000, request_id="upgrade")
    locks.withdraw("ann", "upgrade")
    for state in (snapshot_codec.restore(snapshot_codec.encode(locks.machine)), locks.machine):
        (expired,) = state.apply(locks.index + 1, Batch(1_000)).expired
        assert expired.lock_name == "a"
