"""Tests that log entries keep the effect that they had in the release that wrote them."""

import pytest

from lock_manager.core.locks.commands import RULES_VERSION, Batch, Keepalive, RaiseTokens, Revoke
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Renewed
from lock_support import snapshot_codec
from lock_support.machine_driver import MachineDriver


def test_numbered_requests_have_no_session_until_sessions_are_enabled() -> None:
    locks = MachineDriver()
    for name, number in (("a", 2), ("b", 1)):
        reply = locks.acquire("ann", name, request_id=f"session:{0:024x}:{number}")
        assert isinstance(reply, Acquired)
    assert len(locks.machine.reply_cache) == 2


@pytest.mark.parametrize("rules", [2, 3])
def test_raised_tokens_fail_unknown_keepalives_since_version_3(rules: int) -> None:
    machine = LockMachine()
    machine.apply(1, Batch(0, [RaiseTokens(9)], rules=rules))
    machine = snapshot_codec.restore(snapshot_codec.encode(machine))
    replies = machine.apply(2, Batch(0, [Keepalive("bob")], rules=RULES_VERSION)).replies
    assert (replies == [Renewed(0)]) == (rules == 2)
    assert machine.required_rules == rules


def test_withdrawn_renewal_releases_the_hold_until_grants_are_counted() -> None:
    locks = MachineDriver()
    locks.acquire_token("ann", "a", request_id="first")
    locks.acquire_token("ann", "a", request_id="renewal")
    assert locks.machine.table.hold_of("a", "ann").grants is None  # As on a node of 0.5.0.
    locks.withdraw("ann", "renewal")
    assert (locks.holders("a"), locks.machine.required_rules) == ([], 4)


def test_snapshot_keeps_the_required_version() -> None:
    machine = LockMachine()
    machine.apply(1, Batch(0, [Revoke("ann", "a")], rules=RULES_VERSION))
    assert snapshot_codec.restore(snapshot_codec.encode(machine)).required_rules == 3
