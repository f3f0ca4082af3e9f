"""The node, which connects Raft and the lock state machine to storage, peers and clients.

Each event, such as a request, a peer message, a completed write or a timer, is passed to the Raft
core immediately and is followed by a flush. A flush proposes the waiting requests and then carries
out the core's effects: it sends messages, submits writes, applies committed entries and responds to
clients.

Requests that arrive while earlier batches are in flight go into the next batch. This provides group
commit without a timer.

Most of a node's time is spent in system calls, mainly in writes that wake a sleeping process with
cold caches. Decoding, applying and encoding a command cost little, and storage is the smaller part
of a single client's latency. The node therefore batches requests, and postpones the work that no
client is waiting for. Simple requests bypass aiohttp, and the client does not use aiohttp either.

A full garbage collection blocks the event loop for a time that grows with the number of locks. The
state has no reference cycles, so the node runs such collections rarely.

Cluster time is the replicated clock that measures leases, and advances only while there is a
leader. A node's position is its Raft ID. Guarantee numbers refer to
docs/guarantees.md.
"""

import asyncio
import logging
import random
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import perf_counter

from msgspec.structs import replace

from lock_manager.config import Config
from lock_manager.core.locks.commands import (
    GRANT_COUNT_RULES,
    RULES_VERSION,
    Batch,
    Command,
    EnableGrantCounts,
    LeaderStarted,
    RaiseTokens,
    decode_batch,
    encode_batch,
    highest_token_floor,
)
from lock_manager.core.peer_registry import Hello, PeerRegistry
from lock_manager.core.raft import (
    Accepted,
    BootstrapStatus,
    Configuration,
    ConfigurationChanged,
    ConfigurationCommitted,
    Effects,
    EntryKind,
    LeaderChanged,
    LogEntry,
    Member,
    Message,
    Notification,
    PeerLostEntries,
    RaftConfig,
    RestoredState,
    SteppedDown,
    WonElection,
)
from lock_manager.core.raft.core import RaftCore
from lock_manager.metrics import Metrics
from lock_manager.node.admin import TRANSFER_TIMEOUT_S, AdminOperations
from lock_manager.node.admission import Admission
from lock_manager.node.applied_state import AppliedState
from lock_manager.node.compaction import LogCompactor
from lock_manager.node.flush_scheduler import FlushScheduler
from lock_manager.node.lifecycle.closed_directory import ClosedDirectory
from lock_manager.node.lifecycle.disk_monitor import DiskMonitor
from lock_manager.node.lifecycle.open_directory import OpenDirectory
from lock_manager.node.lifecycle.repair import RepairPhase, RepairProgress
from lock_manager.node.member_addresses import MemberDirectory, build_hello, member_from_hello
from lock_manager.node.pending import PendingRequest, ProposedBatch
from lock_manager.node.raft_view import RaftObserver
from lock_manager.node.reporting import Reporter
from lock_manager.node.results import NotLeaderError
from lock_manager.node.service import NodeService
from lock_manager.node.status import NodeMonitor, explain_no_leader, no_leader_reason
from lock_manager.node.timer_trace import TRACE_INTERVAL_S, TimerTrace
from lock_manager.storage import Store, StoreFailedError
from lock_manager.transport.peers import PeerTransport
from lock_manager.vendor.nodekit.http.auth import Tokens
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.events import EventHub
from lock_manager.vendor.nodekit.invariants import InvariantViolation
from lock_manager.vendor.nodekit.lifecycle.facts import Condition
from lock_manager.vendor.nodekit.observability.logs import LECTURE, RateLimitedLogger
from lock_manager.vendor.nodekit.system.batching import BatchGate
from lock_manager.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

