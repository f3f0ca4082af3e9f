"""Searches over all possible keys, such as whether one set of roles allows more than another.

A token must not create a token with more permissions than it has itself. Comparing role names is
not enough, because a different role may grant less, and a wide pattern may cover a narrow one. This
module therefore walks both compiled policies in parallel, over every class of keys that they can
distinguish. At each level, it tries every literal segment that either policy mentions, and one
segment that neither mentions.

The searches compare keys as written, so they miss that a deny rule for `a/*` also denies `/a/b`. A
token gains nothing from that, because each of its requests must also pass its creators' rules.
"""

from collections.abc import Iterable
from functools import reduce

from secure_store.core.access.policy import VERBS, CompiledRules, TrieNode, Verb

MAX_STEPS = 50_000
_UNMENTIONED_SEGMENT = "+"  # No pattern has this segment as a literal.

# The state of a trie search after some segments, from most to least specific. A trie node may still
# yield a decision. A bool is the decision of a `*` rule, which applies to any further segments.
type _SearchState = tuple[TrieNode | bool, ...]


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
    return _find_key(((child.root(verb),), (parent.root(verb),)), (True, False), if_too_long="*")


def allow_any_key_below(policies: Iterable[CompiledRules], verb: Verb, folder: str) -> bool:
    """Return whether all `policies` allow `verb` on some common key below a folder such as `a/b`.

    To fail safe, this returns False if the search needs more than `MAX_STEPS` steps.
    """
    roots: list[_SearchState] = [(policy.root(verb),) for policy in policies]
    start = tuple(reduce(_step, folder.split("/"), root) for root in roots)
    return _find_key(start, (True,) * len(start), if_too_long=None) is not None


def _find_key(
    start: tuple[_SearchState, ...], decisions: tuple[bool, ...], *, if_too_long: str | None
) -> str | None:
    """Return further segments on which the searches make these decisions, or None if none exist."""
    seen, stack, steps = {start}, [("", start)], 0
    while stack:
        prefix, states = stack.pop()
        for segment in _segments_to_try(*states):
            if (steps := steps + 1) > MAX_STEPS:
                return if_too_long
            next_states = tuple(_step(state, segment) for state in states)
            if tuple(map(_decision, next_states)) == decisions:
                return prefix + segment or "+"  # The empty key is invalid, and would be false.
            if next_states not in seen and _may_decide_below(next_states, decisions):
                seen.add(next_states)
                stack.append((f"{prefix}{segment}/", next_states))
    return None


def _may_decide_below(states: tuple[_SearchState, ...], decisions: tuple[bool, ...]) -> bool:
    """Return whether a longer key may get these decisions, although the current one does not."""
    # A search that is empty denies every longer key, and one that starts with True allows them all.
    return any(isinstance(item, TrieNode) for state in states for item in state) and all(
        state if must_allow else state[:1] != (True,)
        for state, must_allow in zip(states, decisions, strict=True)
    )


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
