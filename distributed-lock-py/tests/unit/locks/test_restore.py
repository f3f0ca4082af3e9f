"""Tests of backups, and of the fencing tokens after a restore or a recovery."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from lock_manager.api.backup import RestoreBody
from lock_manager.api.backup_conversion import encode_backup, restore_command
from lock_manager.core.locks import views
from lock_manager.core.locks.commands import LeaderStarted, RaiseTokens
from lock_manager.core.locks.dedup import RETAIN_MS
from lock_manager.core.locks.replies import (
    LeaseLost,
    LockBusy,
    Malformed,
    NotEmpty,
    Renewed,
    Restored,
    RestoreInProgress,
)
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_support import snapshot_codec
from lock_support.machine_driver import MachineDriver


def take_backup(locks: MachineDriver, **changes: Any) -> RestoreBody:
    data = b"".join(encode_backup(snapshot_codec.encode(locks.machine)))
    return replace(msgspec.json.decode(data, type=RestoreBody), **changes)


def restore(body: RestoreBody) -> MachineDriver:
    new_cluster = MachineDriver()
    assert isinstance(new_cluster.apply(restore_command(body))[0], Restored)
    return new_cluster


def test_restore_preserves_holds_but_not_waiters(locks: MachineDriver) -> None:
    token = locks.acquire_token("ann", "a", ttl_ms=500, value='café "x"\n')
    locks.acquire_token("ann", "b:s", "s:2/3")
    locks.acquire_token("bob", "b:s", min_hold_ms=300)
    locks.acquire_token("cyd", "job", min_hold_ms=900)
    locks.release("cyd", "job")
    locks.acquire_ticket("dan", "a")
    restored = restore(take_backup(locks))
    for name in ("a", "b", "s", "job"):
        expected = replace(views.lock_view(locks.machine, name, 0), waiters=[])
        assert views.lock_view(restored.machine, name, 0) == expected
    assert restored.keepalive("ann", a=token) == Renewed(1)
    restored.release("bob", "b")
    assert restored.holders("b") == ["ann", "bob"]
    restored.advance_ms(900)
    assert sorted(restored.machine.table.locks) == ["b", "s"]


def test_keepalive_reports_a_grant_that_the_backup_lacks(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=500)
    restored = restore(take_backup(locks))
    assert restored.keepalive("ann") == Renewed(1)
    restored.release("ann", "a")
    restored.acquire_token("cyd", "c")
    restored.release("cyd", "c")
    restored.machine = snapshot_codec.restore(snapshot_codec.encode(restored.machine))
    replies = [restored.keepalive(client) for client in ("ann", "bob", "bob", "cyd")]
    assert replies == [Renewed(0), LeaseLost(()), LeaseLost(()), Renewed(0)]
    restored.advance_ms(RETAIN_MS)
    assert restored.keepalive("bob") == Renewed(0)


def test_tokens_exceed_those_issued_after_backup_and_by_earlier_restores(
    locks: MachineDriver,
) -> None:
    locks.acquire_token("ann", "a")
    backup = take_backup(locks)
    last_token = max(locks.acquire_token("bob", f"later-{index}") for index in range(5))
    for _ in range(2):
        restored = restore(backup)
        # The holder's own hold may have ended after the backup, so it needs a new token too.
        tokens = [restored.acquire_token("ann", "a"), restored.acquire_token("bob", "b")]
        assert min(tokens) > last_token
        assert restored.acquire_token("ann", "a") == tokens[0]
        last_token = max(tokens)
    assert last_token < 1 << 53  # JavaScript can represent the tokens exactly.


@pytest.mark.parametrize("evidence", ["created_at", "last_fencing_token"])
def test_clock_that_is_behind_requires_explicit_token(locks: MachineDriver, evidence: str) -> None:
    locks.acquire_token("ann", "earlier")
    backup = take_backup(locks, part="last")
    future = {"created_at": backup.created_at + timedelta(hours=1), "last_fencing_token": 1 << 60}
    backup = replace(backup, **{evidence: future[evidence]})
    with pytest.raises(ApiError, match="Clock is behind"):
        restore_command(backup)
    with pytest.raises(ApiError, match="Clock is behind"):  # This token has already been issued.
        restore_command(replace(backup, min_fencing_token=backup.last_fencing_token))
    assert restore(replace(backup, min_fencing_token=1 << 61)).acquire_token("ann", "a") == 1 << 61


def test_corrupt_backup_is_rejected(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a")
    with pytest.raises(ApiError) as raised:
        restore_command(take_backup(locks, holds=[]))
    assert raised.value.details["field"] == "checksum"


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"client_id": "bob"},
        {"lock_name": "b", "released": True},
        {"lock_name": "b", "limit": 2},
    ],
)
def test_invalid_hold_restores_nothing(locks: MachineDriver, changes: dict[str, Any]) -> None:
    locks.acquire_token("ann", "a")
    backup = take_backup(locks, part="last")
    backup.holds.append(replace(backup.holds[0], **changes))
    new_cluster = MachineDriver()
    assert isinstance(new_cluster.apply(restore_command(backup))[0], Malformed)
    assert not new_cluster.machine.table.locks


def test_cluster_with_locks_rejects_restore(locks: MachineDriver) -> None:
    backup = take_backup(locks)
    locks.acquire_token("ann", "a")
    assert locks.apply(restore_command(backup)) == [NotEmpty(1)]


def test_interrupted_restore_rejects_clients_until_it_is_repeated(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", "b")
    backup = take_backup(locks)
    first = restore_command(replace(backup, holds=backup.holds[:1], part="more"))
    last = restore_command(replace(backup, holds=backup.holds[1:], part="last", request_id="r"))
    new_cluster = MachineDriver()
    new_cluster.apply(first)
    new_cluster.machine = snapshot_codec.restore(snapshot_codec.encode(new_cluster.machine))
    assert new_cluster.acquire("bob", "b") == RestoreInProgress()
    assert new_cluster.apply(replace(last, backup_id="another")) == [NotEmpty(1)]
    reply = new_cluster.apply(first, last)[1]
    assert isinstance(new_cluster.acquire("bob", "b", wait_ms=0), LockBusy)
    new_cluster.release_all("ann")
    assert new_cluster.apply(last) == [reply]
    assert not new_cluster.machine.table.locks


def test_recovery_raises_token_of_waiter_served_by_same_batch(locks: MachineDriver) -> None:
    locks.acquire_token("ann", "a", ttl_ms=100)
    ticket = locks.acquire_ticket("bob", "a")
    locks.now_ms += 100
    locks.apply(RaiseTokens(1_000), LeaderStarted())
    assert locks.resolved[ticket].fencing_token == 1_001
    assert locks.acquire_token("bob", "a") == 1_001