# The limit on batches that are proposed but not applied. Allowing several lets the leader prepare
# the next batch while the previous one is being written.
MAX_BATCHES_IN_FLIGHT = 4
# A follower that commits do not need receives entries at most once in this time.
SPARE_INTERVAL_MS = 25
# While any deadline is pending, an idle leader appends the cluster time to the log at this interval
# (guarantee 8).
STAMP_INTERVAL_MS = 1_000
# The time per event loop iteration for applying entries or restoring a snapshot.
CATCH_UP_BUDGET_S = 0.005
# How long a follower may postpone applying committed entries while it is appending new ones. No
# client waits for the result, whereas the leader waits for the acknowledgment.
FOLLOWER_APPLY_DELAY_S = 0.02
# A leader cannot serve until it has applied its log, so a node with more unapplied entries leaves
# the election to the others. Applying them needs no leader, so the node always catches up.
MAX_CANDIDATE_BACKLOG = 64
HEALTH_CHECK_INTERVAL_S = 0.25
# How long a node that was repaired in this run waits to be added again after its removal.
REMOVAL_GRACE_S = 60.0
REMOVED_REASON = "this node was removed from the cluster"


class LockNode:
    """One member of the cluster. All its methods run on one event loop.

    Attributes:
        service: The interface for the HTTP handlers, which holds the pending requests.
        monitor: The source of the node's status, metrics and readiness.
        links: The connections to the peers.
        data_directory: The facts for the lifecycle while this node runs.
    """

    def __init__(
        self,
        config: Config,
        directory: ClosedDirectory,
        store: Store,
        metrics: Metrics,
        events: EventHub,
        client_ssl: ssl.SSLContext | None = None,
        tokens: Tokens | None = None,
    ) -> None:
        self._config = config
        self._store = store
        self._metrics = metrics
        # Resolves to (exit code, reason) when the node must stop. See `halt`.
        self.halted: asyncio.Future[tuple[int | None, str]] = asyncio.Future()
        self._loop = asyncio.get_running_loop()
        lifecycle = self._lifecycle = directory.lifecycle
        if store.replaces_damaged_store:
            directory.forbid_bootstrap()
        may_bootstrap = directory.may_bootstrap() and lifecycle.reason is None
        self.hello = build_hello(config, store, may_bootstrap=may_bootstrap)
        members = tuple(Member(node_id=i + 1) for i in range(len(config.peers)))
        raft_config = RaftConfig(
            node_id=config.position,
            bootstrap=Configuration(members if may_bootstrap else ()),
            me=member_from_hello(self.hello),
            election_timeout_ms=config.election_timeout_ms,
            heartbeat_ms=config.heartbeat_ms,
            # No client waits for a follower to apply an entry, so the commit index can go with the
            # next entries or heartbeat. This halves the number of messages.
            eager_commit=False,
            spare_interval_ms=SPARE_INTERVAL_MS,
            explain=log.isEnabledFor(LECTURE),
        )
        if config.classroom:
            # As in the paper, only a timeout starts an election, and no follower is paced.
            raft_config = replace(raft_config, reset_campaign_ms=None, spare_interval_ms=0)
        jitter = random.Random()  # noqa: S311 - election timeouts are not security sensitive
        self._core = RaftCore(raft_config, store.restored, jitter.randrange, self._now_ms())
        self._state = AppliedState(self._core, self._now_ms)
        self._unapplied: deque[LogEntry] = deque()  # Committed entries, in log order.
        self._started_term = 0  # The last term in which this node was the leader.
        self._last_stamp_ms = 0  # The cluster time of the last batch that this node proposed.
        self._flushes = FlushScheduler(self._loop, lambda: self._flush(is_scheduled=True))
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_s = 0.0
        self._disk = DiskMonitor(
            self._core,
            store,
            config.data_dir,
            max_silence_ms=config.election_timeout_ms,
            append_entry=self._propose_empty_batch,
        )
        self.links = PeerTransport(
            self.hello,
            admit=self.admit,
            on_messages=self.on_messages,
            on_link_broken=self.on_link_broken,
            on_peers_unreachable=self.on_peers_unreachable,
            on_peer_rejected=self.on_peer_rejected,
            secret=config.cluster_secret,
            client_ssl=client_ssl,
            slow_motion=config.classroom,
            tokens=tokens,
            lifecycle=lifecycle,
        )
        self._repair = RepairProgress(
            self._core,
            self.hello,
            has_lost_data=store.replaces_damaged_store or directory.has_lost_data(),
            is_disk_full=lambda: self._disk.is_full,
            has_link=self.links.has_link,
        )
        self._compactor = LogCompactor(
            self._core,
            self._state,
            self._disk,
            self._flushes,
            metrics,
            snapshot_entries=config.snapshot_entries,
            halt=self.halt,
        )
        self._snapshots = self._compactor.snapshots
        self._transfer_task: asyncio.Task[None] | None = None
        self.registry = PeerRegistry(self.hello, store.peers, store.bind_peer)
        self._directory = MemberDirectory(config, self.registry)
        self.data_directory = OpenDirectory(
            directory,
            store,
            self._core,
            self.registry,
            self.hello,
            max_silence_ms=config.election_timeout_ms,
            links=self.links,
            repair=self._repair,
            on_unusable=partial(self.halt, code=None),
        )
        self._log_end_at_start = (self._core.state.log.last_term, self._core.state.log.last_index)
        self._reporter = Reporter(config, metrics, events, self._directory, self._state.cluster_ms)
        self.admin = AdminOperations(
            self._core,
            self._directory,
            self._now_ms,
            self._flushes.wake,
            lambda: explain_no_leader(self._core, self._directory, self.links, self._disk),
            lambda: self.links.connected,
            max_silence_ms=config.election_timeout_ms,
            last_token=lambda: self._state.machine.table.last_token,
            highest_known_token=self._highest_known_token,
        )
        self.service = NodeService(
            self._core,
            self._state,
            self._flushes,
            admin=self.admin,
            disk=self._disk,
            snapshots=self._snapshots,
            config=config,
        )
        self._proposals = self.service.proposals
        self._batching = BatchGate(
            self._loop, lambda: self._proposals.unproposed_count, self._flushes.wake
        )
        self.monitor = NodeMonitor(
            config,
            self._core,
            self._state,
            service=self.service,
            snapshots=self._snapshots,
            store=store,
            disk=self._disk,
            repair=self._repair,
            lifecycle=lifecycle,
            directory=self._directory,
            data_directory=self.data_directory,
            links=self.links,
            metrics=metrics,
        )
        self.admission = Admission(self._core, self._directory, self.admin)
        self.raft_observer = (
            RaftObserver(self._core, self._directory.display_name, self._now_ms)
            if config.classroom
            else None
        )
        self._rate_limiter = RateLimitedLogger()

    def start(self) -> None:
        """Start the store's writer, connect to the peers and begin to participate in Raft."""
        self._store.start(
            self._on_persisted, self._on_store_failed, self._on_disk_full, self._current_image
        )
        self._apply_configuration(self._core.configuration)
        self._poll_health()
        self._flushes.wake()
        if self._config.classroom:
            trace = TimerTrace(
                self._core,
                self._config.heartbeat_ms,
                self._directory.display_name,
                self._reporter.explainer.step,
            )
            self._trace_timers(trace)

    async def stop(self) -> None:
        """Transfer leadership and fail the remaining requests. The caller closes the store."""
        if (
            self._core.is_leader
            and len(self._core.configuration.voters) > 1
            and not self.service.is_stopping
        ):
            try:
                async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                    await self._log_transfer(partial(self.admin.transfer, None))
            except TimeoutError:
                log.warning("could not transfer leadership within %s s", TRANSFER_TIMEOUT_S)
        self.service.stop()
        if self._timer is not None:
            self._timer.cancel()

    def _trace_timers(self, trace: TimerTrace) -> None:
        """Log the state of the Raft timers periodically, in classroom mode."""
        if not self.service.is_stopping:
            self._loop.call_later(TRACE_INTERVAL_S, self._trace_timers, trace)
            trace.poll(self._now_ms())
            # Cluster time advances by at most MAX_STEP_MS per flush. Classroom heartbeats are
            # further apart than that, so extra flushes are needed to keep it from falling behind.
            self._flushes.wake()

    # Events

    def admit(self, hello: Hello) -> str | None:
        """Check a peer's handshake. Return the reason for rejecting the peer, or `None`.

        The handshake may reveal the peer's address, so the connections are updated.
        """
        self._update_lifecycle()
        rejection = self.data_directory.check_peer(hello.node_id)
        rejection = rejection or self.registry.validate(hello)
        self._update_connections()
        return rejection

    def on_peer_rejected(self, hello: Hello) -> None:
        """On the leader, advance the repair of a member that has returned with a new store.

        The transport redials the member several times per second, so this needs no timer. If the
        old store still has a link, two processes claim the position, and nothing is changed.
        """
        position = hello.position
        if self.links.has_link(position):
            return
        if self.registry.needs_repair(hello):
            was_voter = position in self._core.configuration.voters
            if isinstance(self._core.replace_store(position, hello.store_id), Accepted):
                step = (
                    "it no longer votes" if was_voter else "it now receives the data as a learner"
                )
                log.warning("repairing %s, which has lost its data: %s", hello.node_id, step)
                self._flushes.wake()

    def on_messages(self, position: int, messages: Sequence[Message]) -> None:
        """Handle a batch of messages from the peer at `position`."""
        now_ms = self._now_ms()
        if self._core.is_bootstrapping and position not in self.links.connected:
            # Ignore the status of a peer that this node cannot send to. The coordinator would
            # otherwise write a configuration with that peer's store ID and then be unable to finish
            # bootstrapping.
            messages = [message for message in messages if not isinstance(message, BootstrapStatus)]
        if self._repair.phase is RepairPhase.ACTIVE:
            self._repair.on_messages(messages)
        for message in messages:
            self._core.step(message, now_ms)
        self._flush()

    def on_peers_unreachable(self) -> None:
        """Log which peers are unreachable and why, at most once per minute."""
        unreachable = self.links.failures
        if (
            unreachable
            and self._rate_limiter.filter(str(list(unreachable)), self._loop.time()) is not None
        ):
            log.warning("%s", no_leader_reason(self._core, self._directory, self.links))

    def on_link_broken(self, position: int) -> None:
        """Handle a broken connection to or from the peer at `position`."""
        self._core.peer_disconnected(position, self._now_ms())
        self._flushes.wake()

    def _on_persisted(self, seq: int) -> None:
        if self._store.latency.was_noticeable:
            self._disk.update()  # The acknowledgment and the overdue timers depend on the latency.
        self._core.persisted(seq, self._now_ms())
        if self._lifecycle.condition is Condition.EMPTY:
            self._update_lifecycle()
        self._flush()

    def _update_lifecycle(self) -> None:
        # After a halt, a late handshake must not overwrite the next inspection of the directory.
        if not self.halted.done():
            self.data_directory.update()

    def _on_store_failed(self, error: StoreFailedError) -> None:
        self.halt(f"the store failed, so writes are no longer durable: {error}")

    def _current_image(self) -> RestoredState:
        self._flush()
        return self._core.image()

    def _on_disk_full(self, is_full: bool) -> None:
        self._disk.set_full(is_full)
        self._loop.call_soon(self._check_health)  # A leader rejects locks until it has handed over.

    def _poll_health(self) -> None:
        if not self.service.is_stopping:
            self._loop.call_later(next_poll_s(HEALTH_CHECK_INTERVAL_S), self._poll_health)
            self._check_health()

    def _check_health(self) -> None:
        """React to the state of the disk, and follow the progress of a repair."""
        if self.service.is_stopping:
            return
        now_s = self._loop.time()
        if not self._core.is_bootstrapping:
            self.hello.initial_size = 0  # An empty node must accept this one whatever its --peers.
        unreachable = self.links.failures
        self._repair.update(unreachable, now_s)
        self._update_lifecycle()
        self._disk.update()
        if (successor := self._disk.choose_successor(now_s)) is not None:
            self._start_transfer(successor, "of the disk")
        elif (successor := self._repair.choose_successor(unreachable, now_s)) is not None:
            self._start_transfer(successor, "a member has missed this node's repair")
        if self._disk.is_full:
            self._compactor.snapshot_if_needed()
        self._set_timer()

    def _start_transfer(self, successor: int, reason: str) -> None:
        log.warning("transferring leadership because %s", reason)
        transfer = self._log_transfer(partial(self.admin.transfer_to, successor))
        self._transfer_task = self._loop.create_task(transfer)

    async def _log_transfer(self, transfer: Callable[[], Awaitable[str]]) -> None:
        try:
            log.info("transferred leadership to %s", await transfer())
        except (ApiError, NotLeaderError) as error:
            log.warning("could not transfer leadership: %s", error)

    def _on_timer(self) -> None:
        self._timer = None
        now_ms = self._now_ms()
        if now_ms >= self._core.next_deadline_ms:
            has_backlog = self._snapshots.is_reading or len(self._unapplied) > MAX_CANDIDATE_BACKLOG
            self._core.tick(now_ms, may_campaign=not has_backlog)
            self._record_members()
        elif self._core.is_leader and self._next_deadline_s() > self._loop.time():
            self._set_timer()  # The commit that the timer was watching has completed.
            return
        self._flushes.wake()

    def halt(self, reason: str, code: int | None = 1) -> None:
        """Stop participating in the cluster, and make the server exit with `code`.

        Without a code, the server closes the store and inspects the directory again.
        """
        if not self.halted.done():
            self._snapshots.stop_writing()
            self.service.stop()
            self.halted.set_result((code, reason))

    # Flushing

    def _flush(self, *, is_scheduled: bool = False) -> None:
        """Propose the waiting requests and carry out the core's effects.

        Peer messages and completed writes call this directly instead of scheduling it, because
        they already arrive in batches. Clients are waiting for these flushes, so only a scheduled
        flush advances cluster time, starts reads and works through a backlog.
        """
        if self.halted.done():
            return
        core = self._core
        deadline_s = perf_counter() + CATCH_UP_BUDGET_S
        try:
            if is_scheduled and (self._unapplied or self._snapshots.is_reading):
                self._catch_up(deadline_s)
            is_new_leader = self._started_term != core.term and core.is_leader
            if is_scheduled or is_new_leader or self.service.has_due_requests():
                self._propose()
                self.service.reads.flush(core.read_index)
            while core.has_effects:
                self._carry_out(core.drain(), deadline_s)
            if is_scheduled and core.is_leader and not self._proposals.is_busy:
                self._store.commit_now()  # No other request could share the fsync.
            self._set_timer()
        except InvariantViolation as violation:
            self.halt(str(violation))
        except Exception as error:
            # After failing to apply an entry, this node's state would diverge from the others.
            log.exception("unexpected error: this is a bug, or this version cannot read the log")
            self.halt(f"cannot continue after {type(error).__name__}: {error}")

    def _carry_out(self, effects: Effects, deadline_s: float) -> None:
        if effects.messages:
            self.links.send(effects.messages)
            if self.raft_observer is not None:
                self.raft_observer.record(effects.messages, self.links.connected)
        if effects.persist is not None:
            self._store.submit(effects.persist, is_busy_leader=self._proposals.is_busy)
        if effects.restore is not None:
            self._restore(effects.restore.index, effects.restore.data)
        for notification in effects.notifications:
            self._on_notification(notification)
        if effects.committed:
            self._unapplied.extend(effects.committed)
            if effects.persist is None or self._core.is_leader:  # See FOLLOWER_APPLY_DELAY_S.
                self._catch_up(deadline_s)
            if self.service.has_due_requests():
                self._propose()
        if effects.reads_ready:
            for ready_read in effects.reads_ready:
                self.service.reads.confirm(ready_read.read_id, ready_read.index)
            self.service.reads.serve(self._state.index)
        for read_id in effects.reads_rejected:
            self.service.reads.reject(read_id, self.admin.not_leader_error())

    def _propose(self) -> None:
        """Propose the waiting requests, or an empty batch if a deadline is due."""
        if not self._core.is_leader:
            if self._proposals.unproposed_count:
                self._proposals.reject_unproposed(self.admin.not_leader_error())
            return
        if self._started_term != self._core.term:
            self._start_term()
        cluster_ms = self._state.clock.observe(self._now_ms())
        self._core.advance_stamp(cluster_ms)
        while self._proposals.unproposed_count and self._may_propose():
            requests = self._proposals.take_batch()
            if requests and not self._propose_batch(requests, cluster_ms):
                return
        due_ms = self._empty_batch_due_ms()
        if due_ms is not None and cluster_ms >= due_ms:
            self._propose_batch([], cluster_ms)

    def _propose_empty_batch(self) -> None:
        self._propose()  # `LeaderStarted` must be the first command of a term.
        self._propose_batch([], self._state.cluster_ms())
        self._flushes.wake()

    def _may_propose(self) -> bool:
        return (
            self._proposals.batches_in_flight < MAX_BATCHES_IN_FLIGHT and self._batching.is_ready()
        )

    def _start_term(self) -> None:
        """Resume cluster time and put `LeaderStarted` ahead of the waiting requests.

        That command must precede them even if they arrived in the same event loop iteration as the
        election. After a recovery, `RaiseTokens` comes before it. The batch is then written to the
        log together with the new configuration.
        """
        self._started_term = self._core.term
        self._state.clock.start_leading(
            max(self._core.state.stamp_ms, self._state.machine.now_ms), self._now_ms()
        )
        self._last_stamp_ms = self._state.clock.now_ms
        self._proposals.put_back([PendingRequest(LeaderStarted(), None)])
        token_floor = max(self.admin.token_floor, self.data_directory.token_floor())
        if token_floor > self._state.machine.table.last_token:
            self._proposals.put_back([PendingRequest(RaiseTokens(token_floor), None)])
        if self._state.machine.required_rules < GRANT_COUNT_RULES:
            self._proposals.submit(EnableGrantCounts(), None)

    def _empty_batch_due_ms(self) -> int | None:
        """Return the cluster time at which an empty batch is needed to advance time.

        Return `None` if no deadline is pending or a batch in flight will advance time anyway.
        """
        if self._proposals.batches_in_flight:
            return None
        due_ms = self._state.machine.next_due_ms()
        if due_ms is None and self._disk.is_full and len(self._state.machine.reply_cache):
            due_ms = self._last_stamp_ms + STAMP_INTERVAL_MS  # Only a batch evicts old replies.
        if due_ms is None or self._core.is_transferring:
            return None
        return max(
            min(due_ms, self._last_stamp_ms + STAMP_INTERVAL_MS), self._state.machine.now_ms + 1
        )

    def _propose_batch(self, requests: list[PendingRequest], cluster_ms: int) -> bool:
        """Propose the requests as one log entry, and return whether the core accepted it."""
        commands = [request.command for request in requests]
        batch = Batch(cluster_ms, commands, self._config.lock_delay_ms, RULES_VERSION)
        result = self._core.propose([encode_batch(batch)])
        if isinstance(result, Accepted):
            self._last_stamp_ms = cluster_ms
            self._batching.record_batch(len(requests))
            self._proposals.add_proposed(
                result.first_index, ProposedBatch(result.term, batch, requests, perf_counter())
            )
            return True
        # The core is overloaded or is transferring leadership. The requests will soon be either
        # proposed or redirected.
        self._proposals.put_back(requests)
        return False

    # Applying

    def _apply(self, entry: LogEntry) -> None:
        if entry.index != self._state.index + 1:
            raise InvariantViolation(
                f"entry {entry.index} was about to be applied after entry {self._state.index}"
            )
        self._state.index = entry.index
        proposed = self._proposals.take_proposed(entry.index, entry.term)
        self.admin.on_applied(entry)
        if entry.kind is not EntryKind.COMMAND:
            self._state.machine.applied_index = entry.index
            return
        self._compactor.log_bytes += len(entry.payload)
        batch = proposed.batch if proposed is not None else decode_batch(entry.payload)
        outcomes = self._state.machine.apply(entry.index, batch)
        follow_up: list[Command] = []
        if proposed is not None:
            commit_ms = (perf_counter() - proposed.proposed_at_s) * 1000
            follow_up += self._proposals.complete(proposed.requests, outcomes)
            self._metrics.commit_ms.observe(commit_ms)
        if outcomes.resolutions:
            follow_up += self._proposals.resolve(outcomes.resolutions)
        if self._core.is_leader:
            for command in follow_up:
                self._proposals.submit(command, None)
        # After a restart, the clock catches up from the timestamps in the log.
        self._state.clock.advance_to(self._state.machine.now_ms)
        if self._state.machine.table.changed_locks:
            self.service.watches.publish(self._state.machine)
        self._reporter.on_applied(
            batch, outcomes, is_replay=(entry.term, entry.index) <= self._log_end_at_start
        )

    async def _highest_known_token(self) -> int:
        """Return the highest fencing token of which this node has a record.

        A node that has restarted cannot apply its log without a majority. That log may contain a
        restore or a recovery that has raised the tokens.
        """
        while self._snapshots.is_reading:  # noqa: ASYNC110 - only a recovery waits for this
            await asyncio.sleep(CATCH_UP_BUDGET_S)
        entries = (*self._unapplied, *self._core.undelivered_entries())
        payloads = (entry.payload for entry in entries if entry.kind is EntryKind.COMMAND)
        return max(self._state.machine.table.last_token, highest_token_floor(payloads))

    def _restore(self, index: int, data: bytes) -> None:
        """Start restoring a snapshot. The current machine stays in place until that is done."""
        self._snapshots.start_reading(index, data)
        self._unapplied.clear()
        self._flushes.wake()

    def _catch_up(self, deadline_s: float) -> None:
        """Apply committed entries or continue restoring a snapshot, until `deadline_s`.

        The deadline keeps a long backlog or a large snapshot from delaying peers and clients.

        Raises:
            SnapshotError: This version cannot read the snapshot. The node then halts.
        """
        while self._unapplied or self._snapshots.is_reading:
            if not self._snapshots.is_reading:
                self._apply(self._unapplied.popleft())
            elif (restored := self._snapshots.read_step()) is not None:
                self._snapshots.dispose(self._state.machine)
                self._state.index, self._state.machine = restored
                self._state.clock.advance_to(self._state.machine.now_ms)
            if perf_counter() > deadline_s:
                self._flushes.wake()
                break
        self.service.reads.serve(self._state.index)
        self._compactor.snapshot_if_needed()

    # Notifications

    def _on_notification(self, notification: Notification) -> None:
        self._reporter.on_notification(notification)
        match notification:
            case WonElection():
                self._record_members()
            case SteppedDown():
                if not self._core.is_leader:
                    self._state.clock.stop_leading()
                self.service.fail_leader_requests()
            case LeaderChanged(leader_id=int(), is_self=False):
                self.admin.token_floor = 0  # Another leader exists, so any recovery here is over.
            case ConfigurationChanged(_, configuration):
                self._apply_configuration(configuration)
            case ConfigurationCommitted(index, _, included):
                if not included:
                    self.admin.on_self_removed(index)
                    self._on_removed()
            case PeerLostEntries():
                self._lifecycle.announce()
            case _:
                pass

    def _on_removed(self) -> None:
        """Exit, unless an operator may be about to add this node again.

        An operator may start an empty node, remove it and add it again. If the automatic repair is
        faster than the removal, the node must still be running when it is added.
        """
        if self._repair.phase is RepairPhase.NONE:
            self.halt(REMOVED_REASON, code=0)
        else:
            log.warning("removed: exiting in %d s unless added again", REMOVAL_GRACE_S)
            self._loop.call_later(REMOVAL_GRACE_S, self._exit_unless_member)

    def _exit_unless_member(self) -> None:
        if self._core.configuration.get(self._config.position) is None:
            self.halt(REMOVED_REASON, code=0)

    def _apply_configuration(self, configuration: Configuration) -> None:
        self.registry.update_configuration(configuration)
        self._update_connections()
        self._repair.update(self.links.failures, self._loop.time())
        self._update_lifecycle()
        self.links.revoke_links(self.registry.is_link_valid)

    def _update_connections(self) -> None:
        self.links.connect(self._directory.raft_addresses(self._core.configuration))

    def _record_members(self) -> None:
        """Record any new identity or address of a member in the configuration (guarantee 10)."""
        if self._core.is_leader:
            member = self.registry.unrecorded_member()
            if member is not None:
                self._core.update(member)

    # Timer

    def _next_deadline_s(self) -> float:
        deadline_s = self._core.next_deadline_ms / 1000
        if self._core.is_leader:
            due_ms = self._empty_batch_due_ms()
            if due_ms is not None:
                delay_s = max(0, due_ms - self._state.cluster_ms()) / 1000
                deadline_s = min(deadline_s, self._loop.time() + delay_s)
        elif self._unapplied:
            deadline_s = min(deadline_s, self._loop.time() + FOLLOWER_APPLY_DELAY_S)
        return deadline_s

    def _set_timer(self) -> None:
        deadline_s = self._next_deadline_s()
        if self._timer is not None:
            if self._timer_at_s <= deadline_s:
                return  # The existing timer fires first, and then sets the timer again.
            self._timer.cancel()
        self._timer_at_s = deadline_s
        # Add half a millisecond, so that the truncated time in _now_ms has reached the deadline.
        self._timer = self._loop.call_at(deadline_s + 0.0005, self._on_timer)

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)
