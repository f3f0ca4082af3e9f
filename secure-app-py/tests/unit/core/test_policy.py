"""Tests of policy rules, including property tests of the trie against the linear evaluator."""

import itertools

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from secure_store.core.access.policy import (
    VERBS,
    CompiledRules,
    Effect,
    PolicyError,
    PolicySet,
    Rule,
    check_key,
    check_pattern,
    check_role_name,
    check_rules,
    effective_rules,
    find_deciding_rule,
    is_allowed,
    matches,
)
from secure_store.core.access.privilege_check import allow_any_key_below, exceeds_permissions


@pytest.mark.parametrize(
    ("pattern", "key", "expected"),
    [
        ("a", "a", True),
        ("a", "ab", False),
        ("a/*", "ab", False),
        ("a/*", "a", False),
        ("a/*", "a/b", True),
        ("a/*", "a/b/c", True),
        ("a/*", "a/", True),
        ("*", "x", True),
        ("*", "x/y/z", True),
        ("+", "x", True),
        ("+", "x/y", False),
        ("a/+/c", "a/b/c", True),
        ("a/+/c", "a/b/d", False),
        ("a/+/c", "a/b/b/c", False),
        ("a/+", "a/", True),
        ("a/+/*", "a/b", False),
        ("a/+/*", "a/b/c/d", True),
        ("A", "a", False),
    ],
)
def test_pattern_matches_whole_segments(pattern: str, key: str, expected: bool) -> None:
    assert matches(pattern, key) is expected


def test_most_specific_rule_decides() -> None:
    rules = (
        Rule("*", ("read",)),
        Rule("a/*", ("read",), Effect.DENY),
        Rule("a/+/c", ("read",)),
        Rule("a/b/c", ("read",), Effect.DENY),
    )
    assert is_allowed(rules, "read", "x")
    assert not is_allowed(rules, "read", "a/x")
    assert is_allowed(rules, "read", "a/x/c")
    assert not is_allowed(rules, "read", "a/b/c")
    assert not is_allowed(rules, "write", "x"), "default deny"


def test_deny_wins_between_equally_specific_rules() -> None:
    allow, deny = Rule("a/*", ("read",)), Rule("a/*", ("read",), Effect.DENY)
    for rules in ((allow, deny), (deny, allow)):
        assert not is_allowed(rules, "read", "a/b")
        assert not CompiledRules(rules).allows("read", "a/b")


SPELLINGS = ("{}", "/{}", "./{}", "{}/", "{}/.")
ROOT_KEYS = [
    form.format(f"ops{slash}root/key") for form in SPELLINGS for slash in ("/", "//", "/./")
]


@pytest.mark.parametrize(
    "pattern",
    ["ops/root/*", "ops//root/*", "ops/root/key/", "/ops/+/key", "./ops/root/*", "ops/root/"],
)
def test_deny_rule_ignores_empty_and_dot_segments(pattern: str) -> None:
    allowed = (Rule(each, ("delete", "destroy")) for each in ("*", "ops/*", "/ops/*"))
    policies = PolicySet({"ops": (*allowed, Rule(pattern, ("delete",), Effect.DENY))})
    for verb in ("delete", "destroy"):
        assert [key for key in ROOT_KEYS if policies.allows(("ops",), verb, key)] == []
        assert policies.allows(("ops",), verb, "ops//other")


@pytest.mark.parametrize(("exception", "key"), [("/app/a/*", "/app/a/b"), ("app/a/*", "app/a/b")])
def test_exception_to_a_deny_rule_applies_only_as_written(exception: str, key: str) -> None:
    rules = (
        Rule("*", ("read",)),
        Rule("/app/*", ("read",), Effect.DENY),
        Rule(exception, ("read",)),
    )
    policies = PolicySet({"app": rules})
    spellings = ("/app/a/b", "app/a/b", "app//a/b", "./app/a/b")
    assert [each for each in spellings if policies.allows(("app",), "read", each)] == [key]


def test_roles_are_combined_and_unknown_roles_grant_nothing() -> None:
    policies = PolicySet()
    policies.put("auditor", (Rule("*", ("audit",)), Rule("secret/*", ("read",), Effect.DENY)))
    assert policies.allows(("user",), "read", "secret/x")
    assert not policies.allows(("user", "auditor"), "read", "secret/x")
    assert policies.allows(("user", "auditor"), "audit", "audit")
    assert not policies.allows(("nobody",), "read", "x")
    policies.put("auditor", ())
    assert policies.allows(("user", "auditor"), "read", "secret/x"), (
        "a change takes effect immediately"
    )


@pytest.mark.parametrize(
    "key", ["", "a/../b", "..", "a\nb", "a\x00", "\x1b[0m", "x" * 257, "\ud800"]
)
def test_invalid_key_is_rejected(key: str) -> None:
    with pytest.raises(PolicyError):
        check_key(key)


@pytest.mark.parametrize("pattern", ["a/*/b", "a*", "a/b+", "", "a/../*"])
def test_invalid_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(PolicyError):
        check_pattern(pattern)


@pytest.mark.parametrize("role", ["", "Root", "root ", "a" * 65, "1a", "a/b", "ä"])
def test_invalid_role_name_is_rejected(role: str) -> None:
    with pytest.raises(PolicyError):
        check_role_name(role)


