"""Tests of the log messages that explain denials and decided records."""

import pytest

from secure_store.core.access.policy import Effect, PolicySet, Rule, Verb
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.changes import PutValue
from secure_store.node import explain

USER = Principal("demo:user", ("user",))


@pytest.mark.parametrize(
    ("principal", "verb", "key", "message"),
    [
        (USER, "write", "kunci1", "DENIED user: write kunci1 (no rule allows it)"),
        (USER, "read", "gaji/2026", "DENIED user: read gaji/2026 (the rule for gaji/* denies it)"),
        (Principal("x", ()), "read", "a", "DENIED nobody: read a (no rule allows it)"),
        (
            Principal("token:1", ("admin",), "1", ceilings=(("user",),)),
            "write",
            "a",
            "DENIED admin: write a (a parent token lacks this permission)",
        ),
    ],
)
def test_denial_names_deciding_rule(
    principal: Principal, verb: Verb, key: str, message: str
) -> None:
    policies = PolicySet()
    policies.put("user", (Rule("*", ("read",)), Rule("gaji/*", ("read",), Effect.DENY)))
    assert explain.describe_denial(policies, principal, verb, key) == message


def test_messages_use_audit_key_format_and_omit_values() -> None:
    change = PutValue("kunci1", 3, b'"rahasia"', 0, 0)
    message = explain.describe_decision(7, (change,), "hmac:{}".format, alone=False)
    assert message == "record 7 is on both disks and is now committed: hmac:kunci1 has version 3"
    denied = explain.describe_denial(PolicySet(), USER, "write", "kunci1", "hmac:1f")
    assert denied == "DENIED user: write hmac:1f (no rule allows it)"
