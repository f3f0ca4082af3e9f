"""One-line explanations of Raft and lock events, in the terms of the Raft paper."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lock_manager.core.locks.commands import Acquire, Command
from lock_manager.core.locks.replies import (
    Acquired,
    Deadlock,
    Expired,
    LeaseLost,
    LockBusy,
    NotHeld,
    Queued,
    Released,
    ReleasedMany,
    Reply,
    TimedOut,
)
from lock_manager.core.raft import (
    CommitAdvanced,
    ElectionStarted,
    EntriesAppended,
    EntriesRejected,
    LeaderChanged,
    Notification,
    SteppedDown,
    VoteCounted,
    VoteDecided,
    VoteReason,
    WonElection,
)

Name = Callable[[int], str]


def raft(note: Notification, name: Name) -> str | None:
    """Describe a Raft notification, or return `None` if it is reported elsewhere."""
    match note:
        case ElectionStarted():
            return election(note, name)
        case VoteDecided():
            return vote(note, name)
        case VoteCounted():
            return counted(note, name)
        case WonElection(term, votes):
            return f"WON election for term {term} with {votes} votes"
        case SteppedDown(term, reason):
            return f"stepped down as leader of term {term}: {reason}"
        case LeaderChanged(term, leader_id):
            following = "no leader" if leader_id is None else f"following {name(leader_id)}"
            return f"term {term}: {following}"
        case CommitAdvanced():
            return commit(note, name)
        case EntriesAppended():
            return taken(note, name)
        case EntriesRejected():
            return refused(note, name)
        case _:
            return None


def election(note: ElectionStarted, name: Name) -> str:
    """Describe the start of an election and its cause."""
    text = f"requesting {'pre-votes' if note.pre_vote else 'votes'} for term {note.term}"
    if note.leader_id is None:
        return text
    if note.transfer:
        return f"{text}: {name(note.leader_id)} is transferring leadership"
    if note.silent_ms is None:
        return f"{text}: the connection to {name(note.leader_id)} broke"
    return f"{text}: {name(note.leader_id)} has been silent for {note.silent_ms} ms"


def vote(note: VoteDecided, name: Name) -> str:
    """Describe this node's decision on a vote or pre-vote request."""
    candidate = name(note.candidate)
    if note.reason is VoteReason.GRANTED:
        voted = "would vote" if note.pre_vote else "voted"
        same = note.candidate_log == note.own_log
        as_new = "as up to date as mine" if same else f"newer than mine {note.own_log}"
        return (
            f"term {note.term}: {voted} for {candidate}, its log {note.candidate_log} is {as_new}"
        )
    other = "nobody" if note.other_node is None else name(note.other_node)
    why = {
        VoteReason.LEADER_ACTIVE: f"{other} is an active leader",
        VoteReason.STALE_TERM: "its term is out of date",
        VoteReason.ALREADY_VOTED: f"already voted for {other}",
        VoteReason.LOG_IS_BEHIND: f"its log {note.candidate_log} is older than mine {note.own_log}",
    }[note.reason]
    return f"term {note.term}: denied vote to {candidate}: {why}"


def counted(note: VoteCounted, name: Name) -> str:
    """Describe a vote reply that this candidate received."""
    if not note.granted:
        return f"term {note.term}: {name(note.voter)} denied its vote"
    votes = "would vote" if note.pre_vote else "votes"
    whom = "itself" if note.voter == note.candidate else "me"
    of = f"{note.votes} of {note.voters}"
    return f"term {note.term}: {name(note.voter)} {votes} for {whom}: {of}"


def commit(note: CommitAdvanced, name: Name) -> str:
    if note.stored_by:
        return f"commit {note.index}: stored on {_all(note.stored_by, name)}"
    return f"commit {note.index}: reported by the leader"


def taken(note: EntriesAppended, name: Name) -> str:
    first, leader = note.after[1] + 1, name(note.leader_id)
    entries = f"entry {first}" if first == note.last else f"entries {first} to {note.last}"
    text = f"log: appended {entries} from {leader} after matching entry {note.after}"
    if note.replaced is None:
        return text
    return f"{text}, replacing conflicting entries from index {note.replaced}"


def refused(note: EntriesRejected, name: Name) -> str:
    return (
        f"log: rejected entries from {name(note.leader_id)}: no match for the previous entry "
        f"{note.after}"
    )


def outcome(command: Command | None, answer: Reply | Queued) -> str | None:
    """Describe the result of a command, or return `None` if there is nothing to report.

    `command` is `None` for the result of a request that was waiting.
    """
    match answer:
        case Acquired(client_id, locks, token):
            names = ", ".join(f"{one.lock_name} ({one.lock_type})" for one in locks)
            return f"{names}: granted to {client_id}, fencing token {token}"
        case Queued() if isinstance(command, Acquire):
            names = ", ".join(ask.lock_name for ask in command.lock_requests)
            return f"{names}: {command.client_id} is waiting"
        case Released(lock_name, client_id):
            return f"{lock_name}: released by {client_id}"
        case ReleasedMany(count) if count:
            return f"released {count} locks"
        case LockBusy(lock_name, holders):
            who = " and ".join(holder.client_id for holder in holders) or "nobody yet"
            return f"{lock_name}: acquire rejected: held by {who}"
        case NotHeld(lock_name, client_id):
            return f"{lock_name}: release rejected: not held by {client_id}"
        case TimedOut(lock_name):
            return f"{lock_name}: a waiter timed out"
        case LeaseLost(lost):
            return f"{', '.join(lost)}: the lease was lost"
        case Deadlock(cycle):
            return f"deadlock prevented: {' waits for '.join((*cycle, cycle[0]))}"
        case _:
            return None


def expired(one: Expired) -> str:
    """Describe an expired hold."""
    why = "the grant was never delivered" if one.reaped else "the lease expired"
    return f"{one.lock_name}: revoked from {one.client_id}: {why}"


def _all(positions: Sequence[int], name: Name) -> str:
    *others, last = map(name, positions)
    return f"{', '.join(others)} and {last}" if others else last
