"""Tests of the stored form of a deleted policy."""

from __future__ import annotations

from pathlib import Path

from secure_store.core.changes import decode_changes
from secure_store.core.policy import BUILT_IN_ROLES, PolicySet

FIXTURE = Path(__file__).parents[2] / "fixtures" / "deleted_policy.msgpack"


def test_stored_deletion_restores_the_base_rules() -> None:
    policies = PolicySet()
    for change in decode_changes(FIXTURE.read_bytes()):
        change.apply_to(policies)
    assert (policies.roles, policies.stored) == (BUILT_IN_ROLES, {})


def test_node_that_ignores_the_marker_applies_the_rules_of_the_primary() -> None:
    policies = PolicySet()
    for change in decode_changes(FIXTURE.read_bytes()):
        policies.put(change.role, change.to_rules())
    assert policies.allows(("user",), "read", "old/k")
    assert not policies.allows(("user",), "write", "old/k")
