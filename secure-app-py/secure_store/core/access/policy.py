"""Authorization: rules over key patterns, with default deny.

A key is a path of segments, such as `a/b/c`. A pattern is also a path, and each of its segments is
one of:

* A literal, which matches itself.
* `+`, which matches exactly one segment.
* `*`, which must come last and matches one or more segments.

For example, `a/*` matches `a/b` and `a/b/c`, but not `a` or `ab`.

Of the rules that name the verb and match the key, the most specific one decides. Patterns are
compared segment by segment from the left. A literal beats `+`, which beats `*`. If equally specific
rules disagree, deny wins. If no rule matches, the request is denied.

Each verb is decided separately, so only a deny rule restricts a wider allow rule. This differs from
Vault, where the most specific path decides all verbs. `policy_review` warns about that difference.

The one exception is that a rule which denies `delete` also denies `destroy`.

Keys and patterns may have empty and `.` segments, as in `/app/db`. The *normalized* form of a path
omits them. An allow rule matches only as written. A deny rule also matches if the normalized forms
match, so that a stray slash in the pattern or in the key cannot disable it.
"""

import re
from collections.abc import Iterable, Sequence
from enum import Enum
from functools import lru_cache
from typing import Literal

import msgspec

from secure_store.core.internal_keys import INTERNAL_PREFIX

type Verb = Literal["read", "write", "delete", "list", "audit", "admin", "destroy"]
VERBS: tuple[Verb, ...] = ("read", "write", "delete", "list", "audit", "admin", "destroy")

MAX_KEY_BYTES = 256
MAX_RULES = 256
MAX_ROLE_CHARACTERS = 64
MAX_COMPILED_ROLE_SETS = 1024
MAX_CACHED_DECISIONS = 8_192  # The cache is cleared whenever a policy changes.


class Effect(Enum):
    """Whether a rule allows or denies the requests that it matches."""

    ALLOW = "allow"
    DENY = "deny"


