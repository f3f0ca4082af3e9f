"""The internal state of Raft, which the dashboard draws in classroom mode."""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Literal

import msgspec

from lock_manager.core.locks.commands import Acquire, Command, Release, decode_batch
from lock_manager.core.raft import EntryKind, LogEntry, Message, Role
from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.messages import AppendEntries, AppendReply, RequestVote, VoteReply
from lock_manager.vendor.nodekit.observability.explain import MESSAGE_DELAY_S

MAX_ENTRIES = 30
MAX_MESSAGES = 64
MESSAGE_RETENTION_MS = 2_000


class EntryView(msgspec.Struct):
    """One log entry.

    Attributes:
        index: The entry's position in the log. Example: 5
        term: The term of the leader that created the entry. Example: 2
        summary: What the entry contains. Example: "ann requests jobs"
    """

    index: int
    term: int
    summary: str


class SentMessage(msgspec.Struct, frozen=True):
    """A message that the node has sent recently.

    Attributes:
        to: The ID of the recipient. Example: "node2"
        label: The kind of message. Example: "heartbeat"
        is_reply: Whether the message is a reply to an RPC.
        is_dropped: Whether the message was dropped, because there is no link to the recipient.
        age_ms: The time since the message was sent. Example: 120
    """

    to: str
    label: str
    is_reply: bool
    is_dropped: bool
    age_ms: int


class RaftView(msgspec.Struct):
    """The Raft state of one node.

    Attributes:
        role: The node's role. A pre-candidate is finding out whether it could win an election.
        term: The node's current term. Example: 2
        voted_for: The node that it voted for in this term, or null. Example: "node1"
        commit_index: The last entry that the node knows to be committed. Example: 5
        timer_ms: The time until the next heartbeat on a leader, or else until the node starts an
            election. Example: 5200
        max_timer_ms: The highest possible value of `timer_ms`. Example: 12000
        message_delay_ms: The time that a message takes to arrive. Example: 400
        entries: The end of the log.
        messages: The messages of the last two seconds.
    """

    role: Literal["leader", "follower", "pre-candidate", "candidate"]
    term: int
    voted_for: str | None
    commit_index: int
    timer_ms: int
    max_timer_ms: int
    message_delay_ms: int
    entries: list[EntryView]
    messages: list[SentMessage]


_ROLE_NAMES: dict[Role, Literal["leader", "follower", "pre-candidate", "candidate"]] = {
    Role.LEADER: "leader",
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "pre-candidate",
    Role.CANDIDATE: "candidate",
}


class RaftObserver:
    """A recorder of the messages that a node sends, which also describes the node's Raft state.

    Args:
        core: The node's Raft core.
        name_of: Returns the ID of the node at a position in `--peers`.
        now_ms: The clock that drives the core.
    """

    def __init__(
        self, core: RaftCore, name_of: Callable[[int], str], now_ms: Callable[[], int]
    ) -> None:
        self._core = core
        self._name_of = name_of
        self._now_ms = now_ms
        self._sent: deque[tuple[int, SentMessage]] = deque(maxlen=MAX_MESSAGES)  # With the time.

    def record(self, messages: Iterable[Message], connected: Collection[int]) -> None:
        """Record outgoing messages. `connected` holds the positions of the reachable peers."""
        for message in messages:
            is_reply = isinstance(message, AppendReply | VoteReply)
            recipient, is_dropped = self._name_of(message.to), message.to not in connected
            sent = SentMessage(recipient, _label_message(message), is_reply, is_dropped, 0)
            self._sent.append((self._now_ms(), sent))

    def view(self) -> RaftView:
        """Return the current state."""
        core, now_ms = self._core, self._now_ms()
        log, config = core.state.log, core.state.config
        first_index = max(log.base_index, log.last_index - MAX_ENTRIES) + 1
        is_leader = core.role is Role.LEADER
        return RaftView(
            role=_ROLE_NAMES[core.role],
            term=core.term,
            voted_for=None if core.state.voted_for is None else self._name_of(core.state.voted_for),
            commit_index=core.commit_index,
            timer_ms=max(0, core.next_deadline_ms - now_ms),
            max_timer_ms=config.heartbeat_ms if is_leader else 2 * config.election_timeout_ms,
            message_delay_ms=round(MESSAGE_DELAY_S * 1000),
            entries=[
                EntryView(entry.index, entry.term, _summarize_entry(entry))
                for entry in log.slice(first_index, log.last_index)
            ],
            messages=[
                msgspec.structs.replace(message, age_ms=now_ms - sent_ms)
                for sent_ms, message in self._sent
                if now_ms - sent_ms < MESSAGE_RETENTION_MS
            ],
        )


def _label_message(message: Message) -> str:
    match message:
        case AppendEntries(entries=()):
            return "heartbeat"
        case AppendEntries(entries=(entry,)):
            return f"entry {entry.index}"
        case AppendEntries(entries=entries):
            return f"entries {entries[0].index} to {entries[-1].index}"
        case AppendReply():
            return "ok" if message.success else "rejected"
        case RequestVote():
            return "pre-vote?" if message.pre_vote else "vote?"
        case VoteReply():
            return "yes" if message.granted else "no"
        case _:
            return type(message).__name__


def _summarize_entry(entry: LogEntry) -> str:
    if entry.kind is EntryKind.CONFIGURATION:
        return "the cluster's members"
    if entry.kind is EntryKind.NOOP:
        return "no-op of a new leader"
    commands = decode_batch(entry.payload).commands
    return ", ".join(map(_summarize_command, commands)) or "cluster time advances"


def _summarize_command(command: Command) -> str:
    match command:
        case Acquire():
            names = " and ".join(request.lock_name for request in command.lock_requests)
            return f"{command.client_id} requests {names}"
        case Release():
            return f"{command.client_id} releases {command.lock_name}"
        case _:
            return type(command).__name__
