"""Display of Raft nodes and messages for `--step` and `--html`. See `testkit.visualize`."""

from __future__ import annotations

from typing import Any

from lock_manager.core.raft import AppendEntries, AppendReply, RaftCore, RequestVote, VoteReply
from testkit.visualize import Box, Message, Row, format_fields

LEGEND = (
    "As in the paper, a log shows the term of each entry. An entry is drawn as settled once its "
    "node knows that it is committed. Pairs are (term, index)."
)
ENTRIES_SHOWN = 12
# The color of each role, as an index into the viewer's palette.
TONES = {"leader": 3, "candidate": 2, "pre_candidate": 6}


def row(core: RaftCore, prefix: str) -> Row:
    """Describe the state of a core. Node names are `prefix` followed by the node's ID."""
    hidden = max(core.snapshot_index, core.last_index - ENTRIES_SHOWN)
    label = "snapshot" if hidden == core.snapshot_index else "entries"
    log = [Box(f"{label} 1-{hidden}", 0, hidden <= core.commit_index)] if hidden else []
    for index in range(hidden + 1, core.last_index + 1):
        term = core.entry_term(index) or 0
        log.append(Box(str(term), term, index <= core.commit_index))
    role = str(core.role)
    return {
        "state": (Box(role.replace("_", "-"), TONES.get(role, 0)),),
        "term": str(core.term),
        "vote": "-" if core.voted_for is None else f"{prefix}{core.voted_for}",
        "log": tuple(log),
        "commit": str(core.commit_index),
    }


def node_row(node: Any) -> Row:
    """Describe the state of a simulated node."""
    return row(node.core, "n")


def message(source: str, target: str, sent: Any) -> Message:
    """Describe a Raft message."""
    sent = getattr(sent, "message", sent)  # Unwrap an Envelope from wipe_harness.
    kind = type(sent).__name__
    match sent:
        case RequestVote():
            kind = "PreVote" if sent.pre_vote else kind
            detail = f"my log ends at ({sent.last_term}, {sent.last_index})"
        case VoteReply():
            kind = "PreVoteReply" if sent.pre_vote else kind
            detail = "granted" if sent.granted else "denied"
        case AppendEntries():
            entries = " ".join(f"({entry.term}, {entry.index})" for entry in sent.entries[:3])
            if len(sent.entries) > 3:
                entries += f" and {len(sent.entries) - 3} more"
            after = f"({sent.prev_term}, {sent.prev_index})"
            detail = f"{entries or 'no entries'} after {after}, commit {sent.commit}"
        case AppendReply():
            detail = f"matches up to {sent.match_index}" if sent.success else "rejected"
        case _:
            detail = format_fields(
                sent, "sender", "to", "term", "data", "configuration", "stamp_ms"
            )
    return Message(source, target, kind, f"term {sent.term}: {detail}".removesuffix(": "))