class Rule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A policy rule, which allows or denies `verbs` on the keys that match `pattern`.

    Attributes:
        pattern: A key, in which `+` matches one segment and a final `*` matches the rest. It must
            not end with `/`. A deny rule ignores empty and `.` segments, here and in the key.
            Example: "billing/*"
        verbs: The operations that the rule applies to. Example: ["read", "list"]
        effect: Whether the rule allows or denies them.
    """

    pattern: str
    verbs: tuple[Verb, ...]
    effect: Effect = Effect.ALLOW


class PolicyError(ValueError):
    """A key, pattern or role name is invalid."""


def check_path(path: str, label: str) -> None:
    """Raise `PolicyError` unless `path` is 1 to 256 bytes of printable text without `..`.

    An ambiguous key such as `a/../b` could bypass a rule. A line break could forge a log line. Lone
    surrogates cannot be encoded for storage.
    """
    try:
        size = len(path.encode())
    except UnicodeEncodeError:
        raise PolicyError(f"{label} is not valid Unicode text") from None
    if size == 0:
        raise PolicyError(f"{label} must not be empty")
    if size > MAX_KEY_BYTES:
        raise PolicyError(f"{label} must be at most {MAX_KEY_BYTES} bytes")
    if not path.isprintable():
        raise PolicyError(f"{label} must not contain control characters")
    if path == ".." or ".." in path.split("/"):
        raise PolicyError(f"{label} must not contain '..'")


def check_key(key: str) -> None:
    """Raise `PolicyError` unless `key` is a valid key."""
    check_path(key, "key")


def has_irregular_segment(key: str) -> bool:
    """Return whether a key has an empty or `.` segment, which a URL path cannot express."""
    return not {"", "."}.isdisjoint(key.split("/"))


def normalize(path: str) -> str:
    """Return a key or a pattern without its empty and `.` segments."""
    return "/".join([segment for segment in path.split("/") if segment not in ("", ".")])


def contains_path(folder: str, path: str) -> bool:
    """Return whether `path` is `folder` itself or is below it."""
    return f"{path}/".startswith(f"{folder}/")


def check_pattern(pattern: str) -> None:
    """Raise `PolicyError` unless `pattern` is a valid path with correctly placed wildcards."""
    check_path(pattern, "pattern")
    segments = pattern.split("/")
    for index, segment in enumerate(segments):
        if segment == "*" and index != len(segments) - 1:
            raise PolicyError("pattern may have '*' only as its last segment")
        if segment not in ("+", "*") and ("*" in segment or "+" in segment):
            raise PolicyError("pattern may have '+' and '*' only as whole segments")


def matches(pattern: str, key: str) -> bool:
    """Return whether a valid pattern matches a valid key."""
    pattern_segments = pattern.split("/")
    key_segments = key.split("/")
    for index, segment in enumerate(pattern_segments):
        if segment == "*":
            return len(key_segments) > index
        if index >= len(key_segments) or (segment not in ("+", key_segments[index])):
            return False
    return len(key_segments) == len(pattern_segments)


@lru_cache(maxsize=1024)  # The review of a policy compares every pair of rules.
def specificity(pattern: str) -> tuple[int, ...]:
    """Return a sort key that orders patterns from most to least specific."""
    return tuple(2 if s == "*" else 1 if s == "+" else 0 for s in pattern.split("/"))


def covers(pattern: str, other: str) -> bool:
    """Return whether `pattern` matches every key that `other` matches."""
    # As a key, a wildcard of `other` matches only a wildcard. Its `*` must not match a `+`.
    return matches(pattern, other) and (pattern.endswith("*") or not other.endswith("*"))


def with_normalized_denials(rules: Sequence[Rule]) -> list[Rule]:
    """Return the rules, and a normalized copy of each deny rule that is not in that form.

    A pattern that ends with a slash may mean a key or a folder, so its copies deny both.
    """
    result = list(rules)
    for rule in rules:
        if rule.effect is Effect.DENY and has_irregular_segment(rule.pattern):
            endings = ("", "*") if rule.pattern.endswith("/") else ("",)
            result += (Rule(normalize(rule.pattern + e), rule.verbs, rule.effect) for e in endings)
    return result


def effective_rules(rules: Sequence[Rule]) -> list[Rule]:
    """Return the rules with the denials that they imply: normalized ones, and of `destroy`."""
    rules = with_normalized_denials(rules)
    implied = [
        Rule(rule.pattern, ("destroy",), Effect.DENY)
        for rule in rules
        if "delete" in rule.verbs and rule.effect is Effect.DENY
    ]
    return [*rules, *implied]


def find_deciding_rule(rules: Iterable[Rule], verb: Verb, key: str) -> Rule | None:
    """Return the rule that decides `verb` on `key` as written, or None if no rule matches."""
    matching = [rule for rule in rules if verb in rule.verbs and matches(rule.pattern, key)]
    return min(
        matching,
        key=lambda rule: (specificity(rule.pattern), rule.effect is Effect.ALLOW),
        default=None,
    )


def find_effective_rule(rules: Sequence[Rule], verb: Verb, key: str) -> Rule | None:
    """Return the rule that decides a request, or None if no rule matches.

    `rules` must come from `effective_rules`. An allow rule that decides the key as written must
    also be more specific than every deny rule that matches the normalized key.

    This scans all rules. Request handling uses the faster `PolicySet`.
    """
    rule = find_deciding_rule(rules, verb, key)
    if rule is None or rule.effect is Effect.DENY:
        return rule
    denial = find_deciding_rule((r for r in rules if r.effect is Effect.DENY), verb, normalize(key))
    if denial and specificity(denial.pattern) <= specificity(normalize(rule.pattern)):
        return denial
    return rule


def is_allowed(rules: Sequence[Rule], verb: Verb, key: str) -> bool:
    """Return whether the rules allow `verb` on `key`."""
    rule = find_effective_rule(rules, verb, key)
    return rule is not None and rule.effect is Effect.ALLOW


class TrieNode(msgspec.Struct, eq=False):
    """A node in the trie of a compiled policy.

    Attributes:
        literal: The children for literal segments.
        plus: The child for a `+` segment.
        star: The decision of a `*` rule at this position, if any.
        exact: The decision for a key that ends at this node, if any.
    """

    literal: dict[str, TrieNode] = {}
    plus: TrieNode | None = None
    star: bool | None = None
    exact: bool | None = None


class CompiledRules:
    """The rules of a set of roles, compiled to one trie per verb.

    The cost of a decision depends on the depth of the key, not on the number of rules. The search
    tries a literal, then `+`, then `*`, so the first decision that it finds is the most specific
    one. If two rules have the same pattern, deny wins.

    A trie compares segments as written. For a key that is not normalized, a second trie holds only
    the deny rules. If one of those matches the normalized key, a scan of the rules decides.
    """

    __slots__ = ("_denials", "_roots", "_rules")

    def __init__(self, rules: Sequence[Rule]) -> None:
        self._rules = rules
        self._roots: dict[str, TrieNode] = {verb: TrieNode() for verb in VERBS}
        self._denials: dict[str, TrieNode] = {verb: TrieNode() for verb in VERBS}
        for rule in rules:
            allow = rule.effect is Effect.ALLOW
            for verb in rule.verbs:
                self._insert(self._roots[verb], rule.pattern.split("/"), allow)
                if not allow:
                    self._insert(self._denials[verb], rule.pattern.split("/"), allow)

    @staticmethod
    def _insert(node: TrieNode, segments: list[str], allow: bool) -> None:
        """Add the decision for a pattern's segments to the trie whose root is `node`."""
        for segment in segments:
            if segment == "*":
                node.star = allow if node.star is None else node.star and allow
                return
            if segment == "+":
                node.plus = node.plus or TrieNode()
                node = node.plus
            else:
                node = node.literal.setdefault(segment, TrieNode())
        node.exact = allow if node.exact is None else node.exact and allow

    def root(self, verb: Verb) -> TrieNode:
        """Return the trie for one verb."""
        return self._roots[verb]

    def allows(self, verb: Verb, key: str) -> bool:
        """Return whether `verb` on `key` is allowed. The result always equals `is_allowed()`."""
        if (
            has_irregular_segment(key)
            and self._search(self._denials[verb], normalize(key).split("/"), 0) is not None
        ):
            return is_allowed(self._rules, verb, key)
        return self._search(self._roots[verb], key.split("/"), 0) or False

    def _search(self, node: TrieNode, segments: list[str], depth: int) -> bool | None:
        """Return the decision below `node` for `segments[depth:]`, or None if no rule matches."""
        if depth == len(segments):
            return node.exact
        literal = node.literal.get(segments[depth])
        if literal is not None:
            decision = self._search(literal, segments, depth + 1)
            if decision is not None:
                return decision
        if node.plus is not None:
            decision = self._search(node.plus, segments, depth + 1)
            if decision is not None:
                return decision
        return node.star


