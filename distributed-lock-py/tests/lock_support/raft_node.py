"""A minimal driver for the Raft core, for fast simulations that check the core alone.

The replicated state machine is a parameter. The simulated disk holds the same data as the real
store, and its transactions are atomic.
"""

from collections.abc import Callable
from typing import Any, Protocol

from lock_manager.core.raft import (
    Accepted,
    Configuration,
    ConfigurationCommitted,
    ElectionStarted,
    EntryKind,
    HardState,
    InvalidMessage,
    LogEntry,
    Message,
    Notification,
    Persist,
    RaftConfig,
    RaftCore,
    Rejected,
    RestoredState,
    Snapshot,
    SteppedDown,
    TransferAborted,
    WonElection,
)
from lock_support.raft_invariants import DiskImage, RaftChecker
from testkit.sim import Disk, Host

NOT_LEADER = "not leader"
LOST = "lost"  # Another entry was committed at the proposal's index.
UNKNOWN = "unknown"  # The leader stepped down, so the proposal may or may not be committed.


class Machine(Protocol):
    """A replicated state machine."""

    def apply(self, entry: LogEntry) -> Any: ...
    def snapshot(self) -> bytes: ...
    def restore(self, data: bytes) -> None: ...


def node_number(name: str) -> int:
    """Return the Raft ID of the simulated host with this name."""
    return int(name.removeprefix("n"))


