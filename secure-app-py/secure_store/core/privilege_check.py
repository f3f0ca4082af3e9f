"""Detection of privilege escalation: whether one set of roles allows more than another.

A token must not create a token with more permissions than it has itself. Comparing role names is
not enough, because a different role may grant less, and a wide pattern may cover a narrow one. This
module therefore walks both compiled policies in parallel, over every class of keys that they can
distinguish. At each level, it tries every literal segment that either policy mentions, and one
segment that neither mentions.
"""

from __future__ import annotations

from secure_store.core.policy import VERBS, Branch, CompiledRules, Verb

MAX_STEPS = 50_000
_OTHER = "\0"  # No valid pattern contains this segment.

# The state of a trie search after some segments, from most to least specific. A trie node may still
# yield a decision. A bool is the decision of a `*` rule, which applies to any further segments.
_Left = tuple[Branch | bool, ...]


def outranks(child: CompiledRules, parent: CompiledRules) -> bool:
    """Return whether `child` allows any operation that `parent` denies.

    To fail safe, this also returns True if the comparison needs more than `MAX_STEPS` steps.
    """
    return any(_exceeds(verb, child, parent) for verb in VERBS)


def _exceeds(verb: Verb, child: CompiledRules, parent: CompiledRules) -> bool:
    start = ((child.root(verb),), (parent.root(verb),))
    seen: set[tuple[_Left, _Left]] = {start}
    waiting: list[tuple[_Left, _Left]] = [start]
    steps = 0
    while waiting:
        mine, theirs = waiting.pop()
        for segment in _segments(mine, theirs):
            steps += 1
            if steps > MAX_STEPS:
                return True
            after = (_step(mine, segment), _step(theirs, segment))
            if _verdict(after[0]) and not _verdict(after[1]):
                return True
            if not after[0] or after[1][:1] == (True,) or after in seen:
                continue  # Below this prefix, the child has nothing or the parent has everything.
            if all(isinstance(x, bool) for x in (*after[0], *after[1])):
                continue  # All longer keys get the same decisions.
            seen.add(after)
            waiting.append(after)
    return False


def _segments(mine: _Left, theirs: _Left) -> set[str]:
    return {_OTHER}.union(
        *(branch.literal for branch in (*mine, *theirs) if not isinstance(branch, bool))
    )


def _step(left: _Left, segment: str) -> _Left:
    """Advance a search by one segment.

    Anything after a `*` decision is unreachable and is dropped.
    """
    after: list[Branch | bool] = []
    for each in left:
        if isinstance(each, bool):
            after.append(each)
            break
        literal = each.literal.get(segment)
        if literal is not None:
            after.append(literal)
        if each.plus is not None:
            after.append(each.plus)
        if each.star is not None:
            after.append(each.star)
            break
    return tuple(after)


def _verdict(left: _Left) -> bool:
    """Return the decision for a key that ends at this search state."""
    for each in left:
        verdict = each if isinstance(each, bool) else each.here
        if verdict is not None:
            return verdict
    return False
