"""One-line explanations of Raft and lock events, in the terms of the Raft paper."""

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

type NameLookup = Callable[[int], str]  # Maps a Raft node ID to the node's name.


def describe_notification(event: Notification, name_of: NameLookup) -> str | None:
    """Describe a Raft notification, or return `None` if it is reported elsewhere."""
    match event:
        case ElectionStarted():
            return _describe_election(event, name_of)
        case VoteDecided():
            return _describe_vote(event, name_of)
        case VoteCounted():
            return _describe_vote_reply(event, name_of)
        case WonElection(term, votes):
            return f"WON election for term {term} with {votes} votes"
        case SteppedDown(term, reason):
            return f"stepped down as leader of term {term}: {reason}"
        case LeaderChanged(term, leader_id, is_self=False):
            description = "no leader" if leader_id is None else f"following {name_of(leader_id)}"
            return f"term {term}: {description}"
        case CommitAdvanced():
            return _describe_commit(event, name_of)
        case EntriesAppended():
            return _describe_append(event, name_of)
        case EntriesRejected():
            return _describe_rejected_append(event, name_of)
        case _:
            return None


def _describe_election(event: ElectionStarted, name_of: NameLookup) -> str:
    """Describe the start of an election and its cause."""
    text = f"requesting {'pre-votes' if event.pre_vote else 'votes'} for term {event.term}"
    if event.leader_id is None:
        return text
    if event.transfer:
        return f"{text}: {name_of(event.leader_id)} is transferring leadership"
    if event.silent_ms is None and event.waits_for_timeout:
        return f"{text}: no heartbeat from {name_of(event.leader_id)} before the election timeout"
    if event.silent_ms is None:
        return f"{text}: the connection to {name_of(event.leader_id)} broke"
    return f"{text}: {name_of(event.leader_id)} has been silent for {event.silent_ms} ms"


def _describe_vote(event: VoteDecided, name_of: NameLookup) -> str:
    """Describe this node's decision on a vote or pre-vote request."""
    candidate, candidate_log = name_of(event.candidate), event.candidate_log
    if event.reason is VoteReason.GRANTED:
        verb = "would vote" if event.pre_vote else "voted"
        logs_are_equal = candidate_log == event.own_log
        comparison = (
            "as up to date as mine" if logs_are_equal else f"newer than mine {event.own_log}"
        )
        return f"term {event.term}: {verb} for {candidate}, its log {candidate_log} is {comparison}"
    other_name = "no node" if event.other_node is None else name_of(event.other_node)
    reason = {
        VoteReason.LEADER_ACTIVE: f"{other_name} is an active leader",
        VoteReason.STALE_TERM: "its term is out of date",
        VoteReason.ALREADY_VOTED: f"already voted for {other_name}",
        VoteReason.LOG_IS_BEHIND: f"its log {candidate_log} is older than mine {event.own_log}",
    }[event.reason]
    return f"term {event.term}: denied vote to {candidate}: {reason}"


def _describe_vote_reply(event: VoteCounted, name_of: NameLookup) -> str:
    """Describe a vote reply that this candidate received."""
    if not event.granted:
        return f"term {event.term}: {name_of(event.voter)} denied its vote"
    verb = "would vote" if event.pre_vote else "votes"
    recipient = "itself" if event.voter == event.candidate else "me"
    tally = f"{event.votes} of {event.voters}"
    return f"term {event.term}: {name_of(event.voter)} {verb} for {recipient}: {tally}"


def _describe_commit(event: CommitAdvanced, name_of: NameLookup) -> str:
    if event.stored_by:
        return f"commit {event.index}: stored on {_join_names(event.stored_by, name_of)}"
    return f"commit {event.index}: reported by the leader"


def _describe_append(event: EntriesAppended, name_of: NameLookup) -> str:
    _, prev_index = event.after
    first_index, leader = prev_index + 1, name_of(event.leader_id)
    entries = (
        f"entry {first_index}"
        if first_index == event.last
        else f"entries {first_index} to {event.last}"
    )
    text = f"log: appended {entries} from {leader} after matching entry {event.after}"
    if event.replaced is None:
        return text
    return f"{text}, replacing conflicting entries from index {event.replaced}"


def _describe_rejected_append(event: EntriesRejected, name_of: NameLookup) -> str:
    return (
        f"log: rejected entries from {name_of(event.leader_id)}: no match for the previous entry "
        f"{event.after}"
    )


def describe_reply(command: Command | None, reply: Reply | Queued) -> str | None:
    """Describe the result of a command, or return `None` if there is nothing to report.

    `command` is `None` for the result of a request that was waiting.
    """
    match reply:
        case Acquired(client_id, locks, token):
            names = ", ".join(f"{grant.lock_name} ({grant.lock_type})" for grant in locks)
            return f"{names}: granted to {client_id}, fencing token {token}"
        case Queued() if isinstance(command, Acquire):
            names = ", ".join(request.lock_name for request in command.lock_requests)
            return f"{names}: {command.client_id} is waiting"
        case Released(lock_name, client_id):
            return f"{lock_name}: released by {client_id}"
        case ReleasedMany(count) if count:
            return f"released {count} locks"
        case LockBusy(lock_name, holders):
            holder_names = " and ".join(holder.client_id for holder in holders) or "no client"
            return f"{lock_name}: acquire rejected: held by {holder_names}"
        case NotHeld(lock_name, client_id):
            return f"{lock_name}: release rejected: not held by {client_id}"
        case TimedOut(lock_name):
            return f"{lock_name}: a waiter timed out"
        case LeaseLost(lost):
            return f"{', '.join(lost)}: the lease was lost"
        case Deadlock(cycle):
            return f"deadlock detected: {' waits for '.join((*cycle, cycle[0]))}"
        case _:
            return None


def describe_expiry(expiry: Expired) -> str:
    """Describe why a client lost a lock without releasing it."""
    reason = "the grant was never delivered" if expiry.reaped else "the lease expired"
    return f"{expiry.lock_name}: revoked from {expiry.client_id}: {reason}"


def _join_names(positions: Sequence[int], name_of: NameLookup) -> str:
    *others, last = map(name_of, positions)
    return f"{', '.join(others)} and {last}" if others else last
