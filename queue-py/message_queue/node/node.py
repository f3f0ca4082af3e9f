"""The node, which connects the pure core to storage, peers and clients.

The replication core does no I/O. Peer messages, timer ticks and batches of client operations each
cause one step of the core, which returns *effects*. `QueueNode.apply` carries them out:

1. It sends messages to peers.

2. In parallel, it hands records to the store, which reports later that they are durable.

3. It passes leadership changes and commits to the partition leaders, which respond to clients.

A *partition* is a group of queues that are replicated together. Each partition that this node leads
has a `PartitionLeader`. Client operations accumulate there while earlier batches are in flight, and
are then proposed together (see `partition/batching.py`).

A *position* is the number that identifies a node in the *ring*, the list of cluster members.
"""

import asyncio
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from message_queue.clock import monotonic_ms, wall_ms
from message_queue.config import Config
from message_queue.core.messages import RING_PARTITION, Copies, Copy, DiskState, PeerMessage
from message_queue.core.operations import (
    Cancel,
    ChangeRing,
    Consume,
    Forward,
    ForwardCancel,
    ForwardResponse,
    ListQueues,
    ListTopics,
    NodeMessage,
    Operation,
    Publish,
    Response,
    ResponseCallback,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import (
    Committed,
    CoreEvent,
    Draft,
    Effects,
    LeadershipAcquired,
    LeadershipLost,
    ReadRequest,
    Replicator,
)
from message_queue.core.sequence_sets import Spans, join_spans
from message_queue.metrics import Metrics
from message_queue.node.events import EventReporter
from message_queue.node.explain import ReplicationExplainer
from message_queue.node.halting import HaltingReplicator
from message_queue.node.lifecycle.disk_monitor import DiskMonitor
from message_queue.node.lifecycle.recovery import (
    build_replication_config,
    report_recovery,
    withdraw_copy,
)
from message_queue.node.lifecycle.repair import OpenDirectory
from message_queue.node.pacing.page_turns import PUTS_PER_TAKEOVER_TURN, PageTurns
from message_queue.node.pacing.peer_reads import PeerReader
from message_queue.node.pacing.spare_buffer import SpareBuffer
from message_queue.node.pacing.sync_gathering import SyncGatherer
from message_queue.node.pacing.tick_schedule import IDLE_TICK_MS, TickSchedule
from message_queue.node.partition.batching import Proposer
from message_queue.node.partition.lease_sharing import LeaseSharing
from message_queue.node.partition.memory_budget import MemoryBudget
from message_queue.node.partition.partition_leader import PartitionLeader, reply_when_done
from message_queue.node.partition.reclaiming import Reclaimer
from message_queue.node.partition.takeover import Takeover, choose_tag
from message_queue.node.ring.bootstrap import RingAssignment
from message_queue.node.ring.membership import ClusterMembership
from message_queue.node.routing.forwarding import ForwardHandler
from message_queue.node.routing.listing import list_share
from message_queue.node.routing.peer_table import PeerTable
from message_queue.node.routing.routing import ORDERED_RETRY_S, Router
from message_queue.node.topics.publishing import MatchScheduler
from message_queue.storage.data_dir import Identity
from message_queue.storage.integrity import anchors
from message_queue.storage.log import Fsync
from message_queue.storage.recovery import RecoveryResult
from message_queue.storage.store import Store
from message_queue.transport.peers import Hello, PeerTransport
from message_queue.transport.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from message_queue.vendor.nodekit.observability.explain import Explainer
from message_queue.vendor.nodekit.system.data_dir import DataDir
from message_queue.vendor.nodekit.system.tasks import halting, wait_for_event

log = logging.getLogger(__name__)

AnyMessage = PeerMessage | NodeMessage
MAX_QUEUED_BYTES = 64 << 20
"""New messages are rejected with 429 while more than this many bytes are waiting to be written."""
AMPLE_SPACE_BYTES = 4 * MAX_QUEUED_BYTES
"""Below this much free space, each produce and each peer message is checked against it."""


class QueueNode:
    """One running node of the queue.

    `server.start_node` calls `open`, `attach` and `start` in this order. `recovered` is the result
    of `read_log`.
    """

    def __init__(
        self,
        config: Config,
        assignment: RingAssignment,
        metrics: Metrics,
        events: EventHub,
        data_dir: DataDir[Identity],
        lifecycle: Lifecycle,
        recovered: RecoveryResult,
    ) -> None:
        self._data_dir = data_dir
        self.lifecycle = lifecycle
        self.config = config
        self.position = config.position
        self.wall_ms = wall_ms
        self.metrics = metrics
        self.events = events
        self.incarnation = data_dir.next_incarnation(wall_ms())
        self.leaders: dict[int, PartitionLeader] = {}
        self.peers = PeerTable.from_assignment(assignment, config)
        self.halted: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Completed with the reason for the first fatal failure. The server then shuts down."""
        self.tasks = halting("a background task", self._halt)
        self.spawn = self.tasks.spawn
        self.scheduler = StepScheduler()
        self.router = Router(self, slow_motion=config.classroom)
        self.stopping = False
        self.is_suspended = False
        """Whether the data directory keeps the node from serving and replicating."""
        self.membership = ClusterMembership(self, assignment, data_dir.path)
        self.changed = asyncio.Event()
        """Set and then replaced whenever a leader or the ring changes. See `wait_for_change`."""
        self.store = Store(
            data_dir.path / "log",
            recovered,
            segment_bytes=config.segment_bytes,
            fsync=Fsync(config.fsync),
            on_durable=self._on_durable,
            on_halt=self._halt,
            on_space_changed=self._on_space_changed,
            on_damage=self.report_damage,
            on_damaged_segment=lambda segment: self.disk.on_damaged_segment(segment),
            has_moved=data_dir.has_moved,
            position=config.position,
        )
        self.disk: DiskMonitor = DiskMonitor(self.store, metrics, events)
        self._peer_reader = PeerReader(self.store, self.spawn, self._on_page_read)
        self._received_pages = PageTurns(self.spawn)
        self._reclaimer = Reclaimer()
        self._proposer = Proposer(self)
        self._sync_gatherer = SyncGatherer(self.position, self.store.log.hold)
        self.flush_soon = self._proposer.add
        self.leaderless_since = dict.fromkeys(range(PARTITIONS), -math.inf)
        """The loop time at which each leaderless partition was first seen without a leader.

        The value is minus infinity for a partition that has had no leader since this node started.
        """
        self._ticks = TickSchedule()
        self.schedule_ticks = self._ticks.add_leader
        self._reporter = EventReporter(metrics, events)
        self.explainer = ReplicationExplainer(
            Explainer(log, events.publish),
            config.position,
            lambda position: self.peers.ids.get(position, f"node {position}"),
            lambda: self.links.connected,
            lambda partition: (
                self.leaders[partition].machine.queues.table.queue_names()
                if partition in self.leaders
                else self.router.recent_queues(partition)
            ),
        )
        self._forward_handler = ForwardHandler(self.send, self.begin, self.router.relay)
        self.match_scheduler = MatchScheduler()
        self.memory = MemoryBudget(config.memory_bytes)
        self._memory_usage_stale = True
        """Whether records were stored since the memory usage was last measured."""
        self._lease_sharing = LeaseSharing()
        self._takeover_turn = asyncio.Lock()
        """Limits all takeovers together to one chunk in each iteration of the event loop."""
        self._takeover_demand: dict[int, bool] = {}
        """For each partition that is being restored, whether an operation has arrived for it."""

    async def open(self) -> None:
        """Open the log, and create the replication core from its state.

        Raises:
            OSError: The data directory cannot be read or written.
        """
        store, path = self.store, self._data_dir.path
        is_copy = anchors.is_copy(path)
        await store.open()
        if is_copy:
            await withdraw_copy(store, path, self.events)
        anchors.mark_original(path)
        now_ms = monotonic_ms()
        replication = build_replication_config(
            self.config,
            self.membership.assignment,
            store,
            incarnation=self.incarnation,
            now_ms=now_ms,
            wall_ms=wall_ms(),
        )
        self.replicator: Replicator = HaltingReplicator(
            replication, store.states, store.recovered.clock.cluster_ms, now_ms, store.log.halt
        )
        self.directory = OpenDirectory(self, self.lifecycle, self._data_dir)
        report_recovery(store, self.incarnation, self.disk, self.events)

    def attach(self, links: PeerTransport[AnyMessage]) -> None:
        """Give the node its peer connections."""
        self.links: PeerTransport[AnyMessage] = links
        self._spare_buffer = SpareBuffer(links.send_all, self.replicator.is_committed)

    def start(self) -> None:
        """Start the store and the timer loop."""
        self.store.start()
        self.spawn(self._tick_loop())

    async def stop(self) -> None:
        """Hand over all partitions, then flush and close the store. This takes up to 3 seconds."""
        self.stopping = True
        self.router.reject_waiting()
        self.notify_change()
        if not self.is_suspended:
            self._lease_sharing.make_all_due()
            self._share_leases(monotonic_ms())
            self.apply(self.replicator.transfer_all(monotonic_ms()))
        with suppress(TimeoutError):
            async with asyncio.timeout(2):
                while self.replicator.leading() and not self.is_suspended:
                    await self.changed.wait()
        self.tasks.cancel_all()
        for leader in list(self.leaders.values()):
            leader.end(clean=False)
        await self.store.close()

    def _halt(self, reason: str) -> None:
        if not self.halted.done():
            log.critical("halting: %s", reason, extra={"event": "halted"})
            self.halted.set_result(reason)

    def warnings(self) -> list[str]:
        """Return the warnings for `/readyz` and the dashboard."""
        return [
            *self.directory.warnings(),
            *self.disk.warnings(),
            *self.memory.warnings(),
            *self.links.peer_warnings(),
        ]

    def set_suspended(self, is_suspended: bool) -> None:
        """Stop or resume all steps of the core, which tolerates that like a paused process."""
        self.is_suspended = is_suspended
        self._ticks.speed_up(monotonic_ms())
        self.notify_change()
        if is_suspended:
            for leader in list(self.leaders.values()):
                leader.end_polls()

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait until a leader or the ring changes, or until the timeout expires."""
        await wait_for_event(self.changed, timeout_s)

    def notify_change(self) -> None:
        """Wake the tasks that are waiting in `wait_for_change`."""
        self.changed.set()
        self.changed = asyncio.Event()

    # --- Operations from local clients and from peers ---------------------------------------------

    def leader(self, partition: int) -> int | None:
        """Return the position of the partition's leader, or None if this node knows of none."""
        if self.is_suspended:
            return None
        return self.position if partition in self.leaders else self.replicator.leader(partition)

    def serving_leader(self, partition: int) -> PartitionLeader | None:
        """Return the partition's `PartitionLeader` if this node leads it and may serve it now."""
        if (
            self.stopping
            or self.is_suspended
            or not self.replicator.may_serve(partition, monotonic_ms())
        ):
            return None
        return self.leaders.get(partition)

    def begin(self, partition: int, op: Operation, done: ResponseCallback) -> Cancel | None:
        """Start an operation locally. Call `done` with None if this node is not the leader."""
        leader = self.serving_leader(partition)
        is_list = type(op) is ListQueues or type(op) is ListTopics
        if leader is not None and not is_list:
            return leader.begin(op, done)
        if isinstance(op, (ListQueues, ListTopics)) and leader is not None:
            leaders = list(filter(None, map(self.serving_leader, self.leaders)))
            self.spawn(reply_when_done(partial(list_share, leaders, op), done))
        elif isinstance(op, ChangeRing) and not (self.stopping or self.is_suspended):
            self.spawn(reply_when_done(partial(self.membership.change, op), done))
        else:
            if partition in self._takeover_demand and not is_list:
                self._takeover_demand[partition] = True
            done(None)
        return None

    def local_queue_stats(self) -> Iterator[dict[str, Any]]:
        """Yield the counts of each queue that this node leads."""
        for leader in list(self.leaders.values()):
            yield from map(leader.inspector.counts, leader.machine.queues.table.queue_names())

    def find_relay(self, partition: int) -> int | None:
        """Return a peer that can reach the partition's leader, if there is one."""
        return None if self.is_suspended else self.replicator.reachability.find_relay(partition)

    def rejection_reason(self) -> str | None:
        """Return the reason why this node rejects all operations, or None if it accepts them."""
        if self.stopping:
            return "Node is stopping"
        if self.membership.departed:
            return "Node has left the cluster"
        return "Not ready" if self.is_suspended else None

    def is_cut_off(self) -> bool:
        """Return whether this node has lost contact with a majority of the cluster."""
        return self.is_suspended or self.replicator.reachability.is_cut_off

    def unreachable_members(self) -> list[str]:
        """Return the addresses of the members that are disconnected or silent."""
        return self.peers.unreachable(self.position, self.links.connected)

    # --- Effects of the core ----------------------------------------------------------------------

    def apply(self, effects: Effects) -> None:
        """Carry out the effects of a core step, in the order that `Effects` prescribes."""
        if effects.jumped_ms:
            for local_leader in self.leaders.values():
                local_leader.machine.postpone(effects.jumped_ms)
        if effects.send:  # Send before writing locally, because the remote copies take longer.
            self._spare_buffer.send(effects.send, effects.spare)
        if effects.batch:
            self._memory_usage_stale = True
            self.store.persist(effects.batch, effects.persist)
        for read in effects.reads:
            self._peer_reader.add(read)
        if effects.lost or effects.acquired or effects.ring is not None:
            self._ticks.speed_up(monotonic_ms())
            for lost in effects.lost:
                self._on_leadership_lost(lost)
            for acquired in effects.acquired:
                if acquired.partition != RING_PARTITION:  # The ring's partition holds no queues.
                    self._takeover_demand[acquired.partition] = False
                    self.spawn(self._on_leadership_acquired(acquired))
        if effects.committed:
            self._on_committed(effects.committed)
        for partition, spans in effects.forget:
            self.store.forget(partition, spans)
        for partition in effects.pausing:
            self._pause_for_handover(partition)
        if effects.ring is not None:
            self.membership.on_ring_committed(effects.ring)
        for event in effects.events:
            self.report_event(event)
            self.directory.on_core_event(event)

    def report_event(self, event: CoreEvent) -> None:
        """Log, count and publish an event."""
        self._reporter.report(event)
        self.explainer.explain_election_step(event)
        self.membership.report_progress(event)

    def _on_committed(self, commits: list[Committed]) -> None:
        self._proposer.on_commit()
        self._sync_gatherer.on_commit()
        now_ms, explains = self.cluster_ms(), self.explainer.enabled
        for committed in commits:
            if explains:
                self.explainer.explain_commit(committed)
            leader = self.leaders.get(committed.partition)
            if leader is not None and leader.machine.epoch == committed.epoch:
                leader.committed(committed.upto, now_ms)

    def _on_durable(self, batch: int) -> None:
        self.scheduler.step(self.apply, self.replicator.on_durable(batch, monotonic_ms()))

    def _on_leadership_lost(self, lost: LeadershipLost) -> None:
        self._takeover_demand.pop(lost.partition, None)
        leader = self.leaders.get(lost.partition)
        if leader is not None and leader.machine.epoch == lost.epoch:
            del self.leaders[lost.partition]
            leader.end(lost.clean)
            self._reclaimer.add(leader.machine.memory_bytes)
        self.notify_change()

    async def _on_leadership_acquired(self, acquired: LeadershipAcquired) -> None:
        """Rebuild the delivery state of a partition that this node now leads, and serve it."""
        partition, epoch = acquired.partition, acquired.epoch
        state = self.replicator.state(partition)
        tag = choose_tag(self.incarnation, partition, epoch)
        takeover = Takeover(acquired, state, self.store, tag, self.cluster_ms())
        # Restore in chunks. Blocking the event loop for long would let the new leader lease expire.
        for chunk in list(state.held.iter_chunks()):
            # The partitions for which clients are waiting go first.
            while not self._takeover_demand.get(partition) and any(self._takeover_demand.values()):
                await self.wait_for_change(ORDERED_RETRY_S)
            async with self._takeover_turn:
                await asyncio.sleep(0)
            description = await takeover.describe_chunk(chunk)
            if state.sealed != epoch or not self.leads(partition):
                return
            takeover.restore_chunk(description, self.cluster_ms())
        self._takeover_demand.pop(partition, None)
        if takeover.missing_spans:
            log.error(
                "partition %d: message bodies are missing from the local disk: %s",
                partition,
                takeover.missing_spans[:9],
            )
            self.report_damage(partition, join_spans(takeover.missing_spans))
            return
        if state.sealed != epoch or not self.leads(partition):
            return  # Leadership was lost. The check above does not run for an empty partition.
        machine = takeover.finish(self.cluster_ms())
        leader = PartitionLeader(machine, self.store, self, self.metrics)
        self.leaders[partition] = leader
        self.schedule_ticks(leader)
        leader.resume(takeover.settings)
        self.notify_change()

    def leads(self, partition: int) -> bool:
        """Return whether this node believes that it leads the partition."""
        return self.replicator.leader(partition) == self.config.position

    def _on_page_read(self, read: ReadRequest, copies: tuple[Copy, ...], unreadable: Spans) -> None:
        self.apply(self.replicator.on_bodies_read(read, copies, unreadable, monotonic_ms()))

    # --- Services for partition leaders -----------------------------------------------------------

    def cluster_ms(self) -> int:
        """Return the current cluster time, the clock that the nodes share for leases and delays."""
        return self.replicator.cluster_ms(monotonic_ms())

    def may_serve(self, partition: int) -> bool:
        """Return whether this node currently holds the partition's leader lease."""
        return not self.is_suspended and self.replicator.may_serve(partition, monotonic_ms())

    def blocking_disk(self, partition: int) -> DiskState | None:
        """Return the state of a disk that keeps a partition from storing new messages, if any."""
        return self.replicator.blocking_disk(partition)

    def is_busy_storing(self, partition_bytes: int) -> bool:
        """Return whether a partition that is storing `partition_bytes` must accept no more yet."""
        segment_log = self.store.log
        if segment_log.queued_bytes + partition_bytes > MAX_QUEUED_BYTES:
            return True
        if segment_log.space.has_space(AMPLE_SPACE_BYTES) or self.disk.problem:
            return False
        # A burst must not use up the margins before the disk has been reported as full.
        storing_bytes = sum(leader.machine.storing_bytes for leader in self.leaders.values())
        return not segment_log.space.has_space(storing_bytes)

    def propose_all(
        self, batches: list[tuple[int, tuple[Draft, ...]]]
    ) -> tuple[list[int], Effects]:
        """Pass a wave of batches to the core (see `Replicator.propose_all`)."""
        firsts, effects = self.replicator.propose_all(batches, monotonic_ms())
        if effects.batch:
            self._sync_gatherer.on_records(self.position, len(effects.persist))
        return firsts, effects

    def report_damage(self, partition: int, lost: Spans) -> None:
        """Report unreadable records to the core, which fetches them again from other replicas."""
        self.metrics.damaged_records += len(lost)
        self.events.publish("storage_damaged", partition=partition, records=len(lost))
        self.apply(self.replicator.on_damage(partition, lost, monotonic_ms()))

    async def execute(self, operation: Operation) -> Response:
        """Run an operation on the leader of its partition, and return the response."""
        return await self.router.execute(operation)

    # --- Peer connections -------------------------------------------------------------------------

    def send(self, position: int, message: NodeMessage) -> bool:
        """Queue a message for a peer. Return False if the connection is down or congested."""
        return self.links.send(position, message)

    def on_batch(self, position: int, incarnation: int, batch: Sequence[AnyMessage]) -> None:
        """Handle a frame of messages from a peer."""
        if self.config.classroom:
            self.explainer.observe_message(position, asyncio.get_running_loop().time())
        self.scheduler.step(self._dispatch_messages, position, incarnation, batch)

    def _dispatch_messages(
        self, position: int, incarnation: int, batch: Sequence[AnyMessage]
    ) -> None:
        core_messages: list[PeerMessage] = []
        for message in batch:
            if type(message) is Forward:
                self._forward_handler.serve(position, message)
            elif type(message) is ForwardResponse:
                self.router.forwards.on_response(position, message.number, message.response)
            elif type(message) is ForwardCancel:
                self._forward_handler.cancel(position, message.number)
            elif type(message) is Copies:
                store_page = partial(self._store_page, position, incarnation, message)
                self._received_pages.add(position, message.partition, store_page)
            else:
                core_messages.append(message)
        self._pass_to_core(position, incarnation, core_messages)

    async def _store_page(self, position: int, incarnation: int, page: Copies) -> None:
        """Store a page after some chunks of every takeover, because clients wait for those."""
        for _ in range(1 + len(page.copies) // PUTS_PER_TAKEOVER_TURN):
            async with self._takeover_turn:
                await asyncio.sleep(0)
        if position in self.links.connected:  # The core would regard a lost peer as alive again.
            self.scheduler.step(partial(self._pass_to_core, position, incarnation, [page]))

    def _pass_to_core(
        self, position: int, incarnation: int, core_messages: list[PeerMessage]
    ) -> None:
        if not self.store.log.space.has_space(AMPLE_SPACE_BYTES):
            core_messages = self.disk.drop_unstorable(core_messages)
        if core_messages and not self.is_suspended:
            now_ms = monotonic_ms()
            effects = self.replicator.receive_all(position, incarnation, core_messages, now_ms)
            if effects.batch:
                self._sync_gatherer.on_records(position, len(effects.persist))
            self.apply(effects)

    def on_up(self, hello: Hello) -> None:
        """Handle an established connection to a peer."""
        self._ticks.speed_up(monotonic_ms())
        self._lease_sharing.on_peer_connected(monotonic_ms())
        self.metrics.peers_connected += 1
        self.peers.record(hello.position, hello.node_id, hello.addr)
        self.membership.record_announcement(hello.position, hello.addr, hello.node_id)
        self.events.publish("peer_up", position=hello.position, id=hello.node_id)
        if not self.is_suspended:
            self.apply(self.replicator.on_peer_connected(hello.position, monotonic_ms()))
        self.peers.silent -= {hello.position}

    def on_down(self, position: int) -> None:
        """Handle a lost connection to a peer.

        Operations forwarded to the peer now have an unknown outcome. Long polls forwarded by the
        peer are canceled.
        """
        self._ticks.speed_up(monotonic_ms())
        self.metrics.peers_connected -= 1
        self.events.publish("peer_down", position=position)
        self.router.forwards.peer_lost(position)
        self._forward_handler.peer_lost(position)
        # In classroom mode, only a timeout reveals that a leader has failed.
        if not self.config.classroom:
            self.apply(self.replicator.on_peer_disconnected(position, monotonic_ms()))
        self.notify_change()

    def on_responses_lost(self, position: int) -> None:
        """End the consumes and publishes that wait for a peer, because their timeouts are long."""
        self.router.forwards.abandon(position, lambda op: type(op) in (Consume, Publish))

    def _handle_silence(self) -> None:
        """Release the requests that depend on a silent peer or on a lost leader lease."""
        silent_peers = self.replicator.reachability.silent
        has_changed = silent_peers != self.peers.silent
        if has_changed and self.peers.update_silent(silent_peers, self.links.is_restarting):
            self._ticks.speed_up(monotonic_ms())
        if silent_peers:
            self.router.abandon_silent_peers()
            for position in sorted(silent_peers):
                self._forward_handler.peer_lost(position)
            for partition, leader in list(self.leaders.items()):
                if not self.may_serve(partition):
                    leader.end_polls()

    # --- Timers -----------------------------------------------------------------------------------

    async def _tick_loop(self) -> None:
        """Tick the core and the partition leaders whenever one of their timers is due."""
        loop = asyncio.get_running_loop()
        while True:
            if self.is_suspended:
                self._check_leaders(loop.time())
                for leader in list(self._ticks.leaders):
                    if not leader.ended:
                        leader.tick(loop.time(), self.cluster_ms())  # Requests must time out.
                await self.wait_for_change(IDLE_TICK_MS / 1000)
                continue
            now_ms = monotonic_ms()
            if self._ticks.take_core_tick(now_ms, has_leaderless=bool(self.leaderless_since)):
                self._tick_core(now_ms)
            loop_s = loop.time()
            if self._ticks.take_leader_check(now_ms, has_leaderless=bool(self.leaderless_since)):
                self._check_leaders(loop_s)
            pause_s = self._ticks.tick_leaders(now_ms, loop_s, self.cluster_ms())
            self._forward_handler.tick(loop_s)
            await self._ticks.sleep(loop_s, pause_s)

    def _tick_core(self, now_ms: int) -> None:
        # Share consumer leases first. The tick may hand a partition over, and the successor
        # then receives the most recently shared leases.
        self._share_leases(now_ms)
        if self._memory_usage_stale:
            self._memory_usage_stale = False
            message_bytes = sum(leader.machine.memory_bytes for leader in self.leaders.values())
            replicas = self.replicator.replicas.values()
            settings = sum(len(replica.state.records.settings) for replica in replicas)
            self.memory.update(message_bytes, self.store.index_bytes, settings)
        self.disk.tick(now_ms)
        self._update_disk_state()
        purging = [leader.partition for leader in self._ticks.leaders if leader.machine.is_purging]
        self.apply(self.replicator.tick(now_ms, purging))
        self._handle_silence()

    def _check_leaders(self, now_s: float) -> None:
        """Record which partitions have no leader that can serve, and explain leader changes."""
        for partition in range(PARTITIONS):
            position = None if self.is_suspended else self.replicator.leader(partition)
            if position is None and self.find_relay(partition) is not None:
                self.leaderless_since.pop(partition, None)
            elif position is None or (
                position == self.position and self.serving_leader(partition) is None
            ):
                self.leaderless_since.setdefault(partition, now_s)
            else:
                self.leaderless_since.pop(partition, None)
                self.explainer.observe_leader(partition, position)
        if self.config.classroom:
            self.explainer.report_silent_leaders(now_s)

    def _pause_for_handover(self, partition: int) -> None:
        """Pass the current consumer leases of a paused partition to the core.

        The partition is about to be handed over and delivers no more messages. Its successor
        receives the leases, so that it does not deliver a leased message again.
        """
        leader = self.leaders.get(partition)
        if leader is not None:
            leader.end_reads()
        leases = leader.machine.leases() if leader is not None else None
        self.apply(self.replicator.on_paused(partition, leases, monotonic_ms()))

    def _share_leases(self, now_ms: int) -> None:
        """Send the consumer leases to the other replicas, so that a successor can honor them."""
        effects = Effects()  # One frame for each peer covers all partitions.
        for partition, leases in self._lease_sharing.take_due(self.leaders, now_ms):
            effects.send += self.replicator.share_leases(partition, leases).send
        self.apply(effects)

    # --- The local disk ---------------------------------------------------------------------------

    def _on_space_changed(self) -> None:
        # The log calls this in the middle of a step. Before `start`, the first tick does the same.
        if self.tasks.running:
            asyncio.get_running_loop().call_soon(self.scheduler.step, self._update_disk_state)

    def _update_disk_state(self) -> None:
        if not self.is_suspended and self.disk.update_state():
            self._ticks.speed_up(monotonic_ms())
            self.apply(self.replicator.on_disk_changed(self.disk.state, monotonic_ms()))
