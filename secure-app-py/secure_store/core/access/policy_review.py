"""The check of a change of policy, which finds rules without effect and access that grows.

Each verb is decided separately, so an allow rule never takes a verb away. In Vault, the most
specific path decides all verbs, and a policy that was translated from there can allow more than
its author expects. The check only warns, and has no influence on any decision.

Stored policies depend on the separate decisions, so the store cannot adopt Vault's rule. The API
and the policies file use the same check. It compares every pair of rules, so the node runs it in a
thread.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, zip_longest

import msgspec

from secure_store.core.access.policy import (
    MAX_KEY_BYTES,
    VERBS,
    CompiledRules,
    Effect,
    PolicySet,
    Rule,
    Verb,
    covers,
    effective_rules,
    is_allowed,
    specificity,
    with_normalized_denials,
)
from secure_store.core.access.privilege_check import exceeds_permissions, find_excess

MAX_WARNINGS = 20  # For each role.
MAX_RULE_PAIRS = 250_000  # Enough for the largest policy. It bounds the work for sets of roles.

type Policies = Mapping[str, tuple[Rule, ...]]


def review_change(
    role: str, before: Policies, after: Policies, role_sets: Iterable[tuple[str, ...]]
) -> list[str]:
    """Return the warnings about one role's change. This can take a second for a large policy.

    Args:
        role: The role that changes.
        before: The rules of all roles before the change.
        after: The rules of all roles after the change.
        role_sets: The roles of each token, whose rules apply together.
    """
    rules = after.get(role, ())
    # The role alone comes first, so that a warning names other roles only if they matter.
    combinations = [(role,), *sorted(roles for roles in role_sets if role in roles)]
    leaks = _find_leaks(role, PolicySet(dict(after)), combinations)
    redundant = (
        rule
        for rule in dict.fromkeys(rules)
        if all(leak[:2] != (role, rule) for leak in leaks) and _is_redundant(rule, rules)
    )
    return [
        *islice(_describe_growth(role, before[role], rules) if role in before else (), 1),
        *(
            f"in the role {owner!r}, the rule {_format(rule)} does not keep a token with "
            f"{' and '.join(map(repr, roles))} from using {', '.join(denial.verbs)} on "
            f"{denial.pattern!r}, because "
            + (
                "an allow rule never takes a verb away"
                if rule.effect is Effect.ALLOW
                else "a more specific allow rule wins"
            )
            + f". To deny that, add the rule {_format(denial)}"
            for (owner, rule, denial), roles in leaks.items()
        ),
        *(
            f"in the role {role!r}, the rule {_format(rule)} has no effect, because the role's "
            "other rules repeat it or override it"
            for rule in islice(redundant, MAX_WARNINGS)
        ),
    ][:MAX_WARNINGS]


def _describe_growth(role: str, old: Sequence[Rule], new: Sequence[Rule]) -> Iterator[str]:
    """Describe what a role newly allows, and then what it stops denying to other roles."""
    for other_rules, change in (
        ((), "now allows more than before"),
        ((Rule("*", VERBS),), "has stopped denying what a token's other roles may allow"),
    ):
        current, previous = (CompiledRules([*effective_rules(r), *other_rules]) for r in (new, old))
        if examples := [
            f"{verb} on {key!r}" for verb in VERBS if (key := find_excess(verb, current, previous))
        ]:
            yield f"the role {role!r} {change}, such as {', '.join(examples)}"


def _find_leaks(
    role: str, policies: PolicySet, combinations: Iterable[tuple[str, ...]]
) -> dict[tuple[str, Rule, Rule], tuple[str, ...]]:
    """Find the rules that seem to forbid a verb which an overlapping allow rule still grants.

    One of the two rules must belong to `role`.

    Returns:
        The roles of an affected token, for each tuple of a role, its rule, and the deny rule that
        would have the intended effect.
    """
    own_rules = set(policies.rules((role,)))
    pairs = (
        (roles, owner, rule, other)
        for roles in combinations
        for others in [policies.rules(roles)]
        for owner in roles
        for rule in with_normalized_denials(policies.roles.get(owner, ()))
        for other in others
    )
    leaks: dict[tuple[str, Rule, Rule], tuple[str, ...]] = {}
    for roles, owner, rule, other in islice(pairs, MAX_RULE_PAIRS):
        if (
            len(leaks) < MAX_WARNINGS
            and (owner == role or other in own_rules)
            and (pattern := _find_contested_keys(rule, other))
            and (verbs := _find_leaked_verbs(policies, roles, owner, rule, pattern))
        ):
            leaks.setdefault((owner, rule, Rule(pattern, verbs, Effect.DENY)), roles)
    return leaks


def _find_contested_keys(rule: Rule, other: Rule) -> str | None:
    """Return the pattern of the keys on which `other` may grant what `rule` seems to forbid.

    That requires `other` to be a more specific allow rule than a deny rule, or a less specific one
    than an allow rule. An allow rule that repeats no verb of `other` is clearly an addition.
    """
    if (
        other.effect is Effect.DENY
        or set(rule.verbs).isdisjoint(other.verbs)
        or (specificity(rule.pattern) < specificity(other.pattern)) != (rule.effect is Effect.ALLOW)
    ):
        return None
    segments = zip_longest(rule.pattern.split("/"), other.pattern.split("/"), fillvalue="*")
    pattern = "/".join(min(pair, key=specificity) for pair in segments)
    return pattern if covers(rule.pattern, pattern) and covers(other.pattern, pattern) else None


def _find_leaked_verbs(
    policies: PolicySet, roles: tuple[str, ...], owner: str, rule: Rule, pattern: str
) -> tuple[Verb, ...]:
    """Return the verbs that `rule` of the role `owner` seems to forbid, but `roles` allow."""
    rules, key = policies.roles[owner], _sample_key(pattern)
    # A verb that the role names for exactly these keys is a deliberate exception.
    verbs = tuple(
        verb
        for verb in VERBS
        if (verb in rule.verbs) == (rule.effect is Effect.DENY)
        and policies.compiled(roles).allows(verb, key)
        and not any(each.pattern == pattern and verb in each.verbs for each in rules)
        # Denying `delete` would deny `destroy` too.
        and (verb != "delete" or rule.effect is Effect.DENY or "destroy" not in rule.verbs)
    )
    # An allow rule that grants something is not mistaken for a restriction if it omits only `list`
    # or an administrative verb.
    is_minor = rule.effect is Effect.ALLOW and {"list", "audit", "admin"}.issuperset(verbs)
    return (
        ()
        if is_minor and not (verbs and roles == (owner,) and _is_redundant(rule, rules))
        else verbs
    )


def _is_redundant(rule: Rule, rules: Sequence[Rule]) -> bool:
    """Return whether a rule is a duplicate, or an allow rule that changes no decision of its role.

    A deny rule that denies nothing in its own role can still restrict a token's other roles.
    """
    complete, rest = effective_rules(rules), effective_rules([r for r in rules if r != rule])
    key = _sample_key(rule.pattern)
    return rules.count(rule) > 1 or (
        rule.effect is Effect.ALLOW
        # Next to a deny rule for other verbs, the rule documents what remains allowed.
        and not any(
            (each.pattern, each.effect) == (rule.pattern, Effect.DENY)
            and set(each.verbs).isdisjoint(rule.verbs)
            for each in rules
        )
        # This test of one key spares most rules the comparison of all keys.
        and all(is_allowed(complete, v, key) == is_allowed(rest, v, key) for v in rule.verbs)
        and not exceeds_permissions(CompiledRules(complete), CompiledRules(rest))
        and not exceeds_permissions(CompiledRules(rest), CompiledRules(complete))
    )


def _sample_key(pattern: str) -> str:
    """Return a key that matches only the patterns that cover `pattern`.

    No pattern has the literal segment `+`, and only a `*` matches this many segments.
    """
    return pattern.replace("*", "+/" * (MAX_KEY_BYTES // 2) + "+")


def _format(rule: Rule) -> str:
    return msgspec.json.encode(rule).decode()
