"""Tests of the cache of authorization decisions."""

from secure_store.core.access.policy import MAX_CACHED_DECISIONS, Effect, PolicySet, Rule


def test_policy_change_invalidates_cached_decisions() -> None:
    policies = PolicySet({"r": (Rule("a/*", ("read",)),)})
    assert policies.allows(("r",), "read", "a/b")
    policies.put("r", (Rule("a/*", ("read",), Effect.DENY),))
    assert not policies.allows(("r",), "read", "a/b")
    policies.put("s", (Rule("a/b", ("read",)),))
    assert policies.allows(("r", "s"), "read", "a/b")


def test_decision_cache_is_bounded() -> None:
    policies = PolicySet({"r": (Rule("k/+", ("read",)),)})
    for n in range(MAX_CACHED_DECISIONS + 10):
        assert policies.allows(("r",), "read", f"k/{n}")
        assert not policies.allows(("r",), "write", f"k/{n}")
    assert len(policies._decisions) <= MAX_CACHED_DECISIONS
