"""One member's runtime, which connects the core to storage, peers and clients.

This module starts and stops the parts, handles the events of the peer connections, and reports the
node's status. `client_calls.py` has the reads and writes, and `executor.py` executes the effects.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Sequence
from typing import get_args
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import (
    GetM,
    GetS,
    Hello,
    MemberList,
    Recalled,
    Relay,
    Replicate,
    ToCache,
    ToHome,
)
from mesi_cache.core.replication_messages import Replicated
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Step, Unavailable
from mesi_cache.errors import ListingUnsupportedError
from mesi_cache.metrics import Metrics
from mesi_cache.node import backup_status
from mesi_cache.node.bulk_delete import BulkDeleter
from mesi_cache.node.client_calls import ClientCalls
from mesi_cache.node.cluster_view import ClusterView
from mesi_cache.node.conflicts import Conflicts
from mesi_cache.node.diagnostics import Diagnostics
from mesi_cache.node.disk_monitor import DiskMonitor
from mesi_cache.node.eviction import Evictor
from mesi_cache.node.executor import STOPPING, StepExecutor
from mesi_cache.node.failover import Failover
from mesi_cache.node.file_scan import scan_forever, watch_files
from mesi_cache.node.key_listing import KeyListing
from mesi_cache.node.lifecycle.guard import DirectoryGuard
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.node.membership import MembershipChanges
from mesi_cache.node.near_sessions import NearSessions
from mesi_cache.node.queries import Queries
from mesi_cache.node.results import KeyPage
from mesi_cache.node.transition_log import TransitionLogger
from mesi_cache.storage.damage import LostFileError, describe_unaccepted_loss
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.origin.origins import CANNOT_LIST
from mesi_cache.storage.store_factory import describe_store, store_kind
from mesi_cache.transport.peers import PeerCallbacks, PeerHello, Peers
from mesi_cache.transport.wire import (
    Activity,
    NewEpoch,
    Query,
    QueryResponse,
    StartRecord,
    Watch,
    WireMessage,
)
from mesi_cache.vendor.nodekit.http.auth import Tokens
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.lifecycle.facts import Reason
from mesi_cache.vendor.nodekit.system.tasks import run_restarting

log = logging.getLogger(__name__)

MAX_EVICTIONS_AT_STOP = 10_000
STARTUP_GRACE_MS = 20  # Added to the wait for leases from before a restart.
DRAIN_TIMEOUT_S = 1.0  # How long a stopping node waits for the calls in flight.
REPAIRING = "Replacing a damaged database"
_FREQUENT_TYPES = frozenset(get_args(Replicate | Replicated | Relay | ToHome | ToCache))
CLASSROOM_RESEND_MS = 3_000  # Longer than any round trip.
CLASSROOM_CALL_TIMEOUT_MS = 12_000  # Longer than any lease.
MIN_MEMBER_LEASE_MS = 1_000  # A shorter one would turn ordinary pauses into failovers.
ISOLATION_SHARE = 0.6  # The part of a member lease after which an isolated node fails its calls.


class NodeDriver(ClientCalls):
    """One member's runtime.

    The constructor connects the parts, and `start` sets them running.

    Attributes:
        name: This member's name.
        store: The parts of `--store` that all members must share.
        peers: The connections to the other members.
        membership: The work of joining and leaving.
        guard: The facts of the open data directory.
        near_sessions: The sessions of the clients' near caches.
        diagnostics: The descriptions of this node's lines and of directory entries.
        cluster_view: The descriptions of all nodes' lines.
        bulk_deleter: The shortcut of `clear` for keys that are not cached.
    """

    def __init__(
        self,
        resources: MemberResources,
        memory: MainMemory,
        node_metrics: Metrics,
        events: EventHub,
        on_halt: Callable[[], None],
        *,
        client_ssl: ssl.SSLContext | None,
        tokens: Tokens | None,
        hosted_by: str,
        replacement_ms: int,
    ) -> None:
        config = self._config = resources.config
        self._lifecycle, self._data_dir = resources.lifecycle, resources.data_dir
        self._replacement_ms = replacement_ms
        wait_ms, me = memory.epoch_file.lease_wait_ms, memory.members_file.state.me
        stored = memory.replication_file.state
        machine = Machine(
            core_settings(config, me, stored.copies, replacement_ms, memory.last_write_us),
            memory.members_file.members,
            memory.epoch_file.epoch,
            applied=memory.restored.applied,
            idempotency_rows=memory.restored.idempotency_rows,
            grants_from_ms=now_ms() + wait_ms + STARTUP_GRACE_MS if wait_ms else 0.0,
            received_from=memory.members_file.state.received_from,
            view_state=stored.views,
        )
        machine.names[me] = config.node_id
        self.name, self.store = me, describe_store(config)
        hello = PeerHello(
            me,
            config.node_id,
            memory.members_file.state.cluster,
            memory.epoch_file.epoch,
            config.url,
            hosted_by=hosted_by,
            store=store_kind(config),
        )
        callbacks = PeerCallbacks(
            on_batch=self.on_batch,
            on_up=self.on_up,
            on_down=self.on_down,
            on_unreachable=self.on_unreachable,
            on_reachable=self.on_reachable,
            on_moved=lambda name, url: self.membership.on_moved(name, url),
            on_conflict=self.on_conflict,
            on_cluster_mismatch=self.on_cluster_mismatch,
        )
        peers = self.peers = Peers(
            hello,
            callbacks,
            config.cluster_secret,
            client_ssl,
            known_peers=memory.members_file.state.known_peers,
            epochs=machine.epochs,
            slow_motion=config.classroom,
            tokens=tokens,
            clock=memory.clock,
            lifecycle=resources.lifecycle,
        )
        # Line transitions must stay out of an embedding program's INFO log.
        transition_log = TransitionLogger(
            events.publish, logging.DEBUG if resources.is_embedded else logging.INFO, machine.id_of
        )
        executor = StepExecutor(
            config, machine, memory, peers, node_metrics, transition_log, on_halt
        )
        conflicts = Conflicts()
        queries = self._queries = Queries(me, peers, executor.halt)
        self.membership: MembershipChanges = MembershipChanges(
            config, machine, memory, executor, conflicts, peers, queries
        )
        super().__init__(
            machine,
            executor,
            memory,
            node_metrics,
            conflicts,
            self.membership.rejection_reason,
        )
        self._events = events
        self._batches: list[tuple[PeerHello, Sequence[WireMessage]]] = []  # For the next step.
        self.diagnostics = Diagnostics(config, machine, memory, node_metrics, queries)
        self._started_ms = now_ms()
        self.near_sessions = NearSessions(
            machine, memory, executor, lambda: self._rejection_reason(0)
        )
        self.cluster_view = ClusterView(
            config.node_id,
            machine,
            node_metrics,
            events,
            self.membership.describe,
            peers,
            queries,
            memory.clock,
        )
        self._failover = Failover(machine, memory, executor, peers)
        self._disk_monitor = DiskMonitor(machine, memory, executor, self._failover)
        self.guard = DirectoryGuard(resources, machine, memory, executor, peers, conflicts)
        self._key_listing = KeyListing(machine, memory, executor, peers, queries)
        self.bulk_deleter = BulkDeleter(machine, memory, executor, queries)

    def start(self) -> None:
        """Start the background tasks and connect to the other members."""
        machine, memory, executor = self.machine, self._memory, self._executor
        executor.start(
            start_background_work=self._start_background_work,
            route_loads=self.membership.route_loads,
            cancel_loads=self.membership.cancel_loads,
            on_transitions=self.cluster_view.record,
        )
        self.membership.start()
        if memory.epoch_file.lease_wait_ms:
            executor.tasks.spawn(self._wait_for_leases())
        machine.start(executor.step(), lease_ms=memory.epoch_file.lease_wait_ms)
        self.guard.start()
        if memory.unsaved.usage is not None:
            evictor = Evictor(machine, memory, self._failover, self._metrics, self.apply_to_all)
            executor.tasks.spawn(evictor.run(memory.unsaved.usage))
            executor.tasks.spawn(run_restarting("eviction log", evictor.report))
        executor.tasks.spawn(self._disk_monitor.run())
        executor.tasks.spawn(scan_forever(memory))
        executor.tasks.spawn(watch_files(memory, self._data_dir))
        executor.schedule_tick()

    def _start_background_work(self, step: Step) -> None:
        self.membership.execute(step)
        self._failover.execute(step)

    async def _wait_for_leases(self) -> None:
        """Poll until the leases from before the restart have expired or been recalled."""
        while now_ms() < self.machine.directory.grants_from_ms:  # noqa: ASYNC110 - the core is polled
            await asyncio.sleep(0.01)
        if not self._executor.is_stopping:  # A stopping node never grants again.
            log.info("leases from before the restart have expired: granting copies again")
            self._executor.tick_now()
            await self._memory.epoch_file.reset_longest_lease()

    # --- Listings and status ---

    async def list_keys(self, prefix: str, cursor: str) -> KeyPage | Unavailable:
        """Return a page of the cluster's keys that start with `prefix`. The first cursor is "".

        Raises:
            ListingUnsupportedError: The backing store cannot list its keys.
        """
        if reason := self._rejection_reason(0):
            return Unavailable(True, reason)
        if self._config.has_http_origin:
            raise ListingUnsupportedError(CANNOT_LIST)
        return await self._key_listing.page(prefix, cursor)

    def metrics_json(self) -> dict[str, object]:
        """Return the body of `GET /metrics`."""
        return self.diagnostics.metrics_json(self.peers) | {
            "disk_slow": int(self._disk_monitor.report.is_slow),
            "disk_full": int(self._memory.log.is_full),
            "disk_damaged": int(bool(self._memory.damage) or self.machine.replication.is_damaged),
            "disk_repairs": len(self._memory.repairs),
        }

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return self._metrics.as_prometheus(self.metrics_json())

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        is_ready = self.not_ready_reason() is None
        status = self.diagnostics.status(
            self.peers.connected, self._lifecycle.status(), ready=is_ready
        )
        return dict(msgspec.to_builtins(status))  # `CacheNode.status` returns a dictionary.

    def cluster_id(self) -> str:
        """Return the ID for `/readyz`. A lone member stores none, and reports its directory's."""
        record = self._lifecycle.record
        is_alone = len(self.machine.membership.members.names) == 1 and not self._config.join
        return record.cluster_id or (record.history.directory_id if is_alone else "")

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node is not ready, or None if it is."""
        if self._executor.is_stopping:
            return STOPPING
        if reason := self.membership.rejection_reason():
            return reason
        if reason := self.guard.find_store_mismatch():
            return reason + self._lifecycle.fresh_start
        self.guard.update_condition()
        if reason := self.conflicts.describe() or self._lifecycle.not_ready_reason:
            is_idle = self._lifecycle.reason is Reason.AWAITING_COPY and not self.conflicts
            return ". ".join((reason, *self.peers.describe_failures())) if is_idle else reason
        if self.machine.replication.withdrawal and not self.machine.replication.is_in_view:
            return self._disk_monitor.withdrawal_reason or REPAIRING
        is_looking = self.membership.is_discovering or self.guard.is_held
        if is_looking or not self.peers.has_tried_all:
            return "Looking for the other members"
        backups_reason = backup_status.not_ready_reason(
            self.machine, now_ms(), self._started_ms, self.peers.stopped
        )
        if backups_reason:
            return ". ".join((backups_reason, *self.peers.describe_failures()))
        directory, lender = self.machine.directory, self.machine.lender
        left_ms = max(directory.grants_from_ms, lender.earlier_leases_until_ms) - now_ms()
        if left_ms > 0:
            return f"Waiting {left_ms:.0f} ms for leases from before the restart"
        if not self._memory.checkpoints.has_probed_store:
            return "Connecting to the store"
        if self._memory.checkpoints.outage_reason:
            return f"The store is unavailable: {self._memory.checkpoints.outage_reason}"
        return None

    def warnings(self) -> Sequence[str]:
        """Return descriptions of problems that do not prevent the node from serving."""
        loss = self._memory.replication_file.state.unaccepted_loss
        return [
            *self._memory.warnings,
            *self._memory.repairs.values(),
            *self._disk_monitor.warnings(),
            *self.membership.change_warnings(),
            *self.peers.describe_store_mismatches(),
            *backup_status.list_warnings(self.machine, now_ms(), self._config.copies),
            *filter(
                None, [describe_unaccepted_loss(loss, self._config.data_dir, self._config.store)]
            ),
            *backup_status.describe_unavailable_homes(self.machine, now_ms(), self.peers.connected),
            *self.peers.links.peer_warnings(),
        ]

    def is_expected(self, problem: str) -> bool:
        """Return whether a planned restart explains a warning or a reason for not being ready."""
        return (
            problem.endswith(backup_status.RESTART_EFFECTS)
            and self.peers.links.is_restart_in_progress()
        )

    # --- Peer callbacks ---

    def on_batch(self, hello: PeerHello, messages: Sequence[WireMessage]) -> None:
        """Handle a peer's messages. On a busy node, those of one loop iteration share a step."""
        if not self._batches:
            if len(self._executor.calls) <= 1:  # Waiting would only delay a lone call.
                self._executor.run(self._dispatch, hello, messages)
                return
            asyncio.get_running_loop().call_soon(self._run_batches)
        self._batches.append((hello, messages))

    def _run_batches(self) -> None:
        batches, self._batches = self._batches, []

        def dispatch_all(step: Step) -> None:
            for hello, messages in batches:
                self._dispatch(step, hello, messages)

        self._executor.run(dispatch_all)
        self.peers.links.flush()  # The messages have already waited for one iteration.

    def _dispatch(self, step: Step, hello: PeerHello, messages: Sequence[WireMessage]) -> None:
        self.machine.names[hello.name] = hello.node_id
        # Requests are dropped while this peer may yet reveal that this node has lost its disk.
        may_reveal_disk_loss = self.membership.may_reveal_disk_loss(hello.name)
        for message in messages:
            if type(message) in _FREQUENT_TYPES and not may_reveal_disk_loss:
                self.machine.receive(step, hello.name, hello.epoch, message)  # type: ignore[arg-type]  # Checked above.
            elif not (may_reveal_disk_loss and isinstance(message, GetS | GetM | Recalled)):
                self._route(step, hello, message)

    def _route(self, step: Step, hello: PeerHello, message: WireMessage) -> None:
        match message:
            case NewEpoch(epoch):
                hello.epoch = epoch
            case StartRecord():
                self.guard.start_records.on_record(hello.name, message)
            case Watch():
                self.cluster_view.on_watch(hello.name)
            case Activity():
                self.cluster_view.on_activity(hello.name, message)
            case MemberList(members):
                self.membership.on_member_list(hello, members)
                self.machine.receive(step, hello.name, hello.epoch, message)
            case _ if isinstance(message, Query):
                self._queries.on_query(hello.name, message)
            case _ if isinstance(message, QueryResponse):
                self._queries.on_response(message)
            case _:
                self.machine.receive(step, hello.name, hello.epoch, message)

    def on_up(self, hello: PeerHello) -> None:
        """Handle a new connection to a peer."""
        self.machine.names[hello.name] = hello.node_id
        self.conflicts.clear_reported()
        self._events.publish("peer_up", url=hello.url, id=hello.node_id)
        self.membership.on_up(hello)
        self.guard.on_up(hello)
        self._executor.run(self._greet, hello)

    def _greet(self, step: Step, hello: PeerHello) -> None:
        self.machine.replication.greet(step, hello.name)
        self.machine.set_link_error(step, hello.name, "")
        self.machine.receive(step, hello.name, hello.epoch, Hello())

    def on_down(self, name: str) -> None:
        """Publish the loss of a connection."""
        self._events.publish("peer_down", url=self.peers.addresses.get(name, name))

    def on_unreachable(self, name: str, reason: str) -> None:
        """Fail the calls that need an unreachable member, unless a backup can take over.

        The member counts as unreachable until `on_reachable` or `on_up` is called.
        """
        connection_count = self.peers.connection_counts[name]

        def report() -> None:
            # A member that has connected meanwhile may be down again, but not for long enough.
            if self.peers.connection_counts[name] == connection_count:
                self._executor.run(self.machine.set_link_error, name, reason)

        is_local = urlsplit(self.peers.addresses.get(name, name)).hostname == self._config.addr.host
        if is_local and self._replacement_ms:
            asyncio.get_running_loop().call_later(self._replacement_ms / 1000, report)
        else:
            report()

    def on_reachable(self, name: str) -> None:
        """Resume sending requests to a member."""
        self._executor.run(self.machine.set_link_error, name, "")

    def on_conflict(self, reason: str) -> None:
        """Stop serving while `reason` is reported, because local keys may have a second home."""
        self.conflicts.report(reason + self._lifecycle.fresh_start)

    def on_cluster_mismatch(self, url: str) -> None:
        """Handle a node that was started with a different member list.

        If this node has connected to its peers before, the other node must be the misconfigured
        one, so this node keeps serving. Otherwise it cannot determine which list is correct, and it
        stops serving.
        """
        if not self.peers.known_peers and len(self.machine.placement.members) > 1:
            self.on_conflict(self.guard.classify_mismatch().describe(self._config, url))

    # --- Shutdown ---

    async def stop(self) -> None:
        """Shut down gracefully, without waiting for peers that are down.

        The node first lets its backups take over, while it still serves. It then rejects new
        requests, finishes those in flight, evicts its lines and saves all logged writes.
        """
        # After a handover, peers whose files have vanished too would repair the next start.
        if self._data_dir.is_lock_lost():
            log.error("%s", LostFileError(self._memory.directory / "lock"))
            self._executor.halt()
        await self.near_sessions.stop()
        if not self._executor.is_stopping:
            self.peers.links.announce_stop()
            await self._failover.hand_over()
        self._executor.is_stopping = True
        await self._executor.wait_for_calls(DRAIN_TIMEOUT_S)
        # The homes of evicted lines need not wait for this node's leases.
        self._executor.run(self.machine.cache.evict_lines, MAX_EVICTIONS_AT_STOP)
        await self._stop_activity()
        earlier_leases_over = now_ms() >= self.machine.directory.grants_from_ms
        self.machine.directory.pause_grants()
        has_granted = (
            self.machine.replication.view.number or self.machine.directory.has_remote_copies()
        )
        if earlier_leases_over and not (has_granted or self._executor.is_halted):
            await self._memory.epoch_file.reset_longest_lease(0)  # The next start need not wait.
        if not (self.machine.lender.is_recalling or self._executor.is_halted):
            await self._memory.epoch_file.record_lending(False)
        await self._memory.stop()

    @property
    def has_handed_over(self) -> bool:
        """Whether the other members serve all keys without this node."""
        replication = self.machine.replication
        return replication.view.has_backups and not replication.is_in_view

    @property
    def has_refused(self) -> bool:
        """Whether the node has halted because of damage that an operator must resolve."""
        return self._executor.has_refused

    async def abandon(self) -> None:
        """Cancel all background work after `stop` has timed out.

        The log is closed next, and an embedding program's event loop may keep running after that.
        """
        await self._stop_activity()
        await self._memory.cancel_tasks()

    async def _stop_activity(self) -> None:
        self._executor.stop()
        self.machine.replication.stop()
        await self._executor.tasks.stop()
        await self._queries.stop()


def core_settings(
    config: Config, me: str, copies: int, replacement_ms: int, last_write_us: int
) -> Settings:
    """Return the settings of the core.

    Args:
        config: The node's configuration.
        me: This member's name.
        copies: The number of copies that is stored in the data directory.
        replacement_ms: How long calls should wait for stopped members to be replaced, or 0.
        last_write_us: See `Settings`.
    """
    member_lease_ms = max(config.lease_ms, MIN_MEMBER_LEASE_MS)
    settings = Settings(
        me,
        config.capacity,
        config.lease_ms,
        policy=config.policy,
        capacity_bytes=config.capacity_bytes,
        copies=copies,
        member_lease_ms=member_lease_ms,
        isolation_ms=max(int(ISOLATION_SHARE * member_lease_ms), replacement_ms),
        is_durable=config.is_durable,
        syncs_writes=config.syncs_writes,
        last_write_us=last_write_us,
    )
    if config.classroom:
        settings = replace(
            settings, resend_ms=CLASSROOM_RESEND_MS, call_timeout_ms=CLASSROOM_CALL_TIMEOUT_MS
        )
    return settings
