"""What happened, as the Raft paper would tell it: one sentence each, with the reason."""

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
    """What Raft noted; None for what is told elsewhere."""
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
            return f"no longer leader of term {term}: {reason}"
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
    text = f"asking for {'pre-votes' if note.pre_vote else 'votes'} in term {note.term}"
    if note.leader_id is None:
        return text
    if note.transfer:
        return f"{text}: {name(note.leader_id)} hands over"
    if note.silent_ms is None:
        return f"{text}: the connection with {name(note.leader_id)} broke"
    return f"{text}: {name(note.leader_id)} has been silent for {note.silent_ms} ms"


def vote(note: VoteDecided, name: Name) -> str:
    """A vote, or a pre-vote, that this node was asked for."""
    candidate = name(note.candidate)
    if note.reason is VoteReason.GRANTED:
        voted = "would vote" if note.pre_vote else "voted"
        same = note.candidate_log == note.own_log
        as_new = "as new as mine" if same else f"newer than mine {note.own_log}"
        return (
            f"term {note.term}: {voted} for {candidate}, its log {note.candidate_log} is {as_new}"
        )
    other = "nobody" if note.other_node is None else name(note.other_node)
    why = {
        VoteReason.LEADER_ACTIVE: f"{other} leads, and was heard lately",
        VoteReason.STALE_TERM: "that term is over",
        VoteReason.ALREADY_VOTED: f"already voted for {other}",
        VoteReason.LOG_IS_BEHIND: f"its log {note.candidate_log} is older than mine {note.own_log}",
    }[note.reason]
    return f"term {note.term}: refused {candidate}: {why}"


def counted(note: VoteCounted, name: Name) -> str:
    """An answer to this candidate."""
    if not note.granted:
        return f"term {note.term}: {name(note.voter)} does not vote for me"
    votes = "would vote" if note.pre_vote else "votes"
    whom = "itself" if note.voter == note.candidate else "me"
    of = f"{note.votes} of {note.voters}"
    return f"term {note.term}: {name(note.voter)} {votes} for {whom}: {of}"


def commit(note: CommitAdvanced, name: Name) -> str:
    if note.stored_by:
        return f"commit {note.index}: on {_all(note.stored_by, name)}"
    return f"commit {note.index}: the leader says so"


def taken(note: EntriesAppended, name: Name) -> str:
    first, leader = note.after[1] + 1, name(note.leader_id)
    entries = f"entry {first}" if first == note.last else f"entries {first} to {note.last}"
    text = f"log: {entries} from {leader}, after {note.after} as in its log"
    if note.replaced is None:
        return text
    return f"{text}; what was here from {note.replaced} on differs from {leader}'s, and goes"


def refused(note: EntriesRejected, name: Name) -> str:
    return f"log: refused {name(note.leader_id)}'s entries: {note.after}, before them, is not here"


def outcome(command: Command | None, answer: Reply | Queued) -> str | None:
    """What a command did to the locks, or what became of one that waited."""
    match answer:
        case Acquired(client_id, locks, token):
            names = ", ".join(f"{one.lock_name} ({one.lock_type})" for one in locks)
            return f"{names}: {client_id} has it, fencing token {token}"
        case Queued() if isinstance(command, Acquire):
            names = ", ".join(ask.lock_name for ask in command.lock_requests)
            return f"{names}: {command.client_id} waits for its turn"
        case Released(lock_name, client_id):
            return f"{lock_name}: {client_id} releases it"
        case ReleasedMany(count) if count:
            return f"{count} locks are released"
        case LockBusy(lock_name, holders):
            who = " and ".join(holder.client_id for holder in holders) or "nobody yet"
            return f"{lock_name}: refused: {who} has it"
        case NotHeld(lock_name, client_id):
            return f"{lock_name}: refused: {client_id} does not hold it"
        case TimedOut(lock_name):
            return f"{lock_name}: a waiter's time is over"
        case LeaseLost(lost):
            return f"{', '.join(lost)}: the lease is over"
        case Deadlock(cycle):
            return f"deadlock refused: {' waits for '.join((*cycle, cycle[0]))}"
        case _:
            return None


def expired(one: Expired) -> str:
    why = "nobody could be told of the grant" if one.reaped else "the lease is over"
    return f"{one.lock_name}: taken from {one.client_id}: {why}"


def _all(positions: Sequence[int], name: Name) -> str:
    *others, last = map(name, positions)
    return f"{', '.join(others)} and {last}" if others else last
