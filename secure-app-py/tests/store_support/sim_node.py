"""The harness that runs the replication state machine in the fast simulation of the core.

It is not a model of the node, and does not test `node/`, `storage/` or `transport/`, which
`simulated_pair.py` runs unmodified. It carries out the effects as `core/replication/effects.py`
specifies, with opaque payloads, on a disk that loses unsynced data and a network that loses and
reorders packets.

A log record is "decided" once it is committed and visible to reads. A "link" is the number by which
the state machine identifies a connection.
"""

from types import ModuleType
from typing import Any

from secure_store.core.replication import machine
from secure_store.core.replication.effects import (
    AppendLog,
    DurableState,
    Effects,
    Event,
    Fetched,
    InstallSnapshot,
    LinkDown,
    LinkUp,
    LookedUp,
    Persisted,
    Promote,
    Received,
    SaveState,
    Shutdown,
    SnapshotSent,
    StageRows,
    Tick,
    VerdictReceived,
    WritesArrived,
    WritesPlanned,
)
from secure_store.core.replication.messages import (
    Message,
    Role,
    SnapshotBegin,
    SnapshotEnd,
    SnapshotRows,
)
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.records import EMPTY_LOG, Position, Record
from store_support.invariants import check_chain
from store_support.sim_streams import Reset, Segment, Stream, Syn
from store_support.sim_witness import WitnessPacket
from testkit.sim import Disk, Host

TICK_MS = 50
DIAL_MS = 100
STREAM_GAP_TIMEOUT_MS = 300  # A gap in a stream that lasts this long breaks the connection.
LOG_RETENTION = 12


