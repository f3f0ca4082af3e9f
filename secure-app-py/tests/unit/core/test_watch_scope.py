"""Tests of the digest with which a watch detects a change of its permissions."""

from itertools import combinations, product

import pytest

from secure_store.core.access.policy import CompiledRules, Effect, Rule, effective_rules
from secure_store.core.access.watch_scope import UNRESTRICTED, compute_scope

PATTERNS = ("*", "+", "a", "ab", "a/*", "ab/*", "+/*", "a/+", "+/a", "a/ab", "a/a/*", "b/*")
IRREGULAR_PATTERNS = ("/a/*", "a//a", "a/")
KEYS = ["/".join(path) for n in (1, 2, 3) for path in product(("a", "ab", "b", ""), repeat=n)]


@pytest.mark.parametrize("prefix", ["", "a", "a/", "a/a", "a/a/", "/", "/a/", "a//"])
def test_equal_scopes_show_the_same_keys(prefix: str) -> None:
    keys = [key for key in KEYS if key and key.startswith(prefix)]
    keys_by_scope = {UNRESTRICTED: keys}
    candidates = [Rule(p, ("read",), e) for p in PATTERNS + IRREGULAR_PATTERNS for e in Effect]
    for rules in map(effective_rules, combinations(candidates, 2)):
        allows = CompiledRules(rules).allows
        visible = [key for key in keys if allows("read", key)]
        assert keys_by_scope.setdefault(compute_scope(prefix, [rules]), visible) == visible, rules
