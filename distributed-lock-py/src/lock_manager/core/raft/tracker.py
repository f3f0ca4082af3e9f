"""The leader's replication progress and flow control for each peer.

A peer is in one of three states:

* `PROBE`: The leader does not know where the logs match. It sends one message and waits for the
  reply.
* `REPLICATE`: The logs match. The leader pipelines entries up to a limit on messages and bytes.
* `SNAPSHOT`: The entries that the peer needs are compacted. The leader sends the snapshot.

A successful reply leads to `REPLICATE`. A rejection or a broken connection leads to `PROBE`.
"""

from collections import deque
from enum import StrEnum

import msgspec

from lock_manager.core.raft.messages import Snapshot


class PeerState(StrEnum):
    """The way in which the leader is currently replicating to a peer."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class PeerProgress(msgspec.Struct, frozen=True, kw_only=True):
    """A read-only summary of a peer's progress, for `/status`."""

    node_id: int
    voter: bool
    state: PeerState
    match_index: int
    next_index: int
    silent_ms: int  # The time since the peer's last reply.
    disk_ms: int  # See `Progress`.
    is_disk_full: bool
    is_rolled_back: bool = False


class Progress:
    """The leader's replication state for one peer."""

    __slots__ = (
        "acked_round",
        "chunk_offset",
        "chunk_probes",
        "chunk_sent",
        "disconnected",
        "disk_ms",
        "indexes_at_last_send",
        "inflight",
        "inflight_bytes",
        "is_disk_full",
        "is_rolled_back",
        "last_contact_ms",
        "last_entries_ms",
        "match_index",
        "match_order",
        "next_index",
        "probe_sent",
        "resend_ms",
        "sent_commit",
        "sent_round",
        "snapshot",
        "state",
    )

    def __init__(self, next_index: int, now_ms: int) -> None:
        self.state = PeerState.PROBE
        # The last entry that the peer has on disk and that matches the leader's log, or 0 until the
        # peer confirms one. It never decreases during a leadership.
        self.match_index = 0
        # Among peers with the same match index, the one that reached it first has the lowest value.
        self.match_order = 0
        self.last_entries_ms = now_ms  # When entries were last sent.
        # The next entry to send, which is always above `match_index`. In PROBE it is a guess. In
        # REPLICATE, the entries between the two indexes are in flight.
        self.next_index = next_index
        # When the last reply arrived. A new leader starts at the current time, which gives each
        # peer a full timeout.
        self.last_contact_ms = now_ms
        self.disconnected = False  # Whether the connection broke after the last reply.
        # The peer's last report of its disk's recent latency, and of whether the disk is full.
        self.disk_ms = 0
        self.is_disk_full = False
        # Whether the peer lacks entries that it acknowledged. It accepts no entries from this
        # leader any more, so its replies do not count as contact.
        self.is_rolled_back = False
        self.probe_sent = False  # In PROBE, whether a message with entries is awaiting a reply.
        # The leader's last index and commit index at the time of the last message to this peer.
        self.indexes_at_last_send = (0, 0)
        # The last index and the size of each unacknowledged message.
        self.inflight: deque[tuple[int, int]] = deque()
        self.inflight_bytes = 0  # The sum of those sizes.
        # The latest ReadIndex round that the peer has echoed, and the latest one sent to it.
        self.acked_round = 0
        self.sent_round = 0
        # The highest commit index that the peer can learn from the last message.
        self.sent_commit = 0
        # In SNAPSHOT: what is being sent, the next chunk's offset, and whether that chunk was sent.
        self.snapshot: Snapshot | None = None
        self.chunk_offset = 0
        self.chunk_sent = False
        self.chunk_probes = 0  # The unanswered empty chunks since the last chunk with data.
        self.resend_ms = 0  # Until this time, a reply does not prove that the chunk was lost.

    def record_contact(self, now_ms: int) -> None:
        """Record that a reply arrived from the peer."""
        self.last_contact_ms = now_ms
        self.disconnected = False

    def may_send(self, max_messages: int, max_bytes: int) -> bool:
        """Return whether flow control allows another message with entries."""
        match self.state:
            case PeerState.PROBE:
                return not self.probe_sent
            case PeerState.REPLICATE:
                return len(self.inflight) < max_messages and self.inflight_bytes < max_bytes
            case PeerState.SNAPSHOT:
                return False

    def record_sent(self, last_index: int, size: int) -> None:
        """Record that a message with entries up to `last_index` was sent."""
        if self.state is PeerState.PROBE:
            self.probe_sent = True
            return
        self.next_index = last_index + 1
        self.inflight.append((last_index, size))
        self.inflight_bytes += size

    def record_match(self, match_index: int) -> bool:
        """Record that the logs match up to `match_index`, and return whether that index is new."""
        advanced = match_index > self.match_index
        if advanced:
            self.match_index = match_index
        while self.inflight and self.inflight[0][0] <= match_index:
            self.inflight_bytes -= self.inflight.popleft()[1]
        if self.state is PeerState.SNAPSHOT and self.snapshot is not None:
            if match_index < self.snapshot.index:
                self.next_index = max(self.next_index, self.match_index + 1)
                return advanced
            self.snapshot = None
        if self.state is not PeerState.REPLICATE:
            self.state = PeerState.REPLICATE
            self.probe_sent = False
            self.next_index = self.match_index + 1
        else:
            self.next_index = max(self.next_index, self.match_index + 1)
        return advanced

    def is_stale_rejection(self, prev_index: int) -> bool:
        """Return whether a rejection of `prev_index` is out of date and must be ignored.

        That is the case if a later success has superseded it, or if it replies to an earlier probe.
        """
        match self.state:
            case PeerState.PROBE:
                return prev_index != self.next_index - 1
            case PeerState.REPLICATE:
                return prev_index <= self.match_index
            case PeerState.SNAPSHOT:
                return True

    def start_probing(self, next_index: int) -> None:
        """Start searching backward from `next_index` for the point where the logs match."""
        self.state = PeerState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.probe_sent = False
        self.snapshot = None
        self.inflight.clear()
        self.inflight_bytes = 0

    def start_snapshot(self, snapshot: Snapshot) -> None:
        """Start sending `snapshot` from its first byte."""
        self.state = PeerState.SNAPSHOT
        self.probe_sent = False
        self.snapshot = snapshot
        self.chunk_offset = 0
        self.chunk_sent = False
        self.inflight.clear()
        self.inflight_bytes = 0
