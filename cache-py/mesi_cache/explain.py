"""What happens to a line and between nodes, in the words of the textbook's MESI table."""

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

# States on the way between two of the textbook's: which of them a reader or writer still meets.
_LETTER = {"IS_D": "I", "IS_D_I": "I", "IM_D": "I", "SM_D": "S", "MI_A": "I", "EI_A": "I",
           "SI_A": "I", "II_A": "I"}  # fmt: skip

_REASONS = {
    "data_s": "read here, and others may have it",
    "data_e": "read here, and nobody else has it",
    "data_m": "written here",
    "commit": "written here",
    "evict": "its slot is needed, or this node stops",
    "erased": "deleted here",
    "refused": "its home took it back",
    "ask_home": "only its home knows",
    "passed": "its own deadline is near",
    "lost": "its home began anew",
    "give_up": "nobody waits for it any more",
    "data_dead": "written elsewhere meanwhile",
}


def letter(state: str) -> str:
    """M, E, S or I."""
    return _LETTER.get(state, state)


def transition(note: Transition) -> str | None:
    """`nama-kota: S -> I, nodeA writes`; None if it is the same letter as before."""
    before, after = letter(note.before), letter(note.after)
    if before == after:
        return None
    does = "reads" if note.event == "fetch_keep" else "writes"
    whose = f"{note.origin} {does}" if note.origin else "its home takes it back"
    reason = _REASONS.get(note.event, whose)
    return f"{note.key}: {before} -> {after}, {reason}"


def message(to: str, sent: Message, name: Name) -> str | None:
    """What this node tells a member, as the directory protocol calls it; None for what is about no
    key."""
    other = name(to)
    match sent:
        case GetS(key):
            return f"{key}: asks its home {other} for a copy to read (GetS)"
        case GetM(key):
            return f"{key}: asks its home {other} to write (GetM)"
        case Inv(key, _, ""):
            return f"{key}: {other} is silent until its lease is over: its copy is void (Inv)"
        case Inv(key, _, origin):
            return f"{key}: {origin} writes, {other} shall drop its copy (Inv)"
        case InvAck(key):
            return f"{key}: has no copy any more, tells its home {other} (InvAck)"
        case Fetch(key, _, keep, origin):
            left = "keeps a shared copy" if keep else "keeps none"
            does = "reads" if keep else "writes"
            return f"{key}: {origin or 'somebody'} {does}, its owner {other} {left} (Fetch)"
        case FetchAck(key):
            return f"{key}: owns it no more, tells its home {other} (FetchAck)"
        case Grant(key, _, _, state):
            return f"{key}: {other} gets it in state {state} (Grant)"
        case Put(key, _, state):
            return f"{key}: gives its {state} copy back to its home {other} (Put{state})"
        case Backup(key):
            return f"{key}: tells its home {other} the new value (Backup)"
        case _:
            return None
