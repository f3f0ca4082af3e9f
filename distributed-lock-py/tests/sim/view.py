"""Display of Raft nodes and messages for `--step` and `--html`. See `testkit.visualize`."""

from typing import Any

from lock_manager.core.raft import AppendEntries, AppendReply, RaftCore, RequestVote, VoteReply
from testkit.visualize import Box, Message, Row, format_fields

LEGEND = (
    "As in the paper, a log shows the term of each entry. An entry is drawn as settled once its "
    "node knows that it is committed. Pairs are (term, index)."
)
MAX_VISIBLE_ENTRIES = 12
# The color of each role, as an index into the viewer's palette.
ROLE_COLORS = {"leader": 3, "candidate": 2, "pre_candidate": 6}


def row(core: RaftCore, prefix: str) -> Row:
    """Describe the state of a core. Node names are `prefix` followed by the node's ID."""
    last_hidden_index = max(core.state.log.snapshot.index, core.last_index - MAX_VISIBLE_ENTRIES)
    label = "snapshot" if last_hidden_index == core.state.log.snapshot.index else "entries"
    log = (
        [Box(f"{label} 1-{last_hidden_index}", 0, last_hidden_index <= core.commit_index)]
        if last_hidden_index
        else []
    )
    for index in range(last_hidden_index + 1, core.last_index + 1):
        term = core.entry_term(index) or 0
        log.append(Box(str(term), term, index <= core.commit_index))
    role = str(core.role)
    return {
        "state": (Box(role.replace("_", "-"), ROLE_COLORS.get(role, 0)),),
        "term": str(core.term),
        "vote": "-" if core.state.voted_for is None else f"{prefix}{core.state.voted_for}",
        "log": tuple(log),
        "commit": str(core.commit_index),
    }


def node_row(node: Any) -> Row:
    """Describe the state of a simulated node."""
    return row(node.core, "n")


def message(source: str, target: str, raft_message: Any) -> Message:
    """Describe a Raft message."""
    # Unwrap an Envelope from wipe_harness.
    raft_message = getattr(raft_message, "message", raft_message)
    kind = type(raft_message).__name__
    match raft_message:
        case RequestVote():
            kind = "PreVote" if raft_message.pre_vote else kind
            detail = f"my log ends at ({raft_message.last_term}, {raft_message.last_index})"
        case VoteReply():
            kind = "PreVoteReply" if raft_message.pre_vote else kind
            detail = "granted" if raft_message.granted else "denied"
        case AppendEntries():
            entries = " ".join(
                f"({entry.term}, {entry.index})" for entry in raft_message.entries[:3]
            )
            if len(raft_message.entries) > 3:
                entries += f" and {len(raft_message.entries) - 3} more"
            previous_entry = f"({raft_message.prev_term}, {raft_message.prev_index})"
            detail = (
                f"{entries or 'no entries'} after {previous_entry}, commit {raft_message.commit}"
            )
        case AppendReply():
            detail = (
                f"matches up to {raft_message.match_index}" if raft_message.success else "rejected"
            )
        case _:
            detail = format_fields(
                raft_message, "sender", "to", "term", "data", "configuration", "stamp_ms"
            )
    return Message(source, target, kind, f"term {raft_message.term}: {detail}".removesuffix(": "))
