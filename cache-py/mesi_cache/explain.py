"""Explanations of line transitions and messages in textbook MESI terms, for classroom logs."""

from __future__ import annotations

from collections.abc import Callable

from mesi_cache.core.messages import (
    Backup,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    Message,
    Put,
)
from mesi_cache.core.step import Transition

Name = Callable[[str], str]

# The stable state that each transient state looks like to a client.
_LETTER = {"IS_D": "I", "IS_D_I": "I", "IM_D": "I", "SM_D": "S", "MI_A": "I", "EI_A": "I",
           "SI_A": "I", "II_A": "I"}  # fmt: skip

_REASONS = {
    "data_s": "read locally, and other nodes may share it",
    "data_e": "read locally, and no other node has a copy",
    "data_m": "written locally",
    "commit": "written locally",
    "evict": "evicted to free a slot or at shutdown",
    "erased": "deleted locally",
    "refused": "the home rejected the write",
    "ask_home": "the home must check the idempotency key",
    "passed": "the value is about to expire",
    "lost": "the home restarted",
    "give_up": "the request was abandoned",
    "data_dead": "invalidated before the grant arrived",
}


def letter(state: str) -> str:
    """Return the MESI letter for a stable or transient state."""
    return _LETTER.get(state, state)


def transition(note: Transition) -> str | None:
    """Explain a transition, or return None if the MESI letter did not change.

    An example is `nama-kota: S -> I, nodeA writes`.
    """
    before, after = letter(note.before), letter(note.after)
    if before == after:
        return None
    does = "reads" if note.event == "fetch_keep" else "writes"
    whose = f"{note.origin} {does}" if note.origin else "revoked by the home"
    reason = _REASONS.get(note.event, whose)
    return f"{note.key}: {before} -> {after}, {reason}"


def message(to: str, sent: Message, name: Name) -> str | None:
    """Explain an outgoing message, or return None if it does not concern a key."""
    other = name(to)
    match sent:
        case GetS(key):
            return f"{key}: requests a readable copy from its home {other} (GetS)"
        case GetM(key):
            return f"{key}: sends a write to its home {other} (GetM)"
        case Inv(key, _, ""):
            return (
                f"{key}: the lease of {other} expired without a response, so its copy is "
                "invalid (Inv)"
            )
        case Inv(key, _, origin):
            return f"{key}: {origin} writes, so {other} must drop its copy (Inv)"
        case InvAck(key):
            return f"{key}: confirms the invalidation to its home {other} (InvAck)"
        case Fetch(key, _, keep, origin):
            left = "keeps a shared copy" if keep else "drops its copy"
            does = "reads" if keep else "writes"
            return f"{key}: {origin or 'a node'} {does}, so its owner {other} {left} (Fetch)"
        case FetchAck(key):
            return f"{key}: returns ownership to its home {other} (FetchAck)"
        case Grant(key, _, _, state):
            return f"{key}: grants state {state} to {other} (Grant)"
        case Put(key, _, state):
            return (
                f"{key}: reports the eviction of its {state} copy to its home {other} (Put{state})"
            )
        case Backup(key):
            return f"{key}: sends the new value to its home {other} (Backup)"
        case _:
            return None
