"""The engine, which drives the replication state machine and carries out its effects.

Each event goes through `machine.step()`. The engine then persists, sends and responds to clients,
in that order. Everything here runs on the event loop.

A record is *decided* when it is durable on enough nodes to be acknowledged and read. The *head
view* also includes undecided records, and is used to plan new writes. A `link` is the number of a
peer connection.

If planning fails, the error is sent only after the earlier records are decided, so no response
reveals an undecided write.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from secure_store.clock import monotonic_ms
from secure_store.core.keyspace import plan
from secure_store.core.keyspace.changes import Change, decode_changes, encode_changes
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication import machine
from secure_store.core.replication.effects import (
    AppendLog,
    DiskChanged,
    Effects,
    Event,
    Fetched,
    InstallSnapshot,
    LinkDown,
    LinkUp,
    LookedUp,
    Persisted,
    Promote,
    PromotionResult,
    Received,
    SendSnapshot,
    Shutdown,
    SnapshotSent,
    Tick,
    WritesArrived,
    WritesPlanned,
)
from secure_store.core.replication.messages import (
    DISK_FULL,
    Ack,
    Message,
    PrimaryDurable,
    Records,
    Role,
    SnapshotBegin,
    SnapshotEnd,
    SnapshotRows,
)
from secure_store.core.replication.pair import BATCH_BYTES, BATCH_RECORDS, PairState, Phase
from secure_store.core.replication.records import Position, Record
from secure_store.core.replication.safety import SafetyMonitor
from secure_store.node import explain
from secure_store.node.pending import PendingRequests
from secure_store.storage.database.damage import DATABASE_ERRORS, is_damage_error
from secure_store.storage.database.database import Database
from secure_store.storage.database.state_tables import DecidedRecord
from secure_store.storage.view import StoreView
from secure_store.storage.writer.writer import Writer
from secure_store.transport.link import AuditCheckpoint, ReplicationLinks
from secure_store.transport.link_monitor import LinkMonitor
from secure_store.transport.witness_link import WitnessLink
from secure_store.vendor.nodekit.invariants import InvariantViolation
from secure_store.vendor.nodekit.observability.explain import SlowMotion
from secure_store.vendor.nodekit.system.batching import BatchScheduler
from secure_store.vendor.nodekit.system.polling import next_poll_s
from secure_store.vendor.nodekit.system.tasks import halting

if TYPE_CHECKING:
    from secure_store.node.node import StoreNode


TICK_INTERVAL_S = 0.05
# An audit entry must be anchored within a second. Besides this interval and a tick, it waits 0.1 s
# for its batch, and for up to three syncs: the running one, its own and that of the anchor.
CHECKPOINT_INTERVAL_S = 0.25
CLASSROOM_DELAY_S = 0.3  # Per message. A round trip stays below REPLICA_WAIT_MS.
SNAPSHOT_RETRY_S = 30.0  # The pause after damaged data has interrupted a snapshot.
# An empty replica receives a snapshot instead of a larger log. It would have to store each value
# twice, including the destroyed ones, and could not check its space in advance.
MAX_FIRST_COPY_LOG_BYTES = 4 << 20
HALTED = "This node has halted"
# These messages carry no audit checkpoint, because they are sent for every write. All others do,
# because the link may close before the next tick, as it does after a handover.
_WRITE_MESSAGES = (Records, PrimaryDurable, Ack)


class Engine:
    """The driver of the state machine. Call `start` before any method other than `feed`.

    Args:
        state: The initial state.
        node: The owner to notify.
        view: The view that the engine keeps up to date.
        open_reader: Opens a read-only database connection.
        witness_link: The link to the witness, if the node has one.
        replica_flag: The value of `--replica`.
        slow_motion: Whether to delay incoming messages, for `--classroom`.
    """

    writer: Writer
    links: ReplicationLinks
    _safety_monitor: SafetyMonitor

    def __init__(
        self,
        state: PairState,
        node: StoreNode,
        view: StoreView,
        open_reader: Callable[[], Database],
        *,
        witness_link: WitnessLink | None = None,
        replica_flag: str | None = None,
        slow_motion: bool = False,
    ) -> None:
        self.state = state
        self.view = view
        self.witness_link = witness_link
        self.link_monitor = LinkMonitor(node.report_event)
        self._node = node
        self._reader = open_reader()
        self._open_reader = open_reader
        self._replica_flag = replica_flag
        self._slow_motion = SlowMotion(CLASSROOM_DELAY_S) if slow_motion else None
        self._events: deque[Event] = deque()
        self._new_requests: list[int] = []
        self._request_count = 0  # The number of HTTP requests before the latest commit.
        self._is_stepping = True  # While this is true, as it is until `start`, events only queue.
        # True after a violated invariant, or if damaged data has interrupted a step. The state
        # machine then receives no further event.
        self._is_halted = False
        # The parts of the state that determine the dial target and the commit marker, as of their
        # latest update.
        self._link_state: tuple[object, ...] = ()
        self.pending = PendingRequests()
        self._undecided: deque[tuple[Record, tuple[Change, ...]]] = deque()
        # The (sequence number, changes) of writes that are planned but not appended yet.
        self._planned: deque[tuple[int, tuple[Change, ...]]] = deque()
        self._decided = self._reader.applied()  # The last record that reads have seen.
        self._head_seq = self._decided.seq  # The last record in the head view.
        self._tasks = halting("replication", node.on_fatal)
        self._snapshot_lock = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._batching = BatchScheduler(
            self._loop, lambda: len(self._new_requests), self._submit_arrivals
        )
        self.last_checkpoint_s = 0.0

    def start(
        self, writer: Writer, links: ReplicationLinks, recovered: Iterable[Record], effects: Effects
    ) -> None:
        """Start the engine. `recovered` contains the log records that are not applied yet."""
        self.writer = writer
        self.links = links
        self._safety_monitor = SafetyMonitor(self.state)
        self._track_undecided(tuple(recovered))
        writer.start()
        if self.witness_link is not None:
            self.witness_link.start()
        # Until the primary connects, report it as unreachable, in the released wording.
        if self.state.desired.role is Role.REPLICA:
            self.link_monitor.reason = (
                f"nothing is heard of the primary {self.state.desired.peer_url}"
            )
        self._run_effects(effects)
        self._is_stepping = False
        self._drain()
        self._tasks.spawn(self._tick_loop())

    # Client requests

    async def write(self, write: plan.Write) -> plan.WriteResult:
        """Submit a write and wait until it is decided.

        Raises:
            WriteRejectedError: The write did not start.
            OutcomeUnknownError: The write started but was not decided in time.
            Exception: Any error of `plan.plan`.
        """
        if self._is_halted:
            raise plan.WriteRejectedError(HALTED, not_primary=False)
        request, future = self.pending.add_write(write)
        if not self._new_requests:  # Writes that arrive together are planned as one batch.
            self._batching.begin()
        self._new_requests.append(request)
        return await future

    def _submit_arrivals(self) -> None:
        requests, self._new_requests = tuple(self._new_requests), []
        self._batching.record_batch(len(requests))
        self.feed(WritesArrived(requests, monotonic_ms()))

    async def promote(self, *, force: bool) -> PromotionResult:
        """Try to promote this node, and return the outcome."""
        request, future = self.pending.add_promotion()
        self.feed(Promote(request, force, monotonic_ms()))
        return await future

    async def hand_over(self) -> None:
        """Hand over to the replica before a shutdown, if the replica has caught up."""
        request, future = self.pending.add_shutdown()
        self._send_checkpoint()  # A replica stops without sending any message.
        self.feed(Shutdown(request, monotonic_ms()))
        if not self._is_halted:
            await future

    async def stop(self) -> None:
        """Cancel background tasks, and stop the writer after it has written everything."""
        if self._slow_motion is not None:
            self._slow_motion.stop()
        await self._tasks.stop()
        if self.witness_link is not None:
            await self.witness_link.stop()
        await self.writer.stop()

    def close(self) -> None:
        """Close the connection to the database, after `stop`."""
        self._is_halted = True
        self._reader.close()

    # Callbacks from the peer links and the writer

    def on_frame(self, link: int, messages: Sequence[Message | AuditCheckpoint]) -> None:
        """Handle a batch of messages from the peer."""
        if self._slow_motion is None:
            self._receive(link, messages)
        else:
            self._slow_motion.delay(lambda: self._receive(link, messages))

    def _receive(self, link: int, messages: Sequence[Message | AuditCheckpoint]) -> None:
        for message in messages:
            if isinstance(message, AuditCheckpoint):
                self._node.checkpoints.on_checkpoint(message)
            elif isinstance(message, SnapshotBegin) and not self._node.writes.admit_snapshot(
                message.size_bytes
            ):
                self.links.close(link, DISK_FULL)
                break
            else:
                self._events.append(Received(link, message, monotonic_ms()))
        self._drain()

    def on_up(self, link: int, dialed: bool) -> None:
        """Handle a new link."""
        self.feed(LinkUp(link, dialed, monotonic_ms()))

    def on_down(self, link: int) -> None:
        """Handle a closed link."""
        self.feed(LinkDown(link, monotonic_ms()))

    def on_durable(self, number: int, applied_seq: int) -> None:
        """Handle a commit. `number` is 0 if the commit only applied decided records."""
        self.view.on_applied(applied_seq)
        if number:
            self.feed(Persisted(number, monotonic_ms()))

    def on_quarantine(self, copy: Path) -> None:
        """Report that the diverged database was saved as `copy`."""
        details = f"this node's own history was replaced; a copy is kept in {copy}"
        self._node.report_event("quarantined", details)

    async def _tick_loop(self) -> None:
        while True:
            await asyncio.sleep(next_poll_s(TICK_INTERVAL_S))
            if (condition := self._node.disk.check(monotonic_ms())) != self.state.disk:
                self.feed(DiskChanged(condition))
            self.feed(Tick(monotonic_ms()))
            self.pending.tick()
            self._node.on_tick(monotonic_ms())
            self.writer.update_watermark(
                self._node.outbox.durable_watermark(), self._node.outbox.snapshot_count
            )
            if self.writer.is_full:
                self.pending.abandon_writes(DISK_FULL)
            session = self.state.session
            is_linked = session is not None and session.phase not in (Phase.GREETING, Phase.LOOKING)
            self.link_monitor.tick(is_linked=is_linked, now_s=time.monotonic())
            if time.monotonic() - self.last_checkpoint_s >= CHECKPOINT_INTERVAL_S:
                self._send_checkpoint()

    # The state machine

    def feed(self, event: Event) -> None:
        """Pass an event to the state machine, and carry out the effects."""
        self._events.append(event)
        self._drain()

    def _drain(self) -> None:
        if self._is_stepping:
            return  # An effect has queued an event. The running loop below will handle it.
        self._is_stepping = True
        try:
            while self._events and not self._is_halted:
                effects = machine.step(self.state, self._events.popleft())
                self._safety_monitor.check(self.state, effects)
                self._run_effects(effects)
        except InvariantViolation as e:
            # The caller may be a peer connection, which would only close and reconnect.
            self._halt()
            self._node.on_fatal(str(e))
        except DATABASE_ERRORS as e:
            if not is_damage_error(e):
                raise
            self._halt()
            self._node.request_repair(f"{self._reader.path} is damaged: {e}")
        finally:
            self._is_stepping = False
        self.links.flush()
        state = self.state
        phase = state.session.phase if state.session is not None else None
        link_state = (
            state.desired,
            state.durable,
            state.wants_replica,
            state.is_unverified_copy,
            phase,
        )
        if link_state != self._link_state:
            self._link_state = link_state
            self._update_dial_target()
            self._update_commit_marker(phase)
            self._node.directory.update()

    def _halt(self) -> None:
        self._is_halted = True
        self.pending.abandon_writes(HALTED)

    def _update_commit_marker(self, phase: Phase | None) -> None:
        """Record whether the replica has every acknowledged write.

        That stays true after the link is lost, until the primary clears its in-step flag.
        """
        if phase is Phase.LIVE:
            self.writer.set_replicated(is_replicated=True)
        elif phase in (Phase.SNAPSHOT, Phase.CATCHUP) or not self.state.in_step:
            self.writer.set_replicated(is_replicated=False)

    def _run_effects(self, effects: Effects) -> None:
        """Carry out effects in the order that `core/replication/effects.py` specifies."""
        if effects.persist:
            self._persist(effects)
        if effects.send:
            self._send(effects.send)
            # The peer can use an `Ack` while this node publishes the records. No read is served
            # in between, because both happen in this call.
            if effects.visible is not None:
                self.links.flush()
        if self.witness_link is not None:
            for witness_request in effects.witness:
                self.witness_link.send(witness_request)
        for link, reason in effects.close:
            self.links.close(link, reason)
        for fetch in effects.fetch:
            read = partial(self._reader.read_log, fetch.after_seq, BATCH_RECORDS, BATCH_BYTES)
            is_skipped = fetch.after_seq == 0 and self._prefers_snapshot()
            records = None if is_skipped else self._read_unless_damaged(read)
            if records is not None:
                records = tuple(r for r in records if r.seq <= fetch.up_to_seq)
            self._events.append(Fetched(fetch.link, fetch.after_seq, records, monotonic_ms()))
        for look_up in effects.look_up:
            position = self._read_unless_damaged(partial(self._reader.position, look_up.seq))
            self._events.append(LookedUp(look_up.link, look_up.seq, position, monotonic_ms()))
        for request in effects.snapshot:
            self._tasks.spawn(self._send_snapshot(request))
        if effects.reset:
            self._reset()
        audit_seqs = self._make_visible(effects.visible) if effects.visible is not None else {}
        if effects.admit:
            self._admit(effects.admit)
        self.pending.resolve(effects, audit_seqs)
        for event, details in effects.notes:
            self._node.report_event(event, details)

    def _prefers_snapshot(self) -> bool:
        """Return whether an empty replica should receive a snapshot instead of the whole log."""
        is_large = self.writer.space.log_bytes > MAX_FIRST_COPY_LOG_BYTES
        return self.state.is_primary and is_large and self.writer.applied_seq > 0

    def _read_unless_damaged[T](self, read: Callable[[], T]) -> T | None:
        """Read from the log. A damaged record counts as trimmed, so the peer gets a snapshot."""
        try:
            return read()
        except DATABASE_ERRORS as e:
            if not self._node.disk.report_error(e):
                raise
            return None

    def _persist(self, effects: Effects) -> None:
        for op in effects.persist:
            if isinstance(op, AppendLog):
                self._track_undecided(op.records)
            elif isinstance(op, InstallSnapshot):
                self._node.outbox.before_snapshot(self._decided, self._undecided)
                self._undecided.clear()
                self._head_seq = op.begin.position.seq
        previous_count, self._request_count = self._request_count, self._node.metrics.requests
        self.writer.persist(effects.persist, is_busy=self._request_count - previous_count > 1)

    def _track_undecided(self, records: tuple[Record, ...]) -> None:
        """Hold appended records until they are decided, and apply them to the head view.

        The head view is updated immediately, even on a replica or on a primary that is recovering
        records from its replica. A record may be decided in this same step, and the next plan must
        see it.
        """
        for record in records:
            if self._planned and self._planned[0][0] == record.seq:
                changes = self._planned.popleft()[1]
            else:
                changes = decode_changes(record.payload)
            self._undecided.append((record, changes))
            self._apply_to_head(record, changes)

    def _apply_to_head(self, record: Record, changes: tuple[Change, ...]) -> None:
        if record.seq > self._head_seq:
            self.view.append(changes, record.seq)
            self._head_seq = record.seq

    def _send(self, messages: list[tuple[int, Message]]) -> None:
        for link, message in messages:
            self.links.send(link, message)
            if type(message) not in _WRITE_MESSAGES:
                self._send_checkpoint()
            if (
                self._node.explainer.enabled
                and (text := explain.describe_message(message)) is not None
            ):
                self._node.explainer.step(text)

    def _send_checkpoint(self) -> None:
        """Send the latest audit checkpoint to the peer, if it is new."""
        session = self.state.session
        if session is None:
            return
        checkpoint = self._node.checkpoints.next_checkpoint(session.link)
        self.last_checkpoint_s = time.monotonic()
        if checkpoint is not None:
            self.links.send(session.link, checkpoint)

    def _make_visible(self, seq: int) -> dict[int, int]:
        """Publish the records up to `seq` to reads, the tables and the requests that wait.

        Returns:
            The audit sequence number of each record, or 0 for records without an entry.
        """
        decided: list[DecidedRecord] = []
        audit_seqs: dict[int, int] = {}
        has_audit_entries = False
        while self._undecided and self._undecided[0][0].seq <= seq:
            record, changes = self._undecided.popleft()
            position = record.position
            decided.append(DecidedRecord(changes, position))
            self.view.make_visible(changes, record.seq)
            audit_seqs[record.seq] = audit_seq = self._node.on_decided(changes, position)
            has_audit_entries = has_audit_entries or audit_seq > 0
        if decided:
            self.writer.apply(decided)
            self._decided = decided[-1].position
        if has_audit_entries:
            self._node.audit.flush()
        self.pending.on_visible(seq)
        return audit_seqs

    def _reset(self) -> None:
        """Rebuild the view after a snapshot has replaced the tables."""
        self.view.reset()
        self._node.on_reset(self.state.visible_seq)
        self._head_seq = self.state.visible_seq
        for record, changes in self._undecided:
            self._apply_to_head(record, changes)

    def _admit(self, requests: list[int]) -> None:
        """Plan the admitted writes in order, each seeing the previous ones, and append them."""
        entries: list[tuple[int, bytes]] = []
        seq = self.state.last.seq
        now_ms = self._node.clock.now_ms()
        for request in requests:
            try:
                write_plan = plan.plan(self.pending.get_write(request), self.view, now_ms)
                # Encoding can fail, so it must precede the update of the view.
                payload = encode_changes(write_plan.changes)
            except Exception as e:  # noqa: BLE001 - any error fails only this write
                self.pending.respond_after(seq, self.state.visible_seq, request, e)
                continue
            self.pending.set_plan(request, write_plan)
            if not write_plan.changes:
                self.pending.respond_after(seq, self.state.visible_seq, request, None)
                continue
            seq += 1
            self.view.append(write_plan.changes, seq)
            self._head_seq = seq
            self._planned.append((seq, write_plan.changes))
            entries.append((request, payload))
        self._events.appendleft(WritesPlanned(tuple(entries), monotonic_ms()))

    # Dialing and snapshots

    def _update_dial_target(self) -> None:
        """Dial the other node if the state machine needs a link, and stop dialing otherwise."""
        target = self._replica_flag or self.state.desired.peer_url
        self.links.dial(target if target and self.state.needs_link else None)

    async def _send_snapshot(self, request: SendSnapshot) -> None:
        """Send a snapshot, or close the link if the data is damaged. The peer keeps its own."""
        try:
            # The scan for a closed link keeps running in its thread, while the primary reconnects
            # five times per second. A request waits for that scan, and is dropped if outdated.
            async with self._snapshot_lock:
                if await self.links.drained(request.link):
                    await self._stream_snapshot(request)
        except DATABASE_ERRORS as e:
            if not self._node.disk.report_error(e):
                raise
            await asyncio.sleep(SNAPSHOT_RETRY_S)
            self.links.close(request.link, "the primary's data is damaged")

    async def _stream_snapshot(self, request: SendSnapshot) -> None:
        """Stream a consistent snapshot of the tables. Later records follow from the log."""
        applied_seq = self.writer.applied_seq
        database = await self._loop.run_in_executor(None, self._open_reader)
        try:
            position = await self._loop.run_in_executor(None, _begin_snapshot, database)
            if position.seq < applied_seq:  # An older file matches its own integrity summary.
                raise CorruptDataError(f"the tables have reverted to record {position.seq}")
            size_bytes = await self._loop.run_in_executor(None, database.snapshot_bytes)
            self.links.send(request.link, SnapshotBegin(position, request.set_aside, size_bytes))
            rows = database.snapshot_rows()
            count = 0
            while page := await self._loop.run_in_executor(None, _next_page, rows):
                count += len(page)
                self.links.send(request.link, SnapshotRows(page))
                if not await self.links.drained(request.link):
                    return
            self.links.send(request.link, SnapshotEnd(count))
        finally:
            database.close()
        self.feed(SnapshotSent(request.link, position, monotonic_ms()))


def _begin_snapshot(database: Database) -> Position:
    database.begin_read()
    database.check_rows()  # A missing row would otherwise be missing on both nodes.
    return database.applied()


def _next_page(rows: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return about 1 MiB of snapshot rows, or an empty tuple at the end."""
    page: list[bytes] = []
    size = 0
    for row in rows:
        page.append(row)
        size += len(row)
        if size >= BATCH_BYTES:
            break
    return tuple(page)