class SimNode:
    """The state machine of one node, with a simulated disk and simulated links."""

    def __init__(self, host: Host, harness: Any, witness: str, core: ModuleType = machine) -> None:
        self.host = host
        self.witness = witness  # The process that --witness names, or "".
        self.core = core  # The state machine, which may be that of an earlier release.
        self.harness = harness
        self.peer = "B" if host.name == "A" else "A"
        self.state: PairState
        self.streams: dict[int, Stream] = {}
        self.link_count = 0
        self.incarnation = host.rng.getrandbits(40)
        self.events: list[Event] = []
        self.undecided: list[Record] = []
        self.to_apply: list[Record] = []
        self.pending_writes: dict[int, tuple[bytes, Any]] = {}
        self.request_count = 0
        self.promotions: dict[int, Any] = {}
        self.stepping = False
        self.to_commit: list[Any] = []  # Persist operations for the next transaction.
        self.committing = False

    # Lifecycle

    def start(self, disk: Disk) -> None:
        """Recover the state from the disk and start the timers."""
        self.disk = disk
        applied: Position = disk.get("applied", EMPTY_LOG)
        log: list[Record] = [r for r in disk.log() if r.seq > applied.seq]
        durable: DurableState = disk.get("durable", DurableState())
        check_chain(durable.cluster_id, disk.log())
        settings = self.harness.settings
        self.undecided = list(log)
        self.state, effects = self.core.start(
            node_id=self.host.name,
            url=self.host.name,
            durable=durable,
            last=log[-1].position if log else applied,
            visible_seq=applied.seq,
            has_replica_flag=self.host.name in self.harness.nodes_with_replica_flag,
            may_bootstrap=False,
            requested_mode=settings.mode
            if self.host.name in self.harness.nodes_with_replica_flag
            else None,
            fresh_cluster_id=f"cluster-{self.incarnation:x}",
            genesis=b"genesis",
            now_ms=self.host.now_ms(),
            has_witness=bool(self.witness),
        )
        self.stepping = True
        self.run(effects)
        self.stepping = False
        self.drain()
        self.harness.note_durable(self)  # Startup syncs the disk, as Database.force_sync does.
        self.host.set_timer("tick", TICK_MS)
        self.host.set_timer("dial", 1)

    def on_stop(self) -> None:
        self.feed(Shutdown(0, self.host.now_ms()))

    def on_timer(self, name: str) -> None:
        if name == "tick":
            self.feed(Tick(self.host.now_ms()))
            self.host.set_timer("tick", TICK_MS)
            if self.to_apply:
                self.commit()
            self.reset_stalled_streams()
        else:
            self.host.set_timer("dial", DIAL_MS)
            self.dial()

    def on_sync_done(self, token: int) -> None:
        """Finish a transaction.

        `token` is the number of its last operation, or 0 if it had none.
        """
        self.committing = False
        if self.to_commit:
            self.commit()
        if token:
            self.feed(Persisted(token, self.host.now_ms()))
            self.harness.note_durable(self)

    def on_sync_failed(self, token: int) -> None:
        self.host.halt("fsync failed")

    # Connections

    def dial(self) -> None:
        """Connect to the peer if this node is the primary and has no connection."""
        desired = self.state.desired
        if desired.role is not Role.PRIMARY or not self.state.wants_replica:
            return
        for stream in list(self.streams.values()):
            if stream.dialed and not stream.established:
                del self.streams[stream.link]
        if any(s.dialed for s in self.streams.values()):
            return
        self.link_count += 1
        connection = (self.host.name, self.incarnation, self.link_count)
        self.streams[self.link_count] = Stream(self.link_count, connection, dialed=True)
        self.host.send(self.peer, Syn(connection))

    def on_message(self, source: str, packet: Any) -> None:
        """Handle a packet. A Syn is a request if the peer opened the connection, else a reply."""
        match packet:
            case Syn(connection) if connection[0] != self.host.name:
                if not any(s.connection == connection for s in self.streams.values()):
                    self.link_count += 1
                    self.streams[self.link_count] = Stream(
                        self.link_count, connection, dialed=False
                    )
                    self.host.send(source, Syn(connection))
                    self.feed(LinkUp(self.link_count, False, self.host.now_ms()))
            case Syn(connection):
                for stream in list(self.streams.values()):
                    if stream.connection == connection and not stream.established:
                        stream.established = True
                        self.feed(LinkUp(stream.link, True, self.host.now_ms()))
            case Segment(connection, number, message):
                self.receive_segment(source, connection, number, message)
            case WitnessPacket(self.incarnation, verdict):
                self.feed(VerdictReceived(verdict, self.host.now_ms()))
            case Reset(connection):
                for stream in list(self.streams.values()):
                    if stream.connection == connection:
                        self.drop_stream(stream)

    def receive_segment(self, source: str, connection: Any, number: int, message: Message) -> None:
        """Buffer a segment, and deliver all messages that are now in order."""
        stream = next((s for s in self.streams.values() if s.connection == connection), None)
        if stream is None:
            self.host.send(source, Reset(connection))
            return
        if not stream.established:  # The data overtook the reply to the Syn.
            stream.established = True
            self.feed(LinkUp(stream.link, True, self.host.now_ms()))
        stream.out_of_order[number] = message
        while stream.delivered + 1 in stream.out_of_order and stream.link in self.streams:
            stream.delivered += 1
            next_message = stream.out_of_order.pop(stream.delivered)
            self.feed(Received(stream.link, next_message, self.host.now_ms()))
        stream.gap_since_ms = self.host.now_ms() if stream.out_of_order else None

    def reset_stalled_streams(self) -> None:
        for stream in list(self.streams.values()):
            since = stream.gap_since_ms
            if since is not None and self.host.now_ms() - since > STREAM_GAP_TIMEOUT_MS:
                self.reset(stream)

    def reset(self, stream: Stream) -> None:
        self.host.send(self.peer, Reset(stream.connection))
        self.drop_stream(stream)

    def drop_stream(self, stream: Stream) -> None:
        if self.streams.pop(stream.link, None) is not None:
            self.feed(LinkDown(stream.link, self.host.now_ms()))

    def on_peer_disconnected(self, peer: str) -> None:
        if peer != self.peer:
            return
        for stream in list(self.streams.values()):
            self.drop_stream(stream)

    # The state machine

    def feed(self, event: Event) -> None:
        """Queue an event for the state machine and process the queue."""
        self.events.append(event)
        self.drain()

    def drain(self) -> None:
        """Process the queued events, unless a call further up the stack is already doing so."""
        if self.stepping:
            return
        self.stepping = True
        while self.events:
            self.run(self.core.step(self.state, self.events.pop(0)))
        self.stepping = False

    def run(self, effects: Effects) -> None:
        """Carry out the effects that the state machine returned."""
        self.persist(effects)
        for link, message in effects.send:
            stream = self.streams.get(link)
            if stream is not None:
                stream.sent += 1
                segment = Segment(stream.connection, stream.sent, message)
                self.host.send(self.peer, segment)
        for request in effects.witness:
            self.host.send(self.witness, WitnessPacket(self.incarnation, request))
        for link, _ in effects.close:
            stream = self.streams.get(link)
            if stream is not None:
                self.reset(stream)
        for fetch in effects.fetch:
            records = self.read_log(fetch.after_seq, fetch.up_to_seq)
            now_ms = self.host.now_ms()
            self.events.append(Fetched(fetch.link, fetch.after_seq, records, now_ms))
        for look_up in effects.look_up:
            position = self.position(look_up.seq)
            now_ms = self.host.now_ms()
            self.events.append(LookedUp(look_up.link, look_up.seq, position, now_ms))
        for snapshot in effects.snapshot:
            self.send_snapshot(snapshot)
        if effects.reset:
            self.harness.on_reset(self)
        if effects.visible is not None:
            self.make_visible(effects.visible)
        if effects.admit:
            entries = tuple((r, self.pending_writes[r][0]) for r in effects.admit)
            self.events.insert(0, WritesPlanned(entries, self.host.now_ms()))
        for decided in effects.done:
            payload, reply = self.pending_writes.pop(decided.request)
            self.harness.on_acknowledged(self, payload, decided)
            reply.resolve(("ok", decided.degraded))
        for request, _ in effects.unknown:
            self.pending_writes.pop(request)[1].resolve(("unknown", None))
        for rejected in effects.reject:
            kind = "not_primary" if rejected.not_primary else "rejected"
            self.pending_writes.pop(rejected.request)[1].resolve((kind, None))
        for promotion in effects.promotions:
            self.promotions.pop(promotion.request).resolve(promotion)
        for note, _ in effects.notes:
            self.host.cover(note)

    def persist(self, effects: Effects) -> None:
        for op in effects.persist:
            if isinstance(op, AppendLog):
                self.undecided.extend(op.records)
            elif isinstance(op, InstallSnapshot):
                self.undecided.clear()
        self.to_commit += effects.persist
        if self.to_commit:
            self.commit()

    def commit(self) -> None:
        """Start a transaction, unless one is in progress. Decided records are applied first."""
        if self.committing:
            return
        self.committing = True
        ops, self.to_commit = self.to_commit, []
        self.apply_decided()
        for op in ops:
            match op:
                case AppendLog(_, records):
                    for record in records:
                        self.disk.append(record)
                case SaveState(_, saved):
                    self.disk.put("durable", saved)
                case StageRows(_, rows, first):
                    staged = () if first else self.disk.get("staged", ())
                    self.disk.put("staged", staged + rows)
                case InstallSnapshot(_, begin, saved):
                    self.install(begin, saved)
        self.disk.sync(ops[-1].number if ops else 0)

    def install(self, begin: SnapshotBegin, saved: DurableState) -> None:
        """Replace the node's data with the staged snapshot, keeping a copy if it has diverged."""
        if begin.set_aside:
            payloads = (*self.disk.get("tables", ()), *(r.payload for r in self.disk.log()))
            self.disk.put("quarantine", self.disk.get("quarantine", ()) + payloads)
            self.host.cover("quarantined")
        self.disk.remove_log("log")
        self.disk.put("tables", self.disk.get("staged", ()))
        self.disk.put("applied", begin.position)
        self.disk.put("durable", saved)
        self.host.cover("installed_snapshot")

    def apply_decided(self) -> None:
        """Apply decided records, and trim the log aggressively so that snapshots are needed."""
        if not self.to_apply:
            return
        tables: tuple[bytes, ...] = self.disk.get("tables", ())
        self.disk.put("tables", tables + tuple(r.payload for r in self.to_apply))
        self.disk.put("applied", self.to_apply[-1].position)
        applied = self.to_apply[-1].seq
        self.to_apply.clear()
        log = self.disk.log()
        trimmable = sum(1 for r in log[: max(0, len(log) - LOG_RETENTION)] if r.seq <= applied)
        if trimmable > LOG_RETENTION:
            self.disk.drop_prefix(trimmable)

    def make_visible(self, seq: int) -> None:
        """Mark the records up to `seq` as decided, and queue them to be applied."""
        while self.undecided and self.undecided[0].seq <= seq:
            record = self.undecided.pop(0)
            self.to_apply.append(record)
            self.harness.on_visible(self, record)

    def read_log(self, after_seq: int, up_to_seq: int) -> tuple[Record, ...] | None:
        """Return the durable records in a range, or None if the log no longer has its start."""
        durable = self.state.durable_seq
        log = [r for r in self.disk.log() if after_seq < r.seq <= min(up_to_seq, durable)]
        if not log:
            return () if after_seq >= durable else None
        return tuple(log) if log[0].seq == after_seq + 1 else None

    def position(self, seq: int) -> Position | None:
        """Return the position of record `seq`, or None if this node does not have it."""
        if seq == 0:
            return EMPTY_LOG
        applied: Position = self.disk.get("applied", EMPTY_LOG)
        if applied.seq == seq:
            return applied
        return next((r.position for r in self.disk.log() if r.seq == seq), None)

    def send_snapshot(self, request: Any) -> None:
        stream = self.streams.get(request.link)
        if stream is None:
            return
        position: Position = self.disk.get("applied", EMPTY_LOG)
        rows: tuple[bytes, ...] = self.disk.get("tables", ())
        messages: list[Message] = [
            SnapshotBegin(position, request.set_aside, size_bytes=0),
            *(SnapshotRows(rows[i : i + 10]) for i in range(0, len(rows), 10)),
            SnapshotEnd(len(rows)),
        ]
        for message in messages:
            stream.sent += 1
            segment = Segment(stream.connection, stream.sent, message)
            self.host.send(self.peer, segment)
        self.host.cover("sent_snapshot")
        self.events.append(SnapshotSent(request.link, position, self.host.now_ms()))

    # Interface for the harness

    def submit(self, payload: bytes, reply: Any) -> None:
        """Start a write. `reply` is resolved with (outcome, degraded).

        `degraded` is None unless the outcome is "ok". It is true if the replica lacks the write.
        """
        self.request_count += 1
        self.pending_writes[self.request_count] = (payload, reply)
        self.feed(WritesArrived((self.request_count,), self.host.now_ms()))

    def promote(self, force: bool, reply: Any) -> None:
        self.request_count += 1
        self.promotions[self.request_count] = reply
        self.feed(Promote(self.request_count, force, self.host.now_ms()))

    def contents(self) -> list[bytes]:
        """Return the payloads of all visible records, in order."""
        tables: tuple[bytes, ...] = self.disk.get("tables", ())
        return [*tables, *(r.payload for r in self.to_apply)]