class RaftNode:
    """A simulated node, from one start until the next crash or stop.

    A request's callback receives the state machine's reply, `NOT_LEADER`, `LOST` or `UNKNOWN`. The
    node takes a snapshot every `snapshot_every` entries, or never if that is 0.
    """

    def __init__(
        self,
        host: Host,
        config: RaftConfig,
        checker: RaftChecker,
        machine: Machine,
        *,
        snapshot_every: int = 0,
        keep_entries: int = 0,
    ) -> None:
        self.host = host
        self.config = config
        self.checker = checker
        self.machine = machine
        self.core: RaftCore
        self.removed = False
        self._node_id = config.node_id
        self._snapshot_every = snapshot_every
        self._keep_entries = keep_entries
        self._first_index = 1  # The first index of the log on disk.
        # As in the real store, only one transaction runs at a time.
        self._queued_writes: list[Persist] = []
        self._writes_in_flight: list[Persist] = []
        self._pending_proposals: dict[int, tuple[int, Callable[[Any], None]]] = {}
        self._reads: dict[int, tuple[Callable[[], Any], Callable[[Any], None]]] = {}
        # Confirmed reads whose index is not applied yet, as (index, read ID).
        self._confirmed_reads: list[tuple[int, int]] = []
        self._last_read_id = 0
        self._applied_index = 0
        self._deadline: int | None = None

    # Simulator callbacks

    def start(self, disk: Disk) -> None:
        entries = tuple(disk.log("entries"))
        self._first_index = disk.get("first_index", 1)
        restored = RestoredState(
            hard_state=disk.get("hard_state", HardState()),
            snapshot=disk.get("snapshot", Snapshot()),
            entries=entries,
        )
        assert not entries or entries[0].index == self._first_index
        self._prepare(restored)
        self.checker.on_start(self._node_id, DiskImage(restored))
        self.core = RaftCore(self.config, restored, self.host.rng.randrange, self.host.now_ms())
        self._flush()

    def _prepare(self, restored: RestoredState) -> None:
        """Let a subclass act after the disk is read and before the core is created."""

    def on_message(self, source: str, message: Message) -> None:
        assert message.sender == node_number(source)
        self.core.step(message, self.host.now_ms())
        self._flush()

    def _send(self, message: Message) -> None:
        self.host.send(f"n{message.to}", message)

    def on_timer(self, name: str) -> None:
        self._deadline = None
        self.core.tick(self.host.now_ms())
        self._flush()

    def on_sync_done(self, token: int) -> None:
        for write in self._writes_in_flight:
            self.checker.on_write(self._node_id, write)
        self._writes_in_flight = []
        self._write_queued()
        self.core.persisted(token, self.host.now_ms())
        self._flush()

    def on_peer_disconnected(self, peer: str) -> None:
        self.core.peer_disconnected(node_number(peer), self.host.now_ms())
        self._flush()

    def on_stop(self) -> None:
        """Handle SIGTERM by transferring leadership to the most up-to-date voter."""
        peers = [peer for peer in self.core.progress() if peer.voter]
        if peers:
            successor = max(peers, key=lambda peer: peer.match_index)
            self.core.transfer(successor.node_id, self.host.now_ms())
            self._flush()

    # Requests

    def propose(self, payload: bytes, callback: Callable[[Any], None]) -> None:
        match self.core.propose([payload]):
            case Accepted(term=term, first_index=index):
                self._pending_proposals[index] = (term, callback)
                self._flush()
            case Rejected(reason=reason):
                self.host.cover(f"rejected: {reason}")
                callback(NOT_LEADER)

    def read(self, query: Callable[[], Any], callback: Callable[[Any], None]) -> None:
        """Start a linearizable read.

        Once it is safe, pass the result of `query()` to `callback`.
        """
        self._last_read_id += 1
        self._reads[self._last_read_id] = (query, callback)
        self.checker.on_read(self._node_id, self._last_read_id)
        self.core.read_index(self._last_read_id)
        self._flush()

    def flush(self) -> None:
        """Carry out the effects of a direct call to the core, such as a membership change."""
        self._flush()

    # Flushing

    def _flush(self) -> None:
        core = self.core
        while core.has_effects and self.host.alive:
            effects = core.drain()
            self.checker.on_drain(self._node_id, core, effects)
            for message in effects.messages:
                self._send(message)
            if effects.persist is not None:
                self._queued_writes.append(effects.persist)
                self._write_queued()
            if effects.restore is not None:
                self.machine.restore(effects.restore.data)
                self._applied_index = effects.restore.index
                self.host.cover("snapshots restored")
            for entry in effects.committed:
                self._apply(entry)
            for ready in effects.reads_ready:
                self._confirmed_reads.append((ready.index, ready.read_id))
            self._serve_reads()
            for read_id in effects.reads_rejected:
                self._reads.pop(read_id)[1](NOT_LEADER)
            for notification in effects.notifications:
                self._on_notification(notification)
            self._compact()
        if self.host.alive and core.next_deadline_ms != self._deadline:
            self._deadline = core.next_deadline_ms
            self.host.set_timer("raft", max(0, self._deadline - self.host.now_ms()))

    def _write_queued(self) -> None:
        """Commit all queued writes as one transaction, once the previous one is synced.

        If a sync fails, no further transaction starts.
        """
        if self._queued_writes and not self._writes_in_flight:
            self._writes_in_flight, self._queued_writes = self._queued_writes, []
            for write in self._writes_in_flight:
                self._write(write)
            self.host.disk.sync(self._writes_in_flight[-1].seq)

    def _write(self, write: Persist) -> None:
        disk = self.host.disk
        if write.hard_state is not None:
            disk.put("hard_state", write.hard_state)
        if write.snapshot is not None:
            disk.put("snapshot", write.snapshot)
        if write.truncate_from is not None:
            disk.truncate(max(0, write.truncate_from - self._first_index), "entries")
            self.host.cover("truncations")
        if write.compact_to is not None:
            disk.drop_prefix(max(0, write.compact_to + 1 - self._first_index), "entries")
            self._first_index = max(self._first_index, write.compact_to + 1)
            disk.put("first_index", self._first_index)
        for entry in write.entries:
            disk.append(entry, "entries")

    def _apply(self, entry: LogEntry) -> None:
        assert entry.index == self._applied_index + 1, (
            "entries must be applied in order, exactly once"
        )
        self._applied_index = entry.index
        reply = self.machine.apply(entry) if entry.kind is EntryKind.COMMAND else None
        term, callback = self._pending_proposals.pop(entry.index, (0, None))
        if callback is not None:
            callback(reply if term == entry.term else LOST)

    def _serve_reads(self) -> None:
        ready_ids = [
            read_id for index, read_id in self._confirmed_reads if index <= self._applied_index
        ]
        self._confirmed_reads = [
            item for item in self._confirmed_reads if item[0] > self._applied_index
        ]
        for read_id in ready_ids:
            query, callback = self._reads.pop(read_id)
            callback(query())
            self.host.cover("reads")

    def _compact(self) -> None:
        entries_since_snapshot = (
            self.core.state.delivered_index - self.core.state.log.snapshot.index
        )
        if self._snapshot_every and entries_since_snapshot >= self._snapshot_every:
            self.core.snapshot_taken(
                self._applied_index, self.machine.snapshot(), keep_entries=self._keep_entries
            )
            self.host.cover("snapshots taken")

    def _on_notification(self, notification: Notification) -> None:
        cover = self.host.cover
        match notification:
            case WonElection():
                cover("elections")
            case ElectionStarted(pre_vote=True):
                cover("pre-votes")
            case SteppedDown(reason=reason):
                cover("step downs")
                if "majority" in reason:
                    cover("lost quorums")
                waiting, self._pending_proposals = self._pending_proposals, {}
                for _, callback in waiting.values():
                    callback(UNKNOWN)
            case ConfigurationCommitted(included=included):
                cover("configurations")
                self.removed = not included
            case TransferAborted():
                cover("aborted transfers")
            case InvalidMessage(sender=sender, problem=problem):
                raise AssertionError(
                    f"n{self._node_id} received an invalid message from n{sender}: it {problem}"
                )
            case _:
                pass


def small_limits_config(host: Host, members: Configuration) -> RaftConfig:
    """Return a config with limits small enough to exercise flow control and chunking."""
    rng = host.rng
    return RaftConfig(
        node_id=node_number(host.name),
        bootstrap=members,
        max_inflight_messages=rng.choice([1, 2, 8]),
        max_inflight_bytes=rng.choice([100, 100_000]),
        max_message_bytes=rng.choice([40, 200, 100_000]),
        max_message_entries=rng.choice([1, 3, 100]),
        snapshot_chunk_bytes=rng.choice([20, 1000]),
        max_apply_entries=rng.choice([1, 5, 100]),
        max_read_rounds=rng.choice([1, 4]),
        spare_interval_ms=rng.choice([0, 5, 30]),
        eager_commit=rng.choice([True, False]),
    )
