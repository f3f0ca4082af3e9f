"""The repair of a node that has lost its data, as that node observes and reports it.

The leader drives the repair. See `core.raft.repair` for its steps.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto

from lock_manager.core.peer_registry import Hello, Rejection
from lock_manager.core.raft import AppendEntries, InstallSnapshot, Message
from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.tracker import PeerState
from lock_manager.vendor.nodekit.peers.handshake import LinkFailure

log = logging.getLogger(__name__)

LOG_INTERVAL_S = 5.0
HANDOVER_INTERVAL_S = 60.0  # The minimum time between two handovers for a rejecting member.
_WAITING = (
    "The node has lost its data, and the leader has not added it again yet. If the node has a new "
    "address, remove the node and add it again"
)
_INTERRUPTED = "The node has lost its data, and cannot reach the leader to continue its repair"
_NO_SPACE = (
    ". This node's disk is full. If the repair does not finish, move damaged-N/ to another disk or "
    "free other space. If that is not enough, release locks and then restart this node"
)


class RepairPhase(Enum):
    """The phase of this node's repair in the current process."""

    NONE = auto()  # The node has no sign that it has lost data.
    ACTIVE = auto()  # The node's store replaces a lost one, and the node does not vote yet.
    COMPLETE = auto()  # The node votes again.


class RepairProgress:
    """An observer that detects that this node is being repaired, and describes the progress."""

    def __init__(
        self,
        core: RaftCore,
        hello: Hello,
        *,
        has_lost_data: bool,
        is_disk_full: Callable[[], bool],
        has_link: Callable[[int], bool],
    ) -> None:
        self._is_disk_full = is_disk_full
        self._has_link = has_link
        self._hello = hello
        self._core = core
        self.phase = RepairPhase.ACTIVE if has_lost_data else RepairPhase.NONE
        self._leader_commit_index = 0
        self._snapshot_percent: int | None = None  # None unless a snapshot is arriving.
        self._next_log_s = 0.0
        self._next_handover_s = 0.0
        self._had_leader = False  # Whether the node had a leader at the time of the last log line.

    @property
    def is_copying(self) -> bool:
        """Whether a leader is sending data. A learner keeps the `leader_id` of a stopped node."""
        return self._core.leader_id is not None and self._has_link(self._core.leader_id)

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Note how much data the leader has."""
        for message in messages:
            if isinstance(message, InstallSnapshot):
                received_bytes = message.offset + len(message.data)
                self._snapshot_percent = 100 * received_bytes // max(1, message.total_bytes)
            elif isinstance(message, AppendEntries):
                self._leader_commit_index = message.commit
                if message.entries:
                    self._snapshot_percent = None

    def update(self, unreachable: Mapping[int, LinkFailure], now_s: float) -> None:
        """Advance the phase and log the progress. `unreachable` has the peers' link errors."""
        core = self._core
        if self.phase is RepairPhase.NONE and self._has_lost_data(unreachable):
            self.phase = RepairPhase.ACTIVE
        if self.phase is not RepairPhase.ACTIVE:
            return
        has_leader = self.is_copying
        if core.state.is_voter:
            self.phase = RepairPhase.COMPLETE
            log.warning("the repair is complete: this node has all data and votes again")
        elif now_s >= self._next_log_s or has_leader != self._had_leader:
            # Without a leader, nothing changes, so repeat that message less often.
            self._next_log_s = now_s + LOG_INTERVAL_S * (1 if has_leader else 12)
            self._had_leader = has_leader
            log.warning("%s", self.describe())

    def _has_lost_data(self, unreachable: Mapping[int, LinkFailure]) -> bool:
        """Return whether the log or a peer shows that this position had another store."""
        if self._core.state.is_voter:
            return False
        member = self._core.configuration.get(self._hello.position)
        if member is not None and member.store_id not in ("", self._hello.store_id):
            return True
        return _is_store_rejected(unreachable)

    def choose_successor(self, unreachable: Mapping[int, LinkFailure], now_s: float) -> int | None:
        """Return the voter to which this leader should hand over because a member rejects it.

        Until the cluster has an ID, a member that has missed this node's repair still expects the
        old store. It can learn of the new store only from another leader.
        """
        if (
            not self._core.is_leader
            or now_s < self._next_handover_s
            or not _is_store_rejected(unreachable)
        ):
            return None
        successors = [
            peer.node_id
            for peer in self._core.progress()
            if peer.voter and peer.state is PeerState.REPLICATE and peer.node_id not in unreachable
        ]
        if not successors:
            return None
        self._next_handover_s = now_s + HANDOVER_INTERVAL_S
        # Take the next position in turn, because the successor may have been repaired too.
        return min(successors, key=lambda position: (position < self._hello.position, position))

    def describe(self) -> str | None:
        """Return the progress of the repair, or `None` if none is active."""
        if self.phase is not RepairPhase.ACTIVE:
            return None
        remedy = _NO_SPACE if self._is_disk_full() else ""
        if not self.is_copying:
            return (_INTERRUPTED if self._core.leader_id else _WAITING) + remedy
        if self._snapshot_percent is not None:
            step = f"copying the leader's snapshot, {self._snapshot_percent}% done"
        else:
            last_index = self._core.last_index
            total = max(last_index, self._leader_commit_index)
            step = f"copying the leader's log, entry {last_index} of {total}"
        return f"The node has lost its data and is being repaired: {step}{remedy}"


def _is_store_rejected(unreachable: Mapping[int, LinkFailure]) -> bool:
    """Return whether a peer expects this node to have another store."""
    return any(
        each.is_from_peer and each.cause is Rejection.LOST_DISK for each in unreachable.values()
    )
