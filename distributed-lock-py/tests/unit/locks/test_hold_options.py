"""Tests of values, minimum hold times and the view of a lock that watches compare."""

import pytest

from lock_manager.core.locks import views
from lock_manager.core.locks.replies import (
    Acquired,
    AlreadyWaiting,
    LockBusy,
    NotHeld,
    Released,
    ReleasedMany,
    Renewed,
    RequestReused,
)
from lock_manager.core.locks.table import GRACE_MS
from lock_support import snapshot_codec
from lock_support.machine_driver import MachineDriver


def view(locks: MachineDriver, name: str = "a") -> views.HoldersView:
    return views.holders_view(locks.machine, name, locks.now_ms)


def test_repeated_acquire_replaces_value_and_keeps_token(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a", value="one")
    assert locks.acquire_token("ann", "a") == token
    assert view(locks).holders[0].value == "one"
    assert locks.acquire_token("ann", "a", value="two") == token
    assert view(locks).holders[0].value == "two"


def test_waiter_gets_its_own_value_and_minimum_hold_starts_at_grant(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", value="ann's")
    locks.acquire_ticket("bob", "a", value="bob's", min_hold_ms=100)
    assert locks.acquire("bob", "a", value="other") == AlreadyWaiting("a")
    locks.advance_ms(500)
    locks.machine = snapshot_codec.restore(snapshot_codec.encode(locks.machine))
    locks.release("ann", "a")
    assert [holder.value for holder in view(locks).holders] == ["bob's"]
    locks.release("bob", "a")
    assert locks.acquire("cyd", "a", wait_ms=0).holders[0].expires_in_ms == 100


def test_request_id_covers_options(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", request_id="r", value="one")
    assert locks.acquire("ann", "a", request_id="r", value="two") == RequestReused("r")


@pytest.mark.parametrize("ending", ["release", "release_all", "expiry"])
def test_lock_stays_unavailable_for_minimum_hold_time(locks: MachineDriver, ending: str) -> None:
    token = locks.acquire_token("ann", "a", ttl_ms=200, min_hold_ms=1_000)
    if ending == "release":
        assert locks.release("ann", "a") == Released("a", "ann")
    elif ending == "release_all":
        assert locks.release_all("ann") == ReleasedMany(1)
    locks.advance_ms(999)
    assert not views.validate(locks.machine, "a", token)
    assert view(locks).holders == []
    assert locks.keepalive("ann", a=token) == Renewed(0, ("a",))
    assert locks.release("ann", "a") == NotHeld("a", "ann")
    for client in ("ann", "bob"):
        busy = locks.acquire(client, "a", wait_ms=0)
        assert isinstance(busy, LockBusy)
        assert [(item.client_id, item.released) for item in busy.holders] == [("ann", True)]
    ticket = locks.acquire_ticket("ann", "a")
    locks.advance_ms(1)
    assert locks.resolved[ticket].fencing_token > token


def test_minimum_hold_time_does_not_end_longer_hold(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a", min_hold_ms=100)
    locks.advance_ms(500)
    assert views.validate(locks.machine, "a", token)
    locks.release("ann", "a")
    assert not locks.machine.table.locks


def test_minimum_hold_time_keeps_only_its_own_permits(locks: MachineDriver) -> None:
    for _ in range(2):
        locks.acquire_token("ann", "s:1/3", min_hold_ms=100)
        locks.release("ann", "s")
    assert isinstance(locks.acquire("bob", "s:2/3", wait_ms=0), LockBusy)
    assert isinstance(locks.acquire("bob", "s:1/3", wait_ms=0), Acquired)


@pytest.mark.parametrize("is_released", [False, True])
def test_force_release_ends_minimum_hold_time(locks: MachineDriver, is_released: bool) -> None:
    locks.acquire_token("ann", "a", min_hold_ms=1_000)
    if is_released:
        locks.release("ann", "a")
    assert locks.force_release("a", "ann") == ReleasedMany(1)
    locks.acquire_token("bob", "a", wait_ms=0)


def test_undelivered_grant_has_no_minimum_hold_time(locks: MachineDriver) -> None:
    locks.report_undelivered(locks.acquire("ann", "a", min_hold_ms=10 * GRACE_MS))
    locks.advance_ms(GRACE_MS)
    locks.acquire_token("bob", "a", wait_ms=0)


def test_version_changes_only_with_holders(locks: MachineDriver) -> None:
    versions = [view(locks).version]
    locks.acquire_token("ann", "a", ttl_ms=1_000)
    versions.append(view(locks).version)
    locks.advance_ms(10)
    locks.keepalive("ann")
    locks.cancel(locks.acquire_ticket("bob", "a"))
    assert view(locks).version == versions[-1]
    locks.acquire_token("ann", "a", value="new")
    versions.append(view(locks).version)
    locks.release("ann", "a")
    assert view(locks).version == versions[0]
    locks.acquire_token("ann", "a", value="new")
    versions.append(view(locks).version)
    assert len(set(versions)) == len(versions)


def test_view_of_crowded_lock_is_truncated(
    locks: MachineDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(views, "MAX_WATCHED_HOLDERS", 2)
    for client in ("ann", "bob", "cyd"):
        assert not view(locks).truncated
        locks.acquire_token(client, "a:s")
    assert (len(view(locks).holders), view(locks).truncated) == (2, True)
