"""The stages of the lab on the access rule."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, combinations, permutations, product
from random import Random

from secure_store.core.access import policy
from secure_store.core.access.policy import Effect, Rule, Verb
from testkit.labs.checks import Check, Stage, checks_of, expect_call
from testkit.visualize import Recording, Row

type _Case = tuple[
    Sequence[Rule], Verb, str, object
]  # The rules, a request and the expected result.
type _Function = Callable[[Sequence[Rule], Verb, str], object]
# Every pattern that matches a/b/c, from the most to the least specific one.
_RANKING = (
    "a/b/c",
    "a/b/+",
    "a/b/*",
    "a/+/c",
    "a/+/+",
    "a/+/*",
    "a/*",
    "+/b/c",
    "+/b/+",
    "+/b/*",
    "+/+/c",
    "+/+/+",
    "+/+/*",
    "+/*",
    "*",
)
# For each rule, patterns with the keys that they match and with keys that they do not match.
_MATCHES = {
    "A literal matches only the same whole segment.": [
        ("a/b", ["a/b"], ["a", "a/c", "c/b", "a/b/c", "a/bc", "A/b", "a/+", "a/*"]),
        ("a.b", ["a.b"], ["axb"]),
    ],
    "`+` matches exactly one segment.": [
        ("a/+", ["a/b", "a/*"], ["a", "a/b/c", "b/b"]),
        ("+/b/+", ["a/b/c"], ["a/c/c", "b/c", "a/a/b/c"]),
    ],
    "`*` matches one or more segments.": [
        ("a/*", ["a/b", "a/b/c"], ["a", "ab", "ab/c", "b/a"]),
        ("+/*", ["a/b", "a/b/c"], ["a"]),
        ("*", ["a", "a/b"], []),
    ],
    "An empty segment counts like any other.": [
        ("a/+", ["a/"], []),
        ("a/*", ["a/"], []),
        ("a", [], ["a/"]),
    ],
}


def _allow(pattern: str) -> Rule:
    return Rule(pattern, ("read",))


def _deny(pattern: str) -> Rule:
    return Rule(pattern, ("read",), Effect.DENY)


def _check(rule: str, call: str, function: _Function, cases: Iterable[_Case]) -> Check:
    examples = list(cases)

    def check(recording: Recording) -> None:
        for case in examples:
            _expect(recording, call, function, case)

    return Check(rule, check)


def _expect(recording: Recording, call: str, function: _Function, case: _Case) -> None:
    rules, verb, key, expected = case
    rows: dict[str, Row] = {
        f"rule {number}": {
            "effect": rule.effect.name,
            "verbs": " and ".join(rule.verbs),
            "pattern": rule.pattern,
        }
        for number, rule in enumerate(rules, 1)
    }
    listing = ", ".join("{effect} {verbs} on {pattern}".format_map(row) for row in rows.values())
    description = call.replace("()", f"([{listing}], {verb!r}, {key!r})")
    expect_call(recording, description, partial(function, rules, verb, key), expected, rows)


def _examples(rule: str) -> Iterator[tuple[str, str, bool]]:
    for pattern, matching, others in _MATCHES[rule]:
        for key in (*matching, *others):
            yield pattern, key, key in matching


def _check_matches(rule: str, recording: Recording) -> None:
    for pattern, key, expected in _examples(rule):
        rows = {
            name: {"segments": str(text.split("/"))}
            for name, text in (("pattern", pattern), ("key", key))
        }
        expect_call(
            recording,
            f"matches({pattern!r}, {key!r})",
            partial(policy.matches, pattern, key),
            expected,
            rows,
        )


def _in_any_order(*rules: Rule, expected: object, verb: Verb = "read") -> list[_Case]:
    return [(order, verb, "a/b/c", expected) for order in permutations(rules)]


def _decision_checks(call: str, function: _Function) -> list[Check]:
    cases: dict[str, list[list[_Case]]] = {
        "A single matching rule decides by its effect.": [
            _in_any_order(_allow("a/b/c"), expected=True),
            _in_any_order(_deny("a/b/c"), expected=False),
        ],
        "A request that no rule matches is denied.": [
            _in_any_order(expected=False),
            _in_any_order(_allow("x"), _deny("y"), expected=False),
        ],
        "A rule applies only to its own verbs.": [
            _in_any_order(Rule("*", ("write",)), _deny("*"), verb="write", expected=True),
            _in_any_order(Rule("*", ("write",)), expected=False),
            _in_any_order(
                Rule("*", ("list", "read")), Rule("a/b/c", ("write",), Effect.DENY), expected=True
            ),
        ],
        "The most specific matching rule decides, whether it allows or denies.": [
            _in_any_order(winner(narrow), loser(wide), expected=winner is _allow)
            for narrow, wide in combinations(_RANKING, 2)
            for winner, loser in permutations((_allow, _deny))
        ],
        "If equally specific rules disagree, deny wins.": [
            _in_any_order(_allow(pattern), _allow(pattern), _deny(pattern), expected=False)
            for pattern in _RANKING
        ],
        "A rule that matches only the start of a key does not hide a wider rule.": [
            _in_any_order(_allow(wide), _deny(other), expected=True)
            for wide, other in product(_RANKING, ("a/b", "a/b/x", "a/b/c/d", "a/b/c/*", "+/+/x"))
        ],
    }
    return [
        _check(rule, call, function, chain.from_iterable(groups)) for rule, groups in cases.items()
    ]


def _check_ranking(recording: Recording) -> None:
    def is_ordered(narrow: str, wide: str) -> bool:
        return policy.specificity(narrow) < policy.specificity(wide)

    for narrow, wide in combinations(_RANKING, 2):
        rows = {"narrower": {"pattern": narrow}, "wider": {"pattern": wide}}
        expect_call(
            recording,
            f"specificity({narrow!r}) < specificity({wide!r})",
            partial(is_ordered, narrow, wide),
            True,
            rows,
        )


def _is_decided_by_allow(rules: Sequence[Rule], verb: Verb, key: str) -> bool:
    return getattr(policy.find_deciding_rule(rules, verb, key), "effect", None) is Effect.ALLOW


def _search_trie(rules: Sequence[Rule], verb: Verb, key: str) -> bool:
    return policy.CompiledRules(rules).allows(verb, key)


def _check_trie_fields(recording: Recording) -> None:
    def read_fields() -> object:
        node = policy.CompiledRules([_allow("a/*"), _deny("a/+")]).root("read").literal.get("a")
        return node and node.plus and (node.exact, node.star, node.plus.exact)

    description = "in the handout's trie, (exact, star, plus.exact) of the node for 'a'"
    expect_call(recording, description, read_fields, (None, True, False), {})


def _check_trie_ties(recording: Recording) -> None:
    def read_decision(rules: Sequence[Rule], pattern: str) -> bool | None:
        root = policy.CompiledRules(rules).root("read")
        return root.star if pattern == "*" else root.literal[pattern].exact

    for pattern in ("a", "*"):
        for rules in permutations((_allow(pattern), _deny(pattern))):
            effects = " and then ".join(rule.effect.name for rule in rules)
            description = f"after inserting {effects} for {pattern}, the stored decision"
            expect_call(recording, description, partial(read_decision, rules, pattern), False, {})


def _check_trie_sharing(recording: Recording) -> None:
    def list_children(first: str) -> list[str]:
        root = policy.CompiledRules([_allow(f"{first}/x"), _allow(f"{first}/y")]).root("read")
        node = root.plus if first == "+" else root.literal.get(first)
        return sorted(node.literal) if node else []

    for first in ("a", "+"):
        description = f"after inserting {first}/x and {first}/y, the list of literals below {first}"
        expect_call(recording, description, partial(list_children, first), ["x", "y"], {})


def _compare_randomly(seed: int, recording: Recording) -> None:
    rng = Random(seed)
    patterns = [
        "/".join([*rng.choices("ab+", k=rng.randrange(4)), rng.choice("ab+*")])
        for _ in range(2 + seed // 20)
    ]
    rules = [rng.choice((_allow, _deny))(pattern) for pattern in patterns]
    for _ in range(20):
        key = "/".join(rng.choices("abc", k=rng.randint(1, 5)))
        expected = bool(policy.is_allowed(rules, "read", key))
        _expect(recording, _TRIE, _search_trie, (rules, "read", key, expected))


_TRIE = "CompiledRules.allows()"

STAGES = (
    Stage(
        "Patterns",
        [
            *(Check(rule, partial(_check_matches, rule)) for rule in _MATCHES),
            Check(
                "From the left, a literal beats `+`, which beats `*`. The smaller sort key wins.",
                _check_ranking,
            ),
        ],
    ),
    Stage(
        "Allow and deny",
        [
            *checks_of(
                "find_deciding_rule",
                *_decision_checks("`find_deciding_rule().effect is ALLOW`", _is_decided_by_allow),
                _check(
                    "`find_deciding_rule` returns the rule that wins, or None if no rule matches.",
                    "find_deciding_rule()",
                    policy.find_deciding_rule,
                    [
                        *_in_any_order(_allow("x"), expected=None),
                        *_in_any_order(_allow("*"), verb="write", expected=None),
                        *_in_any_order(_allow("a/*"), _deny("*"), expected=_allow("a/*")),
                        *_in_any_order(_allow("a/*"), _deny("a/*"), expected=_deny("a/*")),
                    ],
                ),
            ),
            *_decision_checks("is_allowed()", policy.is_allowed),
        ],
    ),
    Stage(
        "The trie",
        [
            Check("`_insert` builds the trie that the handout shows.", _check_trie_fields),
            *checks_of(
                "_insert",
                Check("If rules with the same pattern disagree, deny wins.", _check_trie_ties),
                Check("Patterns that start alike share their nodes.", _check_trie_sharing),
            ),
            *checks_of(
                ("_search", "_insert"),
                *(
                    _check(
                        rule,
                        _TRIE,
                        _search_trie,
                        (
                            ([_allow(pattern)], "read", key, expected)
                            for pattern, key, expected in _examples(rule)
                        ),
                    )
                    for rule in _MATCHES
                ),
                *_decision_checks(_TRIE, _search_trie),
                *(
                    Check(
                        "The trie and `is_allowed` agree on every policy.",
                        partial(_compare_randomly, seed),
                    )
                    for seed in range(200)
                ),
            ),
        ],
    ),
)