def test_rule_without_verbs_and_too_many_rules_are_rejected() -> None:
    with pytest.raises(PolicyError):
        check_rules((Rule("a", ()),))
    with pytest.raises(PolicyError):
        check_rules((Rule("a", ("read",)),) * 257)


segments = st.sampled_from(["a", "b", "c", "", "."])
keys = st.lists(segments, min_size=1, max_size=4).map("/".join)


@st.composite
def patterns(draw: st.DrawFn) -> str:
    parts = draw(st.lists(st.sampled_from(["a", "b", "c", "", "+"]), max_size=3))
    return "/".join([*parts, draw(st.sampled_from(["a", "b", "+", "*"]))])


rules = st.builds(
    Rule,
    patterns(),
    st.lists(st.sampled_from(VERBS), min_size=1, max_size=3).map(tuple),
    st.sampled_from(Effect),
)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(rules, max_size=12), keys, st.sampled_from(VERBS))
def test_trie_agrees_with_linear_evaluator(rule_list: list[Rule], key: str, verb: str) -> None:
    effective = effective_rules(rule_list)
    assert CompiledRules(effective).allows(verb, key) is is_allowed(effective, verb, key)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(rules, max_size=12), keys, st.sampled_from(VERBS))
def test_normalization_never_allows_more(rule_list: list[Rule], key: str, verb: str) -> None:
    rule = find_deciding_rule(rule_list, verb, key)
    is_allowed_as_written = rule is not None and rule.effect is Effect.ALLOW
    assert is_allowed_as_written or not is_allowed(effective_rules(rule_list), verb, key)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(rules, max_size=8), keys, st.sampled_from(VERBS), st.randoms())
def test_rule_order_does_not_matter(rule_list: list[Rule], key: str, verb: str, rng) -> None:
    shuffled = list(rule_list)
    rng.shuffle(shuffled)
    assert is_allowed(rule_list, verb, key) is is_allowed(shuffled, verb, key)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(rules, max_size=8), rules, keys, st.sampled_from(VERBS))
def test_adding_deny_rule_never_allows_more(
    rule_list, template_rule: Rule, key: str, verb: str
) -> None:
    deny_rule = Rule(template_rule.pattern, template_rule.verbs, Effect.DENY)
    assert not (
        is_allowed([*rule_list, deny_rule], verb, key) and not is_allowed(rule_list, verb, key)
    )


segments = st.sampled_from(["a", "b", "+"])
patterns = st.builds(
    lambda parts, star: "/".join([*parts, "*"] if star or not parts else parts),
    st.lists(segments, max_size=3),
    st.booleans(),
)
read_rule_lists = st.lists(
    st.builds(Rule, patterns, st.just(("read",)), st.sampled_from(list(Effect))), max_size=6
)
KEYS = ["/".join(parts) for n in range(1, 6) for parts in itertools.product("abz", repeat=n)]


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(read_rule_lists, read_rule_lists)
def test_escalation_check_agrees_with_brute_force(child: list[Rule], parent: list[Rule]) -> None:
    """A child token's rules escalate if they allow any key that its parent's rules do not."""
    compiled_child, compiled_parent = CompiledRules(child), CompiledRules(parent)
    exceeds = any(
        compiled_child.allows("read", key) and not compiled_parent.allows("read", key)
        for key in KEYS
    )
    assert exceeds_permissions(compiled_child, compiled_parent) is exceeds


def test_overly_complex_policy_counts_as_escalation() -> None:
    complex_rules = [
        Rule("/".join("+" if i != index else f"s{i}{n}" for i in range(24)) + "/*", ("read",))
        for index in range(24)
        for n in range(10)
    ]
    deny_rules = [Rule(rule.pattern, rule.verbs, Effect.DENY) for rule in complex_rules]
    child = CompiledRules([*complex_rules, Rule("x", ("read",))])
    assert exceeds_permissions(
        child, CompiledRules([*deny_rules, Rule("*", ("read",)), *complex_rules])
    )
    assert not exceeds_permissions(child, CompiledRules([Rule("*", VERBS)]))


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(read_rule_lists, st.sampled_from(KEYS))
def test_deciding_rule_matches_decision(rules: list[Rule], key: str) -> None:
    rule = find_deciding_rule(rules, "read", key)
    assert is_allowed(rules, "read", key) is (rule is not None and rule.effect is Effect.ALLOW)
    assert CompiledRules(rules).allows("read", key) is is_allowed(rules, "read", key)
    assert rule is None or matches(rule.pattern, key)


SHORT_PATTERNS = ["*", "+", "a", "a/*", "a/+", "a/b", "a/b/*", "+/b/a", "a/+/b", "b/*", "+/+/*"]
READ_RULES = st.builds(
    Rule, st.sampled_from(SHORT_PATTERNS), st.just(("read",)), st.sampled_from(Effect)
)


@given(
    st.lists(st.lists(READ_RULES, max_size=4), min_size=1, max_size=3),
    st.sampled_from(["a", "a/b"]),
)
def test_search_below_a_folder_equals_trying_every_key(policies, folder) -> None:
    keys = [
        "/".join((folder, *rest)) for n in (1, 2, 3) for rest in itertools.product("abz", repeat=n)
    ]
    expected = any(all(is_allowed(rules, "read", key) for rules in policies) for key in keys)
    assert allow_any_key_below(map(CompiledRules, policies), "read", folder) is expected
