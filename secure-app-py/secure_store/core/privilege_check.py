"""Searches over all possible keys, such as whether one set of roles allows more than another.

A token must not create a token with more permissions than it has itself. Comparing role names is
not enough, because a different role may grant less, and a wide pattern may cover a narrow one. This
module therefore walks both compiled policies in parallel, over every class of keys that they can
distinguish. At each level, it tries every literal segment that either policy mentions, and one
segment that neither mentions.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce

from secure_store.core.policy import VERBS, CompiledRules, TrieNode, Verb

MAX_STEPS = 50_000
_UNMENTIONED_SEGMENT = "+"  # No pattern has this segment as a literal.

# The state of a trie search after some segments, from most to least specific. A trie node may still
# yield a decision. A bool is the decision of a `*` rule, which applies to any further segments.
_SearchState = tuple[TrieNode | bool, ...]


def exceeds_permissions(child: CompiledRules, parent: CompiledRules) -> bool:
    """Return whether `child` allows any operation that `parent` denies.

    To fail safe, this also returns True if the comparison needs more than `MAX_STEPS` steps.
    """
    return any(find_excess(verb, child, parent) for verb in VERBS)


def find_excess(verb: Verb, child: CompiledRules, parent: CompiledRules) -> str | None:
    """Return a key on which only `child` allows `verb`, or None if there is no such key.

    A `+` in the result stands for any segment that neither policy mentions there. To fail safe, the
    result is `*` if the comparison needs more than `MAX_STEPS` steps.
    """
    start = ((child.root(verb),), (parent.root(verb),))
    seen: set[tuple[_SearchState, _SearchState]] = {start}
    stack: list[tuple[str, _SearchState, _SearchState]] = [("", *start)]
    steps = 0
    while stack:
        prefix, child_state, parent_state = stack.pop()
        for segment in _segments_to_try(child_state, parent_state):
            steps += 1
            if steps > MAX_STEPS:
                return "*"
            next_states = (_step(child_state, segment), _step(parent_state, segment))
            if _decision(next_states[0]) and not _decision(next_states[1]):
                return prefix + segment or "*"  # The empty key is invalid, and would be false.
            if not next_states[0] or next_states[1][:1] == (True,) or next_states in seen:
                continue  # Below this prefix, the child has nothing or the parent has everything.
            if all(isinstance(item, bool) for item in (*next_states[0], *next_states[1])):
                continue  # All longer keys get the same decisions.
            seen.add(next_states)
            stack.append((f"{prefix}{segment}/", *next_states))
    return None


def allow_any_key_below(policies: Iterable[CompiledRules], verb: Verb, folder: str) -> bool:
    """Return whether all `policies` allow `verb` on some common key below a folder such as `a/b`.

    To fail safe, this returns False if the search needs more than `MAX_STEPS` steps.
    """
    roots: list[_SearchState] = [(policy.root(verb),) for policy in policies]
    stack = [tuple(reduce(_step, folder.split("/"), root) for root in roots)]
    seen, steps = set(stack), 0
    while stack and steps < MAX_STEPS:
        states = stack.pop()
        for segment in _segments_to_try(*states):
            steps += 1
            next_states = tuple(_step(state, segment) for state in states)
            if all(map(_decision, next_states)):
                return True
            if all(next_states) and next_states not in seen:
                seen.add(next_states)
                stack.append(next_states)
    return False


def _segments_to_try(*states: _SearchState) -> list[str]:
    nodes = (node for state in states for node in state if not isinstance(node, bool))
    return sorted({_UNMENTIONED_SEGMENT}.union(*(node.literal for node in nodes)))


def _step(state: _SearchState, segment: str) -> _SearchState:
    """Advance a search by one segment.

    Anything after a `*` decision is unreachable and is dropped.
    """
    next_state: list[TrieNode | bool] = []
    for item in state:
        if isinstance(item, bool):
            next_state.append(item)
            break
        literal = item.literal.get(segment)
        if literal is not None:
            next_state.append(literal)
        if item.plus is not None:
            next_state.append(item.plus)
        if item.star is not None:
            next_state.append(item.star)
            break
    return tuple(next_state)


def _decision(state: _SearchState) -> bool:
    """Return the decision for a key that ends at this search state."""
    for item in state:
        decision = item if isinstance(item, bool) else item.exact
        if decision is not None:
            return decision
    return False
