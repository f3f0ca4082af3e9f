"""Tests of the stored form of a deleted policy."""

from pathlib import Path

from secure_store.core.access.policy import BUILT_IN_ROLES, PolicySet
from secure_store.core.keyspace.changes import decode_changes

FIXTURE = Path(__file__).parents[2] / "fixtures" / "deleted_policy.msgpack"


def test_stored_deletion_restores_the_base_rules() -> None:
    policies = PolicySet()
    for change in decode_changes(FIXTURE.read_bytes()):
        change.apply_to(policies)
    assert (policies.roles, policies.stored) == (BUILT_IN_ROLES, {})
