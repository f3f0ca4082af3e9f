"""The check of a change of policy reports what is surprising, and its remedies work."""

from itertools import product
from random import Random

import msgspec
import pytest

from secure_store.core.access.policy import VERBS, Effect, PolicySet, Rule, matches
from secure_store.core.access.policy_review import MAX_WARNINGS, review_change

KEYS = ["/".join(key) for depth in (1, 2, 3, 4) for key in product("abx", repeat=depth)]


def parse(text: str) -> tuple[Rule, ...]:
    """Parse rules such as `a/* read write; !a/b write`, in which `!` means deny."""
    return tuple(
        Rule(pattern.lstrip("!"), tuple(verbs), Effect.DENY if "!" in pattern else Effect.ALLOW)
        for pattern, *verbs in map(str.split, filter(None, text.split(";")))
    )


def review(rules: tuple[Rule, ...], other: str = "") -> list[str]:
    """Review a new role, which one token has together with another role."""
    before = {"other": parse(other)}
    return review_change("dev", before, {**before, "dev": rules}, [("dev", "other")])


def remedies(warnings: list[str]) -> tuple[Rule, ...]:
    texts = (warning.partition("add the rule ")[2] for warning in warnings)
    return tuple(msgspec.json.decode(text, type=Rule) for text in texts if text)


def permissions(rules: tuple[Rule, ...]) -> set[tuple[str, str]]:
    policies = PolicySet({"dev": rules})
    return {(verb, key) for verb in VERBS for key in KEYS if policies.allows(("dev",), verb, key)}


@pytest.mark.parametrize(
    ("rules", "other", "remedy"),
    [
        ("a/* read write delete list; a/b/* read list", "", "!a/b/* write delete"),
        ("a/* read write; a/b read list", "", "!a/b write"),
        ("a/* read list; a/b/* read", "", "!a/b/* list"),
        ("* read; a/* write; a/+/x read", "", "!a/+/x write"),
        ("a/* delete destroy; a/b delete", "", "!a/b destroy"),
        ("a/* read write; a/b/* read; !a/b/+ write", "", "!a/b/* write"),
        ("a/* read; !+/b/* read", "", "!a/b/* read"),
        ("a/* read; !/+/b/* read", "", "!a/b/* read"),
        ("a/b/* read", "a/* read write", "!a/b/* write"),
        ("!a/* read", "a/b read", "!a/b read"),
        ("!+/b destroy", "a/* destroy", "!a/b destroy"),
    ],
)
def test_apparent_restriction_names_its_remedy(rules: str, other: str, remedy: str) -> None:
    warnings = review(parse(rules), other)
    assert len(warnings) == 1
    assert remedies(warnings) == parse(remedy)
    assert review(parse(f"{rules}; {remedy}"), other) == []


def test_rule_that_defeats_another_role_is_reported() -> None:
    (warning,) = review(parse("a/b read"), "!a/* read")
    assert warning.startswith("in the role 'other'")


@pytest.mark.parametrize(
    ("rules", "other"),
    [
        ("a/* read list; a/b/* write", ""),
        ("a/* read list; a/b/* read write delete", ""),
        ("a/* read; a/* write; b/* read", ""),
        ("a/* read write; !a/b/* write", ""),
        ("* read; !a/* read; a/b/* read", ""),
        ("a/* read delete; !* destroy", ""),
        ("!a/* read", "* read list"),
        ("a/* read", "* read list"),
        ("x read", "a/* read write; a/b read"),
    ],
)
def test_ordinary_policy_has_no_warning(rules: str, other: str) -> None:
    assert review(parse(rules), other) == []


@pytest.mark.parametrize(
    "rules", ["a read; a read", "!a read; !a read", "a/* read; a/b read", "a read; !a read"]
)
def test_rule_without_effect_is_reported_once(rules: str) -> None:
    (warning,) = review(parse(rules))
    assert "has no effect" in warning


@pytest.mark.parametrize(
    ("old", "new", "example"),
    [
        ("a/* read", "* read", "read on '+'"),
        ("a/* read; !a/b read", "a/* read", "read on 'a/b'"),
        ("a delete", "a delete destroy", "destroy on 'a'"),
        ("!a/* read", "", "read on 'a/+'"),
        ("* read write", "a/* read", None),
        ("a/* read", "a/* read; !a/b read", None),
        ("a/* read", "", None),
    ],
)
def test_growth_is_reported_with_an_example(old: str, new: str, example: str | None) -> None:
    warnings = review_change("dev", {"dev": parse(old)}, {"dev": parse(new)}, [])
    assert [w.partition("such as ")[2] for w in warnings] == ([example] if example else [])


def test_number_of_warnings_is_limited() -> None:
    rules = parse("* read write;" + ";".join(f"k{number} read" for number in range(30)))
    assert len(review(rules)) == MAX_WARNINGS


@pytest.mark.full
def test_remedies_of_random_policies_remove_only_what_they_name() -> None:
    rng, count = Random(1), 0
    patterns = ["*", "a/*", "a/+", "a/b", "+/b", "a/b/*", "+/b/*", "a/+/a", "b"]
    for _ in range(400):
        rules = tuple(
            Rule(
                rng.choice(patterns),
                tuple(rng.sample(("read", "write", "delete", "destroy"), rng.randint(1, 3))),
                rng.choice((Effect.ALLOW, Effect.ALLOW, Effect.DENY)),
            )
            for _ in range(3)
        )
        for remedy in remedies(review(rules)):
            count += 1
            before, after = permissions(rules), permissions((*rules, remedy))
            lost_verbs = {verb for verb, _ in before - after}
            assert after < before
            assert all(matches(remedy.pattern, key) for _, key in before - after), (rules, remedy)
            assert lost_verbs - {"destroy"} <= set(remedy.verbs) <= lost_verbs, (rules, remedy)
    assert count > 50
