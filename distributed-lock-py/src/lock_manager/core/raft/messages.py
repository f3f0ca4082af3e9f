"""Raft's peer messages and persistent data types.

Every message contains its `sender`, its recipient `to` and the sender's `term`. The core tolerates
messages that are lost, duplicated, delayed or reordered.

On the wire, a message is a MessagePack array whose first element is a tag. Frames are decoded
directly into these types, so a malformed frame never becomes a message. Decoding checks the types,
and `RaftCore.step` checks everything else.

A node's ID is its position in `--peers`, starting at 1. Log indexes also start at 1. Index 0 with
term 0 denotes the position before the first entry.

Section numbers in this package refer to Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm (Extended Version)". "The thesis" is Ongaro's dissertation.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

# These bounds are checked during decoding. They are far below 2^63, so that arithmetic on the
# values cannot overflow SQLite's integers.
type NodeId = Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
type Count = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]  # A term, index, size or time.


class EntryKind(IntEnum):
    """The type of a log entry, which determines how its payload is interpreted."""

    NOOP = 0  # A new leader's first entry (§8). The payload is empty.
    COMMAND = 1  # Input for the state machine. Raft does not interpret it.
    CONFIGURATION = 2  # An encoded Configuration, which takes effect when it is appended.


class LogEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry in the replicated log. Its index and term uniquely identify its content (§5.3)."""

    index: Count
    term: Count
    kind: EntryKind
    payload: bytes


class Member(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node in a configuration. Raft only carries its name and addresses for the caller."""

    node_id: NodeId
    # A non-voter is a learner: it receives the log but is not part of any majority.
    voter: bool = True
    promote: bool = False  # Whether to make this learner a voter once it has caught up.
    name: str = ""  # The node's --id. Empty until first contact.
    # The random ID of the node's store (guarantee 10). Empty until first contact.
    store_id: str = ""
    raft_addr: str = ""  # If empty, the address from the flags is used.
    http_addr: str = ""


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of the cluster at one log index.

    The configuration is empty on a node that is waiting to be added (`--join`).
    """

    members: tuple[Member, ...] = ()

    @property
    def voters(self) -> frozenset[int]:
        """The IDs of the voting members."""
        return frozenset(member.node_id for member in self.members if member.voter)

    def has_voter(self, node_id: int, store_id: str) -> bool:
        """Return whether the member with this ID is a voter, and has no other store."""
        member = self.get(node_id)
        return member is not None and member.voter and member.store_id in ("", store_id)

    def get(self, node_id: int) -> Member | None:
        """Return the member with this ID, or `None`."""
        return next((member for member in self.members if member.node_id == node_id), None)


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state that must be durable before a node acts on it ("persistent state" in figure 2).

    As in the paper, the commit index is volatile. A restarted node learns it from the leader.
    """

    term: Count = 0
    voted_for: NodeId | None = None


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state machine after applying entry `index`, which replaces the log up to that entry."""

    index: Count = 0
    term: Count = 0
    configuration: Configuration = Configuration()
    data: bytes = b""  # Raft does not interpret this.


# Messages


class _Header(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The fields with which every message starts."""

    sender: NodeId
    to: NodeId
    term: Count


class RequestVote(_Header, frozen=True, array_like=True, kw_only=True, tag=1):
    """A candidate's request for a vote (§5.2).

    A pre-vote is not binding, and its `term` is the proposed term rather than the sender's current
    one (thesis §9.6).
    """

    last_index: Count
    last_term: Count
    pre_vote: bool = False
    # Whether the leader requested this election. If so, voters must not deny their vote on the
    # grounds that a leader is active (thesis §3.10).
    transfer: bool = False


class VoteReply(_Header, frozen=True, array_like=True, kw_only=True, tag=2):
    """The reply to `RequestVote`.

    A granted pre-vote echoes the proposed term. Every other reply carries the voter's own term.
    """

    granted: bool
    pre_vote: bool = False


class AppendEntries(_Header, frozen=True, array_like=True, kw_only=True, tag=3):
    """Log entries from the leader (§5.3).

    A message without entries serves as a heartbeat, a probe or a ReadIndex round.
    """

    prev_index: Count
    prev_term: Count
    entries: tuple[LogEntry, ...] = ()
    commit: Count = 0
    read_round: Count = 0  # The leader's latest ReadIndex round, which the reply echoes.
    stamp_ms: Count = 0  # The leader's lease clock. Raft only passes it on (guarantee 8).


class AppendReply(_Header, frozen=True, array_like=True, kw_only=True, tag=4):
    """The reply to `AppendEntries`.

    On success, the follower's log matches the leader's up to `match_index` and is durable.

    On failure, the follower has no matching entry at `prev_index`. `hint_index` is the largest
    index at which the logs might still match, and `hint_term` is the follower's term at that index.
    The hint lets the leader skip a whole term per round trip (end of §5.3).
    """

    success: bool
    match_index: Count = 0
    prev_index: Count = 0
    hint_index: Count = 0
    hint_term: Count = 0
    read_round: Count = 0
    # On success, the recent latency of the follower's disk and whether the disk is full.
    disk_ms: Count = 0
    is_disk_full: bool = False


class InstallSnapshot(_Header, frozen=True, array_like=True, kw_only=True, tag=5):
    """One chunk of a snapshot (§7)."""

    index: Count
    index_term: Count
    configuration: Configuration
    offset: Count
    data: bytes
    total_bytes: Count
    read_round: Count = 0
    stamp_ms: Count = 0


class SnapshotReply(_Header, frozen=True, array_like=True, kw_only=True, tag=6):
    """The reply to a snapshot chunk: the follower has the first `next_offset` bytes.

    Once the whole snapshot is durable, the follower sends an `AppendReply` instead.
    """

    index: Count
    next_offset: Count
    read_round: Count = 0


class TimeoutNow(_Header, frozen=True, array_like=True, kw_only=True, tag=7):
    """An instruction to an up-to-date follower to start an election now (thesis §3.10)."""


class BootstrapStatus(_Header, frozen=True, array_like=True, kw_only=True, tag=8):
    """A node's report to the bootstrap coordinator. See the `bootstrap` module."""

    member: Member  # The sender, including its store ID.
    payload: bytes = b""  # The first configuration, once it is durable on the sender.


class BootstrapOffer(_Header, frozen=True, array_like=True, kw_only=True, tag=9):
    """The first configuration of a new cluster, sent by the bootstrap coordinator."""

    payload: bytes  # An encoded Configuration, which the receiver stores unchanged.


Message = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
    | BootstrapStatus
    | BootstrapOffer
)
