"""The *scope* of a watch: a digest of the rules that decide which keys under its prefix it sees.

A watch skips the changes that its token may not read, so a change of scope can leave a gap. The
scope depends only on rules. If it depended on the skipped changes, it would reveal hidden keys.
"""

import hashlib
from collections.abc import Iterable

import msgspec

from secure_store.core.access.policy import Effect, Rule, matches, normalize

UNRESTRICTED = ""  # The scope of a watch that sees every key under its prefix.


def compute_scope(prefix: str, rule_sets: Iterable[Iterable[Rule]]) -> str:
    """Return the scope of a watch whose reads each of `rule_sets` must allow."""
    restrictions = set()
    for rules in rule_sets:
        decisions = {
            (rule.pattern, rule.effect is Effect.ALLOW)
            for rule in rules
            if "read" in rule.verbs and _may_apply(rule, prefix)
        }
        has_denial = not all(allows for _, allows in decisions)
        if has_denial or not any(_matches_every_key(pattern, prefix) for pattern, _ in decisions):
            restrictions.add(tuple(sorted(decisions)))
    if not restrictions:
        return UNRESTRICTED
    return hashlib.sha256(msgspec.json.encode(sorted(restrictions))).hexdigest()[:16]


def _may_apply(rule: Rule, prefix: str) -> bool:
    # A deny rule also matches the normalized keys, which all start with the normalized prefix.
    return _matches_some_key(rule.pattern, prefix) or (
        rule.effect is Effect.DENY and _matches_some_key(rule.pattern, normalize(prefix))
    )


def _matches_every_key(pattern: str, prefix: str) -> bool:
    return pattern.endswith("*") and matches(pattern, prefix)


def _matches_some_key(pattern: str, prefix: str) -> bool:
    *folders, partial_segment = prefix.split("/")
    for index, segment in enumerate(pattern.split("/")):
        if segment == "*":
            return True
        if index == len(folders):
            return segment == "+" or segment.startswith(partial_segment)
        if segment not in ("+", folders[index]):
            return False
    return False