BUILT_IN_ROLES: dict[str, tuple[Rule, ...]] = {
    "admin": (Rule("*", VERBS),),
    "user": (Rule("*", ("read", "list")),),
}


class PolicySet:
    """The rules of all roles, with a cache of decisions. An undefined role grants nothing."""

    def __init__(self, roles: dict[str, tuple[Rule, ...]] | None = None) -> None:
        self.roles: dict[str, tuple[Rule, ...]] = dict(BUILT_IN_ROLES if roles is None else roles)
        self.stored: dict[str, tuple[Rule, ...]] = {}  # The roles that `put` has set.
        self.file_roles: dict[str, tuple[Rule, ...]] = {}
        self._compiled: dict[tuple[str, ...], CompiledRules] = {}
        self._decisions: dict[tuple[tuple[str, ...], Verb, str], bool] = {}

    def put(self, role: str, rules: tuple[Rule, ...]) -> None:
        """Replace the rules of a role. They must have passed `check_rules`."""
        self.roles[role] = self.stored[role] = rules
        self._clear_caches()

    def delete(self, role: str) -> None:
        """Undo `put`, so that the role has its base rules again or becomes undefined."""
        if self.stored.pop(role, None) is not None:
            self.set_base_roles(self.file_roles)

    def base_rules(self, role: str) -> tuple[Rule, ...]:
        """Return the rules that a role has without a stored policy."""
        return self.file_roles.get(role, BUILT_IN_ROLES.get(role, ()))

    def set_base_roles(self, roles: dict[str, tuple[Rule, ...]]) -> None:
        """Replace the roles from the policies file. Those that `put` has set take precedence."""
        self.file_roles = roles
        self.roles = {**BUILT_IN_ROLES, **roles, **self.stored}
        self._clear_caches()

    def _clear_caches(self) -> None:
        self._compiled.clear()
        self._decisions.clear()

    def allows(self, roles: tuple[str, ...], verb: Verb, key: str) -> bool:
        """Return whether the combined rules of `roles` allow `verb` on `key`."""
        cache_key = (roles, verb, key)
        decision = self._decisions.get(cache_key)
        if decision is None:
            if len(self._decisions) >= MAX_CACHED_DECISIONS:
                self._decisions.clear()
            is_internal = key.startswith(INTERNAL_PREFIX)
            decision = not is_internal and self.compiled(roles).allows(verb, key)
            self._decisions[cache_key] = decision
        return decision

    def rules(self, roles: tuple[str, ...]) -> list[Rule]:
        """Return the combined effective rules of `roles`."""
        return effective_rules([rule for role in roles for rule in self.roles.get(role, ())])

    def compiled(self, roles: tuple[str, ...]) -> CompiledRules:
        """Return the combined rules of `roles` in compiled form."""
        compiled = self._compiled.get(roles)
        if compiled is None:
            compiled = self._compiled[roles] = CompiledRules(self.rules(roles))
            if len(self._compiled) > MAX_COMPILED_ROLE_SETS:
                self._compiled = {roles: compiled}
        return compiled


