"""A simulated node that runs the real replication core with minimal storage and delivery."""

from typing import TYPE_CHECKING, Any

import msgspec

from message_queue.core.messages import (
    Ack,
    AppendRecord,
    ClockRecord,
    Copy,
    CopyRecord,
    LogRecord,
    Put,
    WithdrawRecord,
    leader_of,
)
from message_queue.core.replication import (
    AckDraft,
    Committed,
    Effects,
    LeadershipAcquired,
    LeadershipLost,
    PartitionState,
    Replicator,
    RunDraft,
)
from queue_support.lsn_sets import list_lsns
from queue_support.peer_frame import Frame
from queue_support.replication_invariants import expand_runs
from testkit.sim import (
    Damaged,
    Disk,
    Host,
)

if TYPE_CHECKING:
    from queue_support.sim.checker import QueueHarness

TICK_MS = 25
VISIBILITY_MS = 400
encoder = msgspec.msgpack.Encoder()


def through_codec(frame: Frame) -> Frame:
    """Pass a frame through the real codec."""
    return msgspec.msgpack.decode(encoder.encode(frame), type=Frame)


class SimNode:
    """A small model of `node/node.py` that carries out the core's effects in the same order."""

    def __init__(self, host: Host, harness: QueueHarness) -> None:
        self.host = host
        self.harness = harness
        self.position = harness.position_of(host.name)
        self.core: Replicator | None = None
        self.bodies: dict[tuple[int, int, int], tuple[bytes, bytes]] = {}
        """The (meta, body) of each stored put, by (partition, epoch, seq)."""
        self.batches: list[tuple[int, list[LogRecord]]] = []
        self.syncing = False
        self.incarnation = 0
        self.fresh = False
        self.peer_incarnations: dict[int, int] = {}
        self.ready: dict[int, dict[tuple[int, int], float]] = {}
        """For each led partition, the time from which each message may be delivered."""
        self.waiting: dict[int, list[tuple[int, int, Any, Any]]] = {}
        """For each partition, the (epoch, last seq, response, reply) of uncommitted proposals."""
        self.committed_seqs: dict[tuple[int, int], int] = {}

    # Startup

    def start(self, disk: Disk) -> None:
        stored = disk.get("incarnation", 0)
        self.fresh = stored == 0
        self.incarnation = max(stored + 1, self.host.wall_ms())
        disk.put("incarnation", self.incarnation)
        disk.flush()
        disk.sync("boot")

    def boot(self) -> None:
        """Replay the log and start the core, once the incarnation is durable."""
        disk = self.host.disk
        log = disk.log("log")
        states: dict[int, PartitionState] = {}
        clock_ms = 0
        damaged_count = 0
        for index, record in enumerate(log):
            if isinstance(record, Damaged):
                if index == len(log) - 1:
                    disk.truncate(index, "log")  # A torn write was never acknowledged.
                    self.host.cover("torn_tails")
                else:
                    damaged_count += 1
                continue
            if isinstance(record, ClockRecord):
                clock_ms = max(clock_ms, record.cluster_ms)
                continue
            state = states.setdefault(record.partition, PartitionState(record.partition))
            self.store_bodies(record)
            state.apply(record)
        if damaged_count:
            self.withdraw(states, damaged_count)
        for key in list(self.bodies):
            if key[0] not in states or not states[key[0]].has_body(key[1], key[2]):
                del self.bodies[key]
        harness = self.harness
        harness.synced_states[self.host.name] = {
            partition_id: copy_state(states.get(partition_id) or PartitionState(partition_id))
            for partition_id in harness.all_partitions
        }
        self.core = Replicator(harness.config(self), states, clock_ms, self.host.now_ms())
        self.host.set_timer("tick", TICK_MS)
        for peer in list(self.core.peers):
            self.run(self.core.on_peer_connected(peer, self.host.now_ms()))

    def withdraw(self, states: dict[int, PartitionState], damaged: int) -> None:
        """Withdraw all partitions, because the damage could belong to any of them."""
        self.host.cover("damaged_records", damaged)
        for partition in self.harness.all_partitions:
            state = states.setdefault(partition, PartitionState(partition))
            lost = tuple(
                (epoch, seq, seq)
                for epoch, seq in list_lsns(state.bodies())
                if (partition, epoch, seq) not in self.bodies
            )
            record = WithdrawRecord(partition, lost)
            self.host.disk.append(record, "log")
            state.apply(record)

    # Effects

    def run(self, effects: Effects) -> None:
        """Carry out the effects of one step, and report them to the checker."""
        assert self.core is not None
        disk = self.host.disk
        if effects.jumped_ms:
            self.host.cover("cluster_time_jumped")
            self.on_time_jump(effects.jumped_ms)
        if effects.persist:
            for record in effects.persist:
                disk.append(record, "log")
                self.store_bodies(record)
                if isinstance(record, AppendRecord) and leader_of(record.epoch) == self.position:
                    self.harness.commits.record_proposal(
                        record.partition, record.epoch, record.entries
                    )
            disk.flush()
            self.batches.append((effects.batch, list(effects.persist)))
            self.sync()
        frames: dict[int, list[Any]] = {}
        for to, message in effects.send:
            frames.setdefault(to, []).append(message)
        for to, messages in frames.items():
            name = self.harness.name_of(to)
            if name is not None:
                self.host.send(name, Frame(self.position, self.incarnation, tuple(messages)))
        for event in effects.events:
            self.host.cover(event.name)
            self.host.log(event.name, event.partition, event.epoch, event.detail)
        for commit in effects.committed:
            first = self.committed_seqs[commit.partition, commit.epoch] + 1
            self.committed_seqs[commit.partition, commit.epoch] = commit.upto
            self.harness.commits.record_commit(
                commit.partition,
                commit.epoch,
                first,
                commit.upto,
                self.harness.durable_states(commit.partition),
                self.harness.quorum_groups(self.core, commit.partition),
            )
            self.on_committed(commit, first)
        for lost in effects.lost:
            self.on_lost(lost)
        for acquired in effects.acquired:
            assert all(lost.epoch != acquired.epoch for lost in effects.lost), (
                "an epoch was acquired and lost in one step"
            )
            state = self.core.state(acquired.partition)
            if self.core.may_serve(acquired.partition, self.host.now_ms()):
                # Skip a node that was paused during its election and has since been deposed.
                self.harness.commits.check_new_leader(acquired.partition, state)
            self.committed_seqs[acquired.partition, acquired.epoch] = 0
            for lsn in list_lsns(state.held):
                assert (acquired.partition, *lsn) in self.bodies, "a held put has no body"
            self.on_acquired(acquired)
        for partition, spans in effects.forget:
            self.forget(partition, spans)
        for partition in effects.pausing:
            self.run(self.core.on_paused(partition, None, self.host.now_ms()))
        if effects.ring is not None:
            self.harness.on_ring_adopted(self, effects.ring)
        for read in effects.reads:
            copies, size = [], 0
            for epoch, first, last in read.wanted:
                for seq in range(first, last + 1):
                    put = self.bodies.get((read.partition, epoch, seq))
                    if put is not None and size < 200:
                        copies.append(Copy(epoch, seq, *put))
                        size += len(put[1])
            self.host.cover("copies_read", len(copies))
            self.run(self.core.on_bodies_read(read, tuple(copies), (), self.host.now_ms()))

    def on_time_jump(self, by_ms: int) -> None:
        """Handle a jump in cluster time."""

    # A minimal delivery machine, which delivers messages in stored order

    def on_acquired(self, acquired: LeadershipAcquired) -> None:
        assert self.core is not None
        held = self.core.state(acquired.partition).held
        self.ready[acquired.partition] = dict.fromkeys(list_lsns(held), 0.0)

    def on_committed(self, commit: Committed, first: int) -> None:
        assert self.core is not None
        ready = self.ready[commit.partition]
        for seq in range(first, commit.upto + 1):
            if self.core.state(commit.partition).held.has(commit.epoch, seq):
                ready.setdefault((commit.epoch, seq), 0.0)
        pending = []
        for epoch, upto, response, reply in self.waiting.pop(commit.partition, []):
            if epoch == commit.epoch and upto <= commit.upto:
                reply.resolve(response)
            else:
                pending.append((epoch, upto, response, reply))
        self.waiting[commit.partition] = pending

    def on_lost(self, lost: LeadershipLost) -> None:
        self.ready.pop(lost.partition, None)
        for _, _, _, reply in self.waiting.pop(lost.partition, []):
            self.host.cover("clean_in_doubt" if lost.clean else "in_doubt")
            reply.resolve("unknown")

    # Storage

    def store_bodies(self, record: LogRecord) -> None:
        match record:
            case AppendRecord(partition, epoch, entries):
                for entry in expand_runs(entries):
                    if isinstance(entry, Put):
                        self.bodies[partition, epoch, entry.seq] = (entry.meta, entry.body)
            case CopyRecord(partition, _, copies):
                for copy in copies:
                    self.bodies[partition, copy.epoch, copy.seq] = (copy.meta, copy.body)
            case _:
                pass

    def forget(self, partition: int, spans: Any) -> None:
        for epoch, first, last in spans:
            for seq in range(first, last + 1):
                self.bodies.pop((partition, epoch, seq), None)

    def sync(self) -> None:
        if not self.syncing and self.batches:
            self.syncing = True
            self.host.disk.sync(self.batches[-1][0])

    def on_sync_done(self, token: Any) -> None:
        if token == "boot":
            self.boot()
            return
        assert self.core is not None
        self.syncing = False
        synced_states = self.harness.synced_states[self.host.name]
        while self.batches and self.batches[0][0] <= token:
            for record in self.batches.pop(0)[1]:
                if not isinstance(record, ClockRecord):
                    previous_epoch = synced_states[record.partition].current_epoch
                    synced_states[record.partition].apply(record)
                    assert synced_states[record.partition].current_epoch >= previous_epoch, (
                        "the stored epoch decreased"
                    )
        self.run(self.core.on_durable(token, self.host.now_ms()))
        self.sync()

    def on_message(self, source: str, frame: Frame) -> None:
        if self.core is not None:
            assert self.harness.name_of(frame.sender, include_departed=True) == source
            if frame.incarnation > self.peer_incarnations.get(frame.sender, 0):
                # A frame from a new incarnation shows that the peer is up, so reconnect to it.
                self.peer_incarnations[frame.sender] = frame.incarnation
                self.run(self.core.on_peer_connected(frame.sender, self.host.now_ms()))
            self.run(
                self.core.receive_all(
                    frame.sender, frame.incarnation, frame.messages, self.host.now_ms()
                )
            )

    def on_timer(self, name: str) -> None:
        assert self.core is not None
        self.run(self.core.tick(self.host.now_ms()))
        self.host.set_timer("tick", TICK_MS)

    def on_peer_disconnected(self, peer: str) -> None:
        if self.core is not None:
            position = self.harness.position_of(peer)
            self.run(self.core.on_peer_disconnected(position, self.host.now_ms()))

    def on_stop(self) -> None:
        """Start a handover, as on SIGTERM. The process may end before it completes."""
        if self.core is not None:
            self.run(self.core.transfer_all(self.host.now_ms()))

    # Clients

    def propose(self, partition: int, drafts: tuple[Any, ...], response: Any, reply: Any) -> None:
        """Propose drafts. Reply with `response(epoch, first)` on commit, or ("moved", leader)."""
        if self.core is None:
            reply.resolve(("moved", None))
            return
        [first], effects = self.core.propose_all([(partition, drafts)], self.host.now_ms())
        if not first:
            leader = self.core.leader(partition)
            reply.resolve(("moved", None if leader == self.core.config.node else leader))
            return
        epoch = self.core.epoch(partition)
        record = effects.persist[0]
        assert isinstance(record, AppendRecord)
        for entry in record.entries:
            if isinstance(entry, Ack):
                for target_epoch, low, high in entry.targets:
                    for seq in range(low, high + 1):
                        self.ready[partition].pop((target_epoch, seq), None)
        last = (
            first
            + sum(len(draft.bodies) if isinstance(draft, RunDraft) else 1 for draft in drafts)
            - 1
        )
        self.waiting.setdefault(partition, []).append((epoch, last, response(epoch, first), reply))
        self.run(effects)

    def produce(self, partition: int, bodies: tuple[str, ...], reply: Any) -> None:
        def ids(epoch: int, first: int) -> list[str]:
            return [f"{partition}-{epoch}-{first + i}" for i in range(len(bodies))]

        drafts = (RunDraft(b"", tuple(body.encode() for body in bodies)),)
        self.propose(partition, drafts, ids, reply)

    def consume(self, partition: int, limit: int, reply: Any) -> None:
        now_ms = self.host.now_ms()
        if self.core is None or not self.core.may_serve(partition, now_ms):
            leader = None if self.core is None else self.core.leader(partition)
            reply.resolve(("moved", None if leader == self.position else leader))
            return
        messages = []
        for lsn, due_ms in self.ready[partition].items():
            if due_ms <= now_ms and len(messages) < limit:
                if (partition, *lsn) in self.harness.delivered:
                    self.host.cover("redelivered")
                self.harness.delivered.add((partition, *lsn))
                self.ready[partition][lsn] = now_ms + VISIBILITY_MS
                body = self.bodies[partition, lsn[0], lsn[1]][1].decode()
                messages.append({"id": f"{partition}-{lsn[0]}-{lsn[1]}", "body": body})
        reply.resolve(messages)

    def ack(self, partition: int, lsn: tuple[int, int], reply: Any) -> None:
        self.propose(
            partition,
            (AckDraft(((lsn[0], lsn[1], lsn[1]),)),),
            lambda epoch, first: "acknowledged",
            reply,
        )


def copy_state(state: PartitionState) -> PartitionState:
    """Return an independent copy of a state."""
    duplicate = PartitionState(state.partition)
    duplicate.apply(state.checkpoint())
    return duplicate
