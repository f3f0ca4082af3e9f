"""The only file where the rooms meet: event -> core step -> persist -> send -> reply.

```
links ──▶ replicator ──▶ effects ──▶ 1 store.persist    (durable later: replicator.durable)
clients ─▶ leaders ──▶ drafts ───┘     2 links.send       (in parallel with 1)
                                     3 lost, gained, committed ──▶ leaders ──▶ answers
```

Each partition that this node leads has a `PartitionLeader`. What clients ask gathers there while
earlier batches are on their way, and leaves together, without a timer.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from message_queue.api.rendering import json_list
from message_queue.clock import monotonic_ms, wall_ms
from message_queue.config import Config
from message_queue.core.delivery.machine import NOTE_KEY, SETTINGS_KEY, PartitionMachine
from message_queue.core.ids import unpack_lsn
from message_queue.core.messages import RING_PARTITION, PeerMessage
from message_queue.core.operations import (
    Answer,
    Cancel,
    ChangeRing,
    Forward,
    Forwarded,
    ForwardEnded,
    ListQueues,
    NodeMessage,
    OnReply,
    Operation,
)
from message_queue.core.placement.membership import nodes
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import (
    NEVER_MS,
    Accepted,
    Effects,
    Gained,
    Lost,
    Read,
    ReplicationConfig,
    Replicator,
    stopped_ms,
)
from message_queue.core.sequence_sets import Spans, joined, runs_in
from message_queue.metrics import Metrics
from message_queue.node.body_reader import read_page
from message_queue.node.bootstrap import Place
from message_queue.node.events import Notes
from message_queue.node.explain import Commentary, in_slow_motion
from message_queue.node.membership import ClusterMembership
from message_queue.node.memory_budget import MessageMemory
from message_queue.node.partition_leader import PartitionLeader, reply_when_done
from message_queue.node.routing import Router, Serving
from message_queue.node.step_scheduler import Turn
from message_queue.storage.data_dir import Identity
from message_queue.storage.log import Fsync, Trouble
from message_queue.storage.store import Store
from message_queue.transport.peers import Hello, Links
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.observability.explain import Lecture
from message_queue.vendor.nodekit.system.data_dir import DataDir

log = logging.getLogger(__name__)

AnyMessage = PeerMessage | NodeMessage
TICK_S = 0.01
CORE_TICK_MS = 50
BUSY_TICK_MS = 100
"""While every partition has a leader, and no link or leader has changed for `RESTLESS_MS`;"""
IDLE_TICK_MS = 200
"""and nothing waits for a moment here: as often as heartbeats leave. A hang is noticed this much
later."""
RESTLESS_MS = 2_000
WATCH_MS = 200
CALM_WATCH_MS = 1_000
FOUNDING_MS = 3_000
BATCH_BYTES = 4 << 20
BATCHES_UNDER_WAY = 2
"""Of a partition: while one is on the disks, the next is taken in."""


class Node:
    """Made by `open`; then `attach` the links, `start`, and at the end `stop`."""

    def __init__(
        self,
        config: Config,
        place: Place,
        metrics: Metrics,
        events: EventHub,
        data_dir: DataDir[Identity],
    ) -> None:
        self.config = config
        self.position = config.position
        self._loop = asyncio.get_running_loop()
        self.wall_ms = wall_ms
        self.metrics = metrics
        self.events = events
        self.incarnation = data_dir.next_incarnation(wall_ms())
        self.leaders: dict[int, PartitionLeader] = {}
        self.turn = Turn()
        self.router = Router(self, slow_motion=config.classroom)
        self.halted: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.stopping = False
        self.membership = ClusterMembership(self, place, data_dir.path)
        members = nodes(place.ring)
        self.ids = {n: member.id for n, member in members.items()} | {
            config.position: config.node_id
        }
        self.addresses = {n: member.addr for n, member in members.items()} | {
            config.position: str(config.public_addr)
        }
        """As each node announces itself; `--peers` may name a proxy."""
        self.changed = asyncio.Event()
        """Set (and renewed) whenever a leader changed: who waits for one looks again."""
        self.store: Store
        self.replicator: Replicator
        self.links: Links[AnyMessage]
        self._proposing: list[PartitionLeader] = []
        self.leaderless_since = dict.fromkeys(range(PARTITIONS), -math.inf)
        """Partition -> loop time, as of the last look."""
        self._time_matters = asyncio.Event()
        self._timed: set[PartitionLeader] = set()
        """Leaders in which something waits for a moment: an idle node looks at none."""
        self._notes = Notes(metrics, events)
        self.commentary = Commentary(
            Lecture(log, events.publish),
            config.position,
            lambda position: self.ids.get(position, f"node {position}"),
            lambda: self.links.connected,
            lambda p: self.leaders[p].names() if p in self.leaders else self.router.passed(p),
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._serving = Serving(self.send, self.begin)
        self.memory = MessageMemory(config.memory_bytes)
        self._stirred = True
        """Something was stored since the memory was looked at."""
        self._core_due_ms = self._restless_until_ms = 0
        self._leases_due: dict[int, int] = {}
        self._ticker: asyncio.Task[None] | None = None

    @classmethod
    async def open(
        cls,
        config: Config,
        place: Place,
        metrics: Metrics,
        events: EventHub,
        data_dir: DataDir[Identity],
    ) -> Node:
        """Recover what the data directory holds. Raises OSError."""
        node = cls(config, place, metrics, events, data_dir)
        node.store = await Store.open(
            data_dir.path / "log",
            segment_bytes=config.segment_bytes,
            fsync=Fsync(config.fsync),
            on_durable=node._durable,
            on_halt=node._halt,
            on_trouble=node._trouble,
        )
        recovered = node.store.recovered
        now_ms = monotonic_ms()
        replication = ReplicationConfig(
            node=config.position,
            nodes=len(place.ring.members),
            incarnation=node.incarnation,
            membership=place.ring,
            pauses=True,
            founding_ms=FOUNDING_MS if config.found_with_majority else NEVER_MS,
            fresh=not node.store.states,
            seed=node.incarnation,
            wall_ms=wall_ms(),
            stopped_ms=stopped_ms(
                recovered.clock, now_ms, wall_ms(), alone=len(place.ring.members) == 1
            ),
        )
        node.replicator = Replicator(
            in_slow_motion(replication) if config.classroom else replication,
            node.store.states,
            recovered.clock.cluster_ms,
            now_ms,
        )
        node.store.on_damage = node.report_damage
        node.store.position = config.position
        for warning in recovered.warnings:
            log.warning("%s", warning)
            events.publish("storage_warning", detail=warning)
        for segment, spans in recovered.damaged.items():
            log.error("segment %d has damaged records at bytes %s", segment, spans)
            events.publish("storage_damaged", segment=segment)
        if recovered.cut_bytes:
            log.warning("cut a torn write of %d bytes off the log's end", recovered.cut_bytes)
        log.info(
            "recovered %d puts from the snapshot and %d records behind it, incarnation %d",
            recovered.from_snapshot,
            recovered.frames,
            node.incarnation,
        )
        return node

    def attach(self, links: Links[AnyMessage]) -> None:
        """The links exist."""
        self.links = links

    def start(self) -> None:
        """Begin to take part."""
        self.store.start()
        self._ticker = asyncio.create_task(self._tick_loop(), name="ticker")

    async def stop(self) -> None:
        """Hand every partition over, flush, close. Within 3 s."""
        self.stopping = True
        self.router.refuse_waiting()
        self.wake()
        self._leases_due.clear()
        self._pass_leases_on(monotonic_ms())
        self.apply(self.replicator.transfer_all(monotonic_ms()))
        until_s = asyncio.get_running_loop().time() + 2
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                while self.replicator.leading():
                    await self.changed.wait()
        if self._ticker is not None:
            self._ticker.cancel()
        for task in self._tasks:
            task.cancel()
        for leader in list(self.leaders.values()):
            leader.end(clean=False)
        await self.store.close()

    # ── operations, of own clients and of peers' ────────────────────────────────────────────────

    def leader(self, partition: int) -> int | None:
        """Its position, as known here."""
        return self.position if partition in self.leaders else self.replicator.leader(partition)

    def serving(self, partition: int) -> PartitionLeader | None:
        """The partition's leader, if it is here and may act now."""
        if self.stopping or not self.replicator.may_serve(partition, monotonic_ms()):
            return None
        return self.leaders.get(partition)

    def begin(self, partition: int, op: Operation, done: OnReply) -> Cancel | None:
        """Do it here, or reply that this node is not the leader."""
        leader = self.serving(partition)
        if leader is not None:
            return leader.begin(op, done)
        if isinstance(op, ListQueues):
            self.spawn(reply_when_done(self.list_queues, done))
        elif isinstance(op, ChangeRing) and not self.stopping:
            self.spawn(reply_when_done(partial(self.membership.change, op), done))
        else:
            done(None)
        return None

    def queues_here(self) -> Iterator[dict[str, Any]]:
        """The figures of those that this node leads."""
        for leader in list(self.leaders.values()):
            yield from map(leader.figures, leader.names())

    async def list_queues(self) -> Answer:
        return Answer(200, await json_list(self.queues_here()))

    def refuses_all(self) -> str | None:
        """Why nothing is done here any more, if so."""
        if self.stopping:
            return "Node is stopping"
        return "Node has left the cluster" if self.membership.departed else None

    def missing(self) -> list[str]:
        """The addresses of members to which there is no link."""
        absent = self.addresses.keys() - self.links.connected - {self.position}
        return [self.addresses[position] for position in sorted(absent)]

    # ── the core's effects ──────────────────────────────────────────────────────────────────────

    def apply(self, fx: Effects) -> None:
        """Do what a step asks, in the order that `Effects` prescribes."""
        if fx.jumped_ms:
            for each in self.leaders.values():
                each.machine.postpone(fx.jumped_ms)
        if fx.send:  # in parallel with the log: their way is the longer one
            self.links.send_all(fx.send, fx.spare)
        if fx.batch:
            self._stirred = True
            self.store.persist(fx.batch, fx.persist)
        for read in fx.reads:
            self.spawn(self._read(read))
        if fx.lost or fx.gained or fx.ring is not None:
            self._stir()
            for lost in fx.lost:
                self._lost(lost)
            for gained in fx.gained:
                if gained.partition != RING_PARTITION:  # no queue lives there
                    self.spawn(self._gained(gained))
        for committed in fx.committed:
            if self.commentary.on:
                self.commentary.committed(committed)
            leader = self.leaders.get(committed.partition)
            if leader is not None and leader.machine.epoch == committed.epoch:
                leader.committed(committed.upto, self.cluster_ms())
        for partition, spans in fx.forget:
            self.store.forget(partition, spans)
        for partition in fx.pausing:
            self._pause(partition)
        if fx.ring is not None:
            self.membership.adopted(fx.ring)
        for note in fx.notes:
            self._notes.tell(note)
            self.commentary.noted(note)
            self.membership.told(note)

    def _durable(self, batch: int) -> None:
        self.turn.step(self.apply, self.replicator.durable(batch, monotonic_ms()))

    def _lost(self, lost: Lost) -> None:
        leader = self.leaders.get(lost.partition)
        if leader is not None and leader.machine.epoch == lost.epoch:
            del self.leaders[lost.partition]
            leader.end(lost.clean)
        self.wake()

    async def _gained(self, gained: Gained) -> None:
        """Build the delivery machine. What the node's own disk does not have yet is on its way."""
        partition, epoch = gained.partition, gained.epoch
        state = self.replicator.state(partition)
        context = state.records.context
        index_view = self.store.index_view(partition)
        machine = PartitionMachine(
            partition, epoch, lambda lsn: context.has(*unpack_lsn(lsn)), index_view
        )
        settings = {
            key: setting.value
            for key, setting in state.records.settings.items()
            if key.startswith(SETTINGS_KEY)
        }
        unreadable = machine.restore_settings(settings, self.cluster_ms())
        # In parts: a long pause of this loop would cost the very lease that was just won.
        missing: list[tuple[int, int, int]] = []
        flushed = False
        for chunk in list(state.held.numbered()):
            await asyncio.sleep(0)
            part = index_view.part(*chunk)
            if part.missing and not flushed:
                await self.store.flushed()
                flushed = True
                part = index_view.part(*chunk)
            if state.sealed != epoch or not self.leads(partition):
                return
            missing += runs_in(*unpack_lsn(part.base), part.missing)
            unreadable += machine.restore_part(part, self.cluster_ms())
        if missing:
            log.error("partition %d: bodies are not on this disk: %s", partition, missing[:9])
            self.report_damage(partition, joined(missing))
            return
        if state.sealed != epoch or not self.leads(partition):
            return  # lost before it began, and nothing was there to look at on the way
        machine.restore_leases(gained.leases, self.cluster_ms())
        for sentence in unreadable:
            log.error("partition %d: unreadable %s", partition, sentence)
        leader = PartitionLeader(machine, self.store, self, self.metrics)
        self.leaders[partition] = leader
        self.time_matters(leader)
        notes = {k: s.value for k, s in state.records.settings.items() if k.startswith(NOTE_KEY)}
        leader.mover.resume(notes)
        leader.after()
        self.wake()

    def leads(self, partition: int) -> bool:
        """This node is the leader as far as it knows."""
        return self.replicator.leader(partition) == self.config.position

    async def _read(self, read: Read) -> None:
        try:
            found, lost = await read_page(self.store, read)
        except OSError as e:
            log.error("cannot read the log: %s", e)
            return  # the peer asks again
        self.apply(self.replicator.bodies_read(read, found, lost, monotonic_ms()))

    # ── what leaders ask (see partition_leader.LeadingNode) ───────────────────────────────────────

    def cluster_ms(self) -> int:
        """Cluster time."""
        return self.replicator.cluster_ms(monotonic_ms())

    def may_serve(self, partition: int) -> bool:
        """This node holds the partition's lease now."""
        return self.replicator.may_serve(partition, monotonic_ms())

    def flush_soon(self, leader: PartitionLeader) -> None:
        """Propose at the end of a turn of the loop, unless enough batches are under way."""
        if len(leader.batches) < BATCHES_UNDER_WAY and not leader.flushing:
            leader.flushing = True
            self._line_up(leader)

    def _line_up(self, leader: PartitionLeader) -> None:
        if not self._proposing:
            self._loop.call_soon(self._flush)
        self._proposing.append(leader)

    def _flush(self) -> None:
        self.turn.end()  # acks that streams have gathered
        leaders, self._proposing = self._proposing, []
        if len(leaders) == 1:
            self._propose(leaders[0])
            return
        # Batches of several partitions leave as one frame a peer.
        with self.links.together():
            for leader in leaders:
                self._propose(leader)

    def _propose(self, leader: PartitionLeader) -> None:
        machine = leader.machine
        if leader.batching.goes_on(machine.batched, machine.batched_bytes):
            self._line_up(leader)
            return
        leader.flushing = False
        if leader.ended or not machine.batched:
            return
        now_ms = self.cluster_ms()
        drafts, batched = machine.take_batch(BATCH_BYTES)
        if not drafts:
            machine.proposed(batched, 0, now_ms)
            leader.after()
            return
        accepted = self.replicator.propose(leader.partition, drafts, monotonic_ms())
        if not isinstance(accepted, Accepted):
            machine.refused(batched, now_ms)
            leader.after()
            return
        if accepted.epoch != machine.epoch:
            raise AssertionError("a leader outlived its epoch")
        machine.proposed(batched, accepted.first, now_ms)
        leader.batches.append(machine.assigned)
        self.apply(accepted.effects)

    def time_matters(self, leader: PartitionLeader) -> None:
        """Something waits for a moment there: tick it."""
        self._timed.add(leader)
        self._time_matters.set()

    def report_damage(self, partition: int, lost: Spans) -> None:
        """Records are unreadable here: fetch them again."""
        self.metrics.damaged_records += len(lost)
        self.events.publish("storage_damaged", partition=partition, records=len(lost))
        self.apply(self.replicator.damaged(partition, lost, monotonic_ms()))

    async def ask(self, operation: Operation) -> Answer:
        """Have the leader of another partition do something."""
        return await self.router.ask(operation)

    # ── links ───────────────────────────────────────────────────────────────────────────────────

    def send(self, position: int, message: NodeMessage) -> bool:
        """Queue a message for a peer."""
        return self.links.send(position, message)

    def on_batch(self, position: int, incarnation: int, batch: Sequence[AnyMessage]) -> None:
        """A frame came in."""
        if self.config.classroom:
            self.commentary.heard(position, asyncio.get_running_loop().time())
        self.turn.step(self._take, position, incarnation, batch)

    def _take(self, position: int, incarnation: int, batch: Sequence[AnyMessage]) -> None:
        for_core: list[PeerMessage] = []
        for message in batch:
            if type(message) is Forward:
                self._serving.serve(position, message)
            elif type(message) is Forwarded:
                self.router.forwards.answered(position, message.number, message.answer)
            elif type(message) is ForwardEnded:
                self._serving.ended(position, message.number)
            else:
                for_core.append(message)
        if for_core:
            now_ms = monotonic_ms()
            self.apply(self.replicator.receive_all(position, incarnation, for_core, now_ms))

    def on_up(self, hello: Hello) -> None:
        """This node's link to a peer stands."""
        self._stir()
        self.metrics.peers_connected += 1
        self.ids[hello.position] = hello.node_id
        self.addresses[hello.position] = hello.addr
        self.membership.heard(hello.position, hello.addr, hello.node_id)
        self.events.publish("peer_up", position=hello.position, id=hello.node_id)
        log.info("link to %s is up", hello.node_id)
        self.apply(self.replicator.peer_connected(hello.position, monotonic_ms()))

    def on_down(self, position: int) -> None:
        """It broke: nobody there waits for answers any more, and what was asked is in doubt."""
        self._stir()
        self.metrics.peers_connected -= 1
        self.events.publish("peer_down", position=position)
        log.info("link to %s is down", self.ids.get(position, position))
        self.router.forwards.peer_lost(position)
        self._serving.peer_lost(position)
        if not self.config.classroom:  # there only time shows that a leader is gone
            self.apply(self.replicator.peer_disconnected(position, monotonic_ms()))
        self.wake()

    # ── time ────────────────────────────────────────────────────────────────────────────────────

    async def _tick_loop(self) -> None:
        loop = asyncio.get_running_loop()
        watch_due_ms = 0
        while True:
            now_ms = monotonic_ms()
            if self._timed:
                self._core_due_ms = min(self._core_due_ms, now_ms + BUSY_TICK_MS)
            if now_ms >= self._core_due_ms:
                calm = not self.leaderless_since and now_ms > self._restless_until_ms
                every_ms = BUSY_TICK_MS if self._timed else IDLE_TICK_MS
                self._core_due_ms = now_ms + (every_ms if calm else CORE_TICK_MS)
                # First: a tick may hand a partition over, with the leases that were told last.
                self._pass_leases_on(now_ms)
                if self._stirred:
                    self._stirred = False
                    in_play = sum(leader.machine.memory_bytes for leader in self.leaders.values())
                    self.memory.look(in_play, self.store.index_bytes)
                self.apply(self.replicator.tick(now_ms))
            loop_s = loop.time()
            if now_ms >= watch_due_ms:
                calm = not self.leaderless_since
                watch_due_ms = now_ms + (CALM_WATCH_MS if calm else WATCH_MS)
                self._watch_leaders(loop_s)
            cluster_ms = self.cluster_ms()
            pause_s = (self._core_due_ms - now_ms) / 1000
            for leader in list(self._timed):
                due_s = None if leader.ended else leader.tick(loop_s, cluster_ms)
                if due_s is None:
                    self._timed.discard(leader)
                else:
                    pause_s = min(pause_s, due_s)
            self._serving.tick(loop_s)
            # Until something is due, or somebody says that time matters; at most 100 times a
            # second, however often it is said.
            self._time_matters.clear()
            if pause_s > TICK_S:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._time_matters.wait(), pause_s)
            await asyncio.sleep(max(0.0, loop_s + TICK_S - loop.time()))

    def _watch_leaders(self, now_s: float) -> None:
        for p in range(PARTITIONS):
            position = self.replicator.leader(p)
            if position is None or (position == self.position and self.serving(p) is None):
                self.leaderless_since.setdefault(p, now_s)
            else:
                self.leaderless_since.pop(p, None)
                self.commentary.leads(p, position)
        if self.config.classroom:
            self.commentary.count_down(now_s)

    def _stir(self) -> None:
        """Something may have to be done before long: an election, a hand-over."""
        now_ms = monotonic_ms()
        self._restless_until_ms = now_ms + RESTLESS_MS
        if self._core_due_ms > now_ms + CORE_TICK_MS:
            self._core_due_ms = now_ms + CORE_TICK_MS
            self._time_matters.set()

    def _pause(self, partition: int) -> None:
        """A partition is about to be handed over and hands nothing out any more: its leases as they
        stand now go along, so that the successor delivers nothing twice."""
        leader = self.leaders.get(partition)
        leases = leader.machine.leases() if leader is not None else None
        self.apply(self.replicator.paused(partition, leases, monotonic_ms()))

    def _pass_leases_on(self, now_ms: int) -> None:
        for partition, leader in self.leaders.items():
            if self._leases_due.get(partition, 0) > now_ms:
                continue
            leases = leader.machine.leases()
            if leases is not None:
                # Many are told less often: about 1 MB/s a partition at most.
                self._leases_due[partition] = now_ms + len(leases) // 1000
                self.apply(self.replicator.share_leases(partition, leases))

    # ── the process ─────────────────────────────────────────────────────────────────────────────

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run in the background; a failure halts the node rather than going unseen."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (failure := task.exception()) is not None:
            log.error("a background task failed", exc_info=failure)
            self._halt(f"a background task failed: {failure}")

    async def changes(self, timeout_s: float) -> None:
        """Until a leader or the ring changes, or the time is over."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.changed.wait()

    def wake(self) -> None:
        """Something changed that others may wait for."""
        self.changed.set()
        self.changed = asyncio.Event()

    def _halt(self, reason: str) -> None:
        if not self.halted.done():
            log.critical("halting: %s", reason)
            self.halted.set_result(reason)

    def _trouble(self, trouble: Trouble | None) -> None:
        if trouble is None:
            log.warning("the disk takes messages again")
        else:
            log.error("%s: new messages are refused, acks are still taken", trouble.value)
        self.events.publish("disk", trouble=trouble.value if trouble else None)
