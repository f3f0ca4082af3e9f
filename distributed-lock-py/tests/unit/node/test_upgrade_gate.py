"""Tests of the check that keeps new commands away from nodes of an earlier release."""

from __future__ import annotations

import pytest

from lock_manager.api.errors import ApiError
from lock_manager.core.locks import snapshot
from lock_manager.core.locks.commands import RULES_VERSION, Batch, Keepalive, RaiseTokens, Revoke
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Renewed
from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello, PeerRegistry
from lock_manager.core.raft import Configuration, Member
from lock_manager.node.upgrade_gate import UpgradeGate
from lock_support.machine_driver import MachineDriver


def hello(position: int, rules: int = RULES_VERSION) -> Hello:
    return Hello(
        protocol=PROTOCOL_VERSION,
        position=position,
        node_id=f"node{position}",
        store_id=f"store{position}",
        rules=rules,
    )


def make_gate(machine: LockMachine) -> UpgradeGate:
    """Return the gate of node1 in a cluster of three nodes, before any peer has connected."""
    registry = PeerRegistry(hello(1), {}, lambda _: None)
    members = tuple(Member(node_id=position, name=f"node{position}") for position in (1, 2, 3))
    registry.update_configuration(Configuration(members))
    return UpgradeGate(registry, lambda: machine)


def test_new_commands_wait_until_every_member_is_upgraded() -> None:
    gate = make_gate(LockMachine())
    assert gate.validate(hello(2, rules=1)) is None
    with pytest.raises(ApiError) as raised:
        gate.check_members(2)
    assert raised.value.details["nodes"] == ["node2", "node3"]
    gate.validate(hello(3))
    gate.check_survivors(2, lost={2})
    with pytest.raises(ApiError):
        gate.check_survivors(2, lost={3})
    assert gate.common_rules() == 1
    gate.validate(hello(2, rules=2))
    gate.check_members(2)
    with pytest.raises(ApiError):
        gate.check_members(3)
    assert gate.common_rules() == 2
    gate.validate(hello(2))
    gate.check_members(RULES_VERSION)
    assert gate.common_rules() == RULES_VERSION


def test_upgraded_cluster_does_not_need_absent_member_and_allows_rollback() -> None:
    machine = LockMachine()
    machine.apply(1, Batch(0, rules=RULES_VERSION))
    gate = make_gate(snapshot.restore(snapshot.encode(machine)))
    gate.check_members(RULES_VERSION)
    assert gate.validate(hello(2, rules=1)) is None
    with pytest.raises(ApiError):
        gate.check_members(RULES_VERSION)


def test_old_node_is_rejected_once_new_command_was_used() -> None:
    locks = MachineDriver()
    locks.acquire_token("ann", "a", value="x")
    locks.release("ann", "a")
    gate = make_gate(snapshot.restore(snapshot.encode(locks.machine)))
    assert "upgrade the node" in gate.validate(hello(2, rules=1))
    assert gate.validate(hello(2, rules=2)) is None


@pytest.mark.parametrize(
    ("command", "batch_rules"), [(RaiseTokens(9), 2), (RaiseTokens(9), 3), (Revoke("ann", "a"), 3)]
)
def test_previous_release_is_rejected_only_once_it_would_diverge(command, batch_rules) -> None:
    machine = LockMachine()
    machine.apply(1, Batch(0, [command], rules=batch_rules))
    gate = make_gate(snapshot.restore(snapshot.encode(machine)))
    assert (gate.validate(hello(2, rules=2)) is None) == (batch_rules == 2)
    if batch_rules == 2:
        assert machine.apply(2, Batch(0, [Keepalive("bob")], rules=2)).replies == [Renewed(0)]