def check_role_name(role: str) -> None:
    """Raise `PolicyError` unless `role` is a valid role name.

    A name starts with a letter and has up to 64 characters from `a-z 0-9 . _ -`. Uppercase is
    excluded so that two roles cannot differ only in case.
    """
    if len(role) > MAX_ROLE_CHARACTERS or not re.fullmatch(r"[a-z][a-z0-9._-]*", role):
        raise PolicyError(
            f"role must be 1 to {MAX_ROLE_CHARACTERS} of a-z 0-9 . _ - and start with a letter"
        )


def check_rules(rules: tuple[Rule, ...]) -> None:
    """Raise `PolicyError` if there are too many rules, or a rule has a bad pattern or no verb."""
    if len(rules) > MAX_RULES:
        raise PolicyError(f"a role may have at most {MAX_RULES} rules")
    for rule in rules:
        check_pattern(rule.pattern)
        if not rule.verbs:
            raise PolicyError("verbs must name at least one verb")


def check_new_rules(rules: tuple[Rule, ...]) -> None:
    """Raise `PolicyError` unless the rules pass `check_rules` and no pattern ends with a slash.

    Stored policies and policies files may contain such a pattern, and must not stop a node.
    """
    check_rules(rules)
    for rule in rules:
        if rule.pattern.endswith("/"):
            raise PolicyError(
                f"pattern {rule.pattern!r} must not end with '/': write {rule.pattern + '*'!r} for "
                "the keys in that folder, or remove the slash for a single key"
            )
