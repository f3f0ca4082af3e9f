"""Tests of the verb `destroy`."""

import pytest

from secure_store.core.access.policy import VERBS, Effect, PolicySet, Rule
from secure_store.core.internal_keys import APPROLES_PREFIX
from secure_store.core.keyspace.changes import PutPolicy, encode_changes

DELETE = Rule("app/*", ("delete",))


@pytest.mark.parametrize(
    ("rules", "may_delete", "may_destroy"),
    [
        ((DELETE,), True, False),
        ((Rule("app/*", ("delete", "destroy")),), True, True),
        ((DELETE, Rule("app/db", ("delete",), Effect.DENY)), False, False),
        ((DELETE, Rule("*", ("destroy",), Effect.DENY)), True, False),
        ((DELETE, Rule("tmp/*", ("destroy",))), True, False),
        ((Rule("app/*", ("destroy",)),), False, True),
        ((Rule("*", ("destroy",)), Rule("app/*", ("delete",), Effect.DENY)), False, False),
    ],
)
def test_destroy_needs_its_own_rule_and_is_denied_with_delete(
    rules: tuple[Rule, ...], may_delete: bool, may_destroy: bool
) -> None:
    policies = PolicySet({"role": rules})
    assert policies.allows(("role",), "delete", "app/db") is may_delete
    assert policies.allows(("role",), "destroy", "app/db") is may_destroy


def test_built_in_admin_may_destroy() -> None:
    assert PolicySet().allows(("admin",), "destroy", "app/db")


def test_destroy_is_stored_as_a_marker_rule() -> None:
    rules = (Rule("a", ("read", "destroy")), DELETE, Rule("b", ("destroy",), Effect.DENY))
    change = PutPolicy.from_rules("role", rules)
    assert not any("destroy" in rule.verbs for rule in change.stored_rules)
    assert change.to_rules() == rules
    earlier_change = PutPolicy("role", (DELETE,))
    assert encode_changes(PutPolicy.from_rules("role", (DELETE,))) == encode_changes(earlier_change)


def test_no_role_has_access_to_internal_keys() -> None:
    assert not any(PolicySet().allows(("admin",), verb, APPROLES_PREFIX + "web") for verb in VERBS)
