"""The driver of the core: it feeds events to the state machine and executes the effects.

Every input follows the same path: run the core, append to the log, send messages, and respond to
clients. All of this runs on one event loop with no `await` between an input and its effects, so a
client disconnect or a canceled handler cannot interrupt it halfway.

A *line* is this node's copy of a key. The key's *home* is the member that stores the key in its
*main memory* and grants copies, each of which is valid until its *lease* expires.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, get_args

from mesi_cache import metrics
from mesi_cache.api.service import KeyPage, Listener
from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.directory.idempotency import FULL, REUSED
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import (
    GetM,
    GetS,
    Hello,
    Message,
    Recalled,
    Relay,
    Replicate,
    ToCache,
    ToHome,
)
from mesi_cache.core.records import Claim, IdempotencyKey, Operation
from mesi_cache.core.replication.messages import Replicated
from mesi_cache.core.step import (
    Found,
    Missing,
    Response,
    Step,
    Transition,
    Unavailable,
    WriteResult,
)
from mesi_cache.metrics import Metrics
from mesi_cache.node.backup_status import BackupStatus
from mesi_cache.node.cluster_view import ClusterView
from mesi_cache.node.commit_queue import (
    COMMIT_TIMEOUT_MS,
    CommitQueue,
    fail_responses,
    take_early_messages,
    take_failures,
)
from mesi_cache.node.directory_check import DirectoryCheck
from mesi_cache.node.eviction import Evictor
from mesi_cache.node.failover import Failover
from mesi_cache.node.inspection import Inspection
from mesi_cache.node.key_listing import KeyListing
from mesi_cache.node.membership import MembershipChanges
from mesi_cache.node.peer_dispatch import PeerDispatcher
from mesi_cache.node.settings import core_settings
from mesi_cache.node.tasks import BackgroundTasks
from mesi_cache.node.transition_log import TransitionLogger
from mesi_cache.node.watchers import LineWatchers
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import RESERVED_PREFIX, LoadResult, StoreUnavailableError
from mesi_cache.transport.peers import PeerHello, Peers
from mesi_cache.transport.wire import (
    WireMessage,
)
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.observability.metrics import Latency

log = logging.getLogger(__name__)

MAX_CALLS = 20_000  # Client requests in flight.
IDEMPOTENT_WRITE_TIMEOUT_S = 4.5
# An idempotency key is claimed by writing a reserved key with this prefix.
CLAIM_PREFIX = RESERVED_PREFIX + "once" + RESERVED_PREFIX
CLAIM_TTL_MS = 3_600_000  # Idempotency keys are retained for one hour.
CONFLICT_TTL_S = 2.0  # A configuration conflict is cleared unless it is reported again.
PEERS_MISMATCH = "Started with different --peers than"
MAX_EVICTIONS_AT_STOP = 10_000
HIT_SAMPLE_MASK = 7  # Time one hit in eight. Timing every hit would double its cost.
STARTUP_GRACE_MS = 20  # Added to the wait for leases from before a restart.
MIN_TICK_S = 0.005
_FREQUENT_TYPES = frozenset(get_args(Replicate | Replicated | Relay | ToHome | ToCache))


class NodeDriver:
    """One member's runtime.

    It implements `api.service.Service` for the HTTP handlers, `PeerListener` for the peer
    connections, and the callbacks of main memory.
    """

    def __init__(
        self,
        config: Config,
        memory: MainMemory,
        node_metrics: Metrics,
        events: EventHub,
        on_halt: Callable[[], None],
        *,
        transition_log_level: int = logging.INFO,
        replacement_ms: int = 0,
    ) -> None:
        self._config = config
        self._memory = memory
        self._metrics = node_metrics
        self._events = events
        self._on_halt = on_halt
        wait_ms = memory.lease_wait_ms
        self._me = memory.members_file.state.me
        stored = memory.replication_file.state
        self.machine = Machine(
            core_settings(config, self._me, stored.copies, replacement_ms),
            memory.members_file.members,
            memory.epoch,
            applied=memory.restored.applied,
            idempotency_rows=memory.restored.idempotency_rows,
            grants_from_ms=now_ms() + wait_ms + STARTUP_GRACE_MS if wait_ms else 0.0,
            received_from=memory.members_file.state.received_from,
            view_state=stored.views,
        )
        self._cache = self.machine.cache
        self._peers: Peers | None = None
        self._calls: dict[int, Listener] = {}  # Client calls in flight, by the core's token.
        self._drained: asyncio.Future[None] | None = None  # Resolved when `_calls` is empty.
        self._commit_queue = CommitQueue()
        self._overdue_timer: asyncio.TimerHandle | None = None
        self._loopback: list[Message] = []  # Messages addressed to this member.
        self._ready_records: list[tuple[str, LoadResult]] = []
        self._draining_loopback = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_ms = float("inf")
        self._node_ids = self.machine.names
        self._node_ids[self._me] = config.node_id
        self.conflicts: dict[str, float] = {}  # Reason not to serve -> when it was last seen.
        self._watchers = LineWatchers()
        self._stopping = False
        self._transition_log = TransitionLogger(events.publish, transition_log_level, self._node_id)
        self._inspection = Inspection(
            config,
            self.machine,
            memory,
            node_metrics,
            lambda member, message: self._require_peers().send(member, message),
        )
        self.membership = MembershipChanges(config, self.machine, memory, self)
        self._started_ms = now_ms()
        self._backup_status = BackupStatus(self.machine)
        self._tasks = BackgroundTasks("a background task", self.halt)
        self._key_listing = KeyListing(self, memory, self._require_peers)
        self._cluster_view = ClusterView(
            config.node_id, self.machine, node_metrics, events, self.membership.describe
        )

    def start(self, peers: Peers) -> None:
        """Start the background tasks and connect to the other members."""
        self._peers = peers
        self._failover = Failover(self.machine, self._memory, self, peers)
        self._directory_check = DirectoryCheck(
            self._config, self.machine, self._memory, self, peers
        )
        self._dispatcher = PeerDispatcher(
            self.machine,
            self.membership,
            self._directory_check,
            self._inspection,
            self._cluster_view,
            self._key_listing,
        )
        self.machine.suspend()
        self._memory.is_unverified = True
        self._memory.start(
            on_committed=self._on_committed,
            on_loaded=self._on_loaded,
            applied_rows=lambda: list(self.machine.directory.applied.rows()),
            on_failure=lambda _: self.halt(),
        )
        self.membership.start(peers)
        self._cluster_view.start(peers)
        if self._memory.lease_wait_ms:
            self._wait_for_leases()
        self.machine.start(self.step(), lease_ms=self._memory.lease_wait_ms)
        if peers.addresses:
            self._tasks.spawn(self._resume_after_check())
        else:
            self._resume()
        if self._memory.usage is not None:
            evictor = Evictor(self.machine, self._memory, self._metrics, self._submit_many)
            self._tasks.spawn(evictor.run(self._memory.usage))
        self._schedule_tick()

    async def _resume_after_check(self) -> None:
        await self._directory_check.wait_for_peers()
        self._resume()

    def _resume(self) -> None:
        """Start to use the data directory, which no peer has reported as outdated."""
        self._memory.is_unverified = False
        step = self.step()
        self.machine.resume(step, self._require_peers().replicating)
        self.execute(step)

    def _wait_for_leases(self) -> None:
        """Poll until the leases from before the restart have expired or been recalled."""
        if self._stopping:  # A stopping node never grants again.
            return
        if now_ms() >= self.machine.directory.grants_from_ms:
            self._on_leases_expired()
        else:
            asyncio.get_running_loop().call_later(0.01, self._wait_for_leases)

    # --- Service interface ---

    def lookup(self, key: str) -> Found | None:
        """Return a cache hit for `key`, or None if the read must go through `begin`."""
        started_ms = now_ms()
        line = self._cache.lookup(key, started_ms)
        if line is None or self.conflicts:
            return None
        record = line.record
        if record.value is None:
            return None  # Unreachable: a cached line always has a value.
        if self.machine.counts.hits & HIT_SAMPLE_MASK == 1:
            self.record_hit_latency(started_ms)
        return Found(record.value, record.version, MESI_LETTER[line.state], True, record.expires_ms)

    def record_hit_latency(self, started_ms: float) -> None:
        """Record the latency of a hit that started at `started_ms`."""
        self._metrics.hit_ms.observe(now_ms() - started_ms)

    def begin(self, key: str, operation: Operation | None, listener: Listener) -> None:
        """Start a read or write, and report its response to `listener`."""
        reason = self._rejection_reason(1) or self._write_block_reason(key, operation)
        if reason:
            listener.set_result(Unavailable(True, reason))
            return
        step = self.step()
        self._calls[self._cache.submit(step, key, operation)] = listener
        self.execute(step)

    async def read(self, key: str) -> Found | Missing | Unavailable:
        """Read `key`, from its home if necessary."""
        started_ms = now_ms()
        response = await self._submit(key, None)
        _observe(self._metrics.miss_ms, started_ms, (response,))
        return _as_read_response(response)

    async def change(
        self, key: str, operation: Operation, idempotency_key: str | None = None
    ) -> WriteResult | Unavailable:
        """Apply `operation` to `key`, at most once for each `idempotency_key`."""
        started_ms = now_ms()
        if idempotency_key is None:
            response = await self._submit(key, operation)
        else:
            try:
                async with asyncio.timeout(IDEMPOTENT_WRITE_TIMEOUT_S):
                    response = await self._write_idempotently(
                        key,
                        operation,
                        IdempotencyKey.for_operation(idempotency_key, key, operation),
                    )
            except TimeoutError:
                response = Unavailable(False, "The key's home is not responding")
        _observe(self._metrics.write_ms, started_ms, (response,))
        return _as_write_response(response)

    async def _write_idempotently(
        self, key: str, operation: Operation, idempotency_key: IdempotencyKey
    ) -> Response:
        """Claim the idempotency key at its own home, and then apply the write.

        The claim ensures that the idempotency key identifies only one write. The cache key's home
        ensures that this write is applied only once.
        """
        claim = Claim(idempotency_key.fingerprint.encode(), CLAIM_TTL_MS)
        (response,) = await self._submit_many(((CLAIM_PREFIX + idempotency_key.name, claim),))
        if not isinstance(response, WriteResult):
            return Unavailable(True, "The home of the Idempotency-Key is not responding")
        if response.outcome.value != claim.value:
            return WriteResult(REUSED)
        (response,) = await self._submit_many(((key, operation),), idempotency_key)
        if isinstance(response, WriteResult) and response.outcome == FULL:
            return Unavailable(True, "The key's home has too many Idempotency-Keys")
        return response

    async def read_many(self, keys: Sequence[str]) -> list[Found | Missing | Unavailable]:
        """Read several keys, with one round trip to each home."""
        hits = [self.lookup(key) for key in keys]
        started_ms = now_ms()
        misses = [(key, None) for key, hit in zip(keys, hits, strict=True) if hit is None]
        loaded = await self._submit_many(misses) if misses else []
        _observe(self._metrics.miss_ms, started_ms, loaded)
        responses = iter(loaded)
        return [hit or _as_read_response(next(responses)) for hit in hits]

    async def change_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> list[WriteResult | Unavailable]:
        """Apply several writes, with one round trip to each home."""
        started_ms = now_ms()
        responses = await self._submit_many(changes)
        _observe(self._metrics.write_ms, started_ms, responses)
        return [_as_write_response(response) for response in responses]

    async def _submit(self, key: str, operation: Operation | None) -> Response:
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.begin(key, operation, future)
        return await future

    async def _submit_many(
        self,
        requests: Sequence[tuple[str, Operation | None]],
        idempotency_key: IdempotencyKey | None = None,
    ) -> list[Response]:
        """Submit all requests in one step, so that each home receives them in one frame."""
        reason = self._rejection_reason(len(requests))
        if reason is not None:
            return [Unavailable(True, reason)] * len(requests)
        step, futures = self.step(), list[asyncio.Future[Response]]()
        loop = asyncio.get_running_loop()
        for key, operation in requests:
            future: asyncio.Future[Response] = loop.create_future()
            if blocked := self._write_block_reason(key, operation):
                future.set_result(Unavailable(True, blocked))
            else:
                self._calls[self._cache.submit(step, key, operation, idempotency_key)] = future
            futures.append(future)
        self.execute(step)
        return [await future for future in futures]

    def watch(self, key: str) -> asyncio.Future[None]:
        """Return a future that completes when the line of `key` next changes state.

        That may never happen, so the caller must use a timeout and cancel the future.
        """
        return self._watchers.add(key)

    def _rejection_reason(self, new_calls: int) -> str | None:
        if self._stopping:
            return "This node is stopping"
        if len(self._calls) + new_calls > MAX_CALLS:
            return "Too many requests in flight"
        return self.membership.rejection_reason() or self._conflict_reason()

    def _write_block_reason(self, key: str, operation: Operation | None) -> str:
        """Return why a write must be rejected if this node is the key's home, or else ""."""
        if operation is None or not (reason := self._memory.write_block_reason):
            return ""
        return reason if self.machine.placement.home(key) == self._me else ""

    async def list_keys(self, prefix: str, cursor: str) -> KeyPage | Unavailable:
        """Return a page of the cluster's keys that start with `prefix`."""
        if reason := self._rejection_reason(0):
            return Unavailable(True, reason)
        return await self._key_listing.page(prefix, cursor)

    def listing_scope(self) -> tuple[object, Sequence[str]] | None:
        """Return an ID of the assignment of keys and the members, or None while keys move."""
        members, replication = self.machine.membership.members, self.machine.replication
        view, at_ms = replication.view, now_ms()
        has_own_keys = self._me not in view.homes or self.machine.can_serve_as_home(at_ms)
        is_changing = members.previous or replication.is_retired
        if is_changing or not has_own_keys or at_ms >= replication.lease_until_ms:
            return None
        return (members.version, view.term), view.homes

    async def lines(self, limit: int, after: int) -> bytes:
        """Return the body of `GET /lines`."""
        return await self._inspection.lines(limit, after)

    async def directory(self, key: str) -> dict[str, object] | Unavailable:
        """Return the body of `GET /directory`."""
        return await self._inspection.directory(key)

    async def copies(self, search: str, after: str) -> dict[str, object]:
        """Return the body of `GET /copies`."""
        return await self._cluster_view.copies(search, after)

    def metrics_json(self) -> dict[str, object]:
        """Return the body of `GET /metrics`."""
        links = self._require_peers().links
        self._metrics.peer_frames_sent = links.frames_sent
        self._metrics.peer_messages_sent = links.messages_sent
        self._metrics.peer_messages_dropped = links.dropped
        self._metrics.peer_replication_messages = self._require_peers().replication_messages_sent
        self._metrics.peers_connected = len(links.outgoing)
        return self._inspection.metrics_json()

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return metrics.as_prometheus(self.metrics_json())

    @property
    def name(self) -> str:
        """This member's name."""
        return self._me

    def members(self) -> dict[str, object]:
        """Return the body of `GET /members`."""
        return self.membership.describe()

    async def change_members(
        self, kind: Literal["join", "leave"], url: str, *, lost: bool
    ) -> tuple[int, dict[str, object]]:
        """Handle a join or leave request, and return an HTTP status and body."""
        return await self.membership.request_change(kind, url, lost=lost)

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        connected = self._peers.connected if self._peers is not None else frozenset[str]()
        return self._inspection.status(connected, ready=self.not_ready_reason() is None)

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node is not ready, or None if it is."""
        if self._stopping:
            return "This node is stopping"
        if reason := self.membership.rejection_reason():
            return reason
        is_looking = self.membership.is_discovering or self._memory.is_unverified
        if is_looking or not self._require_peers().has_tried_all:
            return "Looking for the other members"
        backups_reason = self._backup_status.not_ready_reason(now_ms(), self._started_ms)
        if reason := self._conflict_reason() or backups_reason:
            return reason
        left_ms = self.machine.directory.grants_from_ms - now_ms()
        if left_ms > 0:
            return f"Waiting {left_ms:.0f} ms for leases from before the restart"
        if not self._memory.store_checked:
            return "Connecting to the store"
        if self._memory.outage_reason:
            return f"The store is unavailable: {self._memory.outage_reason}"
        return None

    def warnings(self) -> Sequence[str]:
        """Return descriptions of problems that do not prevent the node from serving."""
        return [
            *self._config.token_warnings(self._config.addr),
            *self._memory.warnings,
            *self._backup_status.warnings(now_ms(), self._config.copies),
            *filter(None, (self._directory_check.warning,)),
        ]

    def _conflict_reason(self) -> str | None:
        if not self.conflicts:
            return None
        cutoff_ms = now_ms() - CONFLICT_TTL_S * 1000
        expired = [reason for reason, seen_ms in self.conflicts.items() if seen_ms <= cutoff_ms]
        for reason in expired:
            del self.conflicts[reason]
        # Merge the mismatches into one message that lists all of their URLs.
        return ", ".join(sorted(self.conflicts)).replace(f", {PEERS_MISMATCH}", ",") or None

    # --- Peer callbacks ---

    def on_batch(self, hello: PeerHello, messages: Sequence[WireMessage]) -> None:
        """Dispatch a batch of messages from one peer, and execute the resulting step."""
        self._node_ids[hello.name] = hello.node_id
        step = self.step()
        # Requests are dropped while this peer may yet reveal that this node has lost its disk.
        may_reveal_disk_loss = self.membership.may_reveal_disk_loss(hello.name)
        self.machine.directory.write_block_reason = self._memory.write_block_reason
        for message in messages:
            if type(message) in _FREQUENT_TYPES and not may_reveal_disk_loss:
                self.machine.receive(step, hello.name, hello.incarnation, message)  # type: ignore[arg-type]  # Checked above.
            elif not (may_reveal_disk_loss and isinstance(message, GetS | GetM | Recalled)):
                self._dispatcher.dispatch(step, hello, message)
        self.execute(step)

    def on_up(self, hello: PeerHello) -> None:
        """Handle a new connection to a peer."""
        self._node_ids[hello.name] = hello.node_id
        self.conflicts.clear()
        self._events.publish("peer_up", url=hello.url, id=hello.node_id)
        step = self.step()
        self.membership.on_up(hello)
        self._directory_check.on_up(hello.name)
        replication = self.machine.replication
        if hello.name in self._require_peers().replicating:
            replication.greet(step, hello.name)
        else:
            replication.may_have_missed_views = False  # A view would need this earlier release.
        self.machine.set_link_error(step, hello.name, "")
        self.machine.receive(step, hello.name, hello.incarnation, Hello())
        self.execute(step)

    def on_down(self, name: str) -> None:
        """Publish the loss of a connection."""
        self._directory_check.on_down()
        self._events.publish("peer_down", url=self._require_peers().addresses.get(name, name))

    def on_unreachable(self, name: str, reason: str) -> None:
        """Fail the calls that need an unreachable member, unless a backup can take over."""
        step = self.step()
        self.machine.set_link_error(step, name, reason)
        self.execute(step)

    def on_reachable(self, name: str) -> None:
        """Resume sending requests to a member."""
        step = self.step()
        self.machine.set_link_error(step, name, "")
        self.execute(step)

    def on_moved(self, name: str, url: str) -> None:
        """Store a member's new address."""
        self.membership.on_moved(name, url)

    def on_conflict(self, reason: str) -> None:
        """Stop serving while `reason` is reported, because local keys may have a second home."""
        self.conflicts[reason] = now_ms()

    def latest_epoch(self, name: str) -> int:
        """Return the latest known epoch of a member, or 0."""
        return self.machine.incarnations.get(name, 0)

    def on_cluster_mismatch(self, url: str) -> None:
        """Handle a node that was started with a different member list.

        If this node has connected to its peers before, the other node must be the misconfigured
        one, so this node keeps serving. Otherwise it cannot determine which list is correct, and it
        stops serving.
        """
        if not self._require_peers().known_peers and len(self.machine.placement.members) > 1:
            self.on_conflict(f"{PEERS_MISMATCH} {url}")

    # --- Storage callbacks ---

    def _on_committed(self) -> None:
        for step in self._commit_queue.pop_committed(self._memory.committed):
            self._release(step)

    def _on_loaded(self, records: Iterable[tuple[str, LoadResult]]) -> None:
        step = self.step()
        self._deliver_records(step, records)
        self.execute(step)

    def _deliver_records(self, step: Step, records: Iterable[tuple[str, LoadResult]]) -> None:
        for key, record in records:
            if isinstance(record, StoreUnavailableError):
                self._metrics.store_failures += 1
                self.machine.load_failed(step, key, f"The store is unavailable: {record}")
            else:
                self.machine.loaded(step, key, record)

    def _on_leases_expired(self) -> None:
        log.info("leases from before the restart have expired: granting copies again")
        if self._timer is not None:  # Cancel the timer now, because `_tick` forgets it.
            self._timer.cancel()
        self._tick()
        task = asyncio.ensure_future(self._memory.reset_longest_lease())
        task.add_done_callback(self._halt_on_error)

    def _halt_on_error(self, task: asyncio.Future[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.error("cannot write to the data directory: %s", task.exception())
            self.halt()

    # --- Executing effects ---

    def step(self) -> Step:
        """Create an empty step at the current time."""
        return Step(now_ms(), time.time() * 1000)

    def execute(self, step: Step) -> None:
        """Append the step's log entries, and release its other effects once they are durable."""
        self.machine.finish(step)
        if step.log:
            try:
                position = self._memory.append(step.log)
            except OSError:
                log.exception("cannot write to the log: halting")
                self.halt()
                return
        else:
            # A step without log entries may still reveal an earlier, uncommitted write.
            position = self._commit_queue.last_position
        if position <= self._memory.committed:
            self._release(step)
            return
        self._respond(take_failures(step))
        for target, message in take_early_messages(step):
            self._require_peers().send(target, message)
        if self._memory.is_stalled:  # The stall may be long, and reads must continue.
            self._release_around_stall(position, step)
            return
        if not self._commit_queue.add(position, step):
            self._respond(fail_responses(step))
            self._load(step)
        elif self._overdue_timer is None:
            loop = asyncio.get_running_loop()
            self._overdue_timer = loop.call_later(COMMIT_TIMEOUT_MS / 1000, self._fail_overdue)
        self._schedule_tick()

    def _release_around_stall(self, position: int, step: Step) -> None:
        """Release the effects of `step` that need not wait for a full disk, and queue the rest."""
        independent = self._commit_queue.split_independent(step)
        if step.log or step.send or step.has_background_work:
            self._commit_queue.add(position, step)
        self._release(independent)

    def _fail_overdue(self) -> None:
        """Fail calls that are stuck behind the log, so that each gets a response within 5 s."""
        self._overdue_timer = None
        self._respond(self._commit_queue.take_overdue(now_ms()))
        if len(self._commit_queue):
            self._overdue_timer = asyncio.get_running_loop().call_later(0.1, self._fail_overdue)

    def _release(self, step: Step) -> None:
        """Execute the effects of `step` other than its log entries, which are already handled."""
        if step.send and self._transition_log.explains:
            for target, message in step.send:
                self._transition_log.log_message(target, message)
        for target, message in step.send:
            if target == self._me:
                self._loopback.append(message)
            else:
                self._require_peers().send(target, message)
        if step.responses:
            self._respond(step.responses)
        if step.transitions:
            self._watchers.wake(step.transitions)
            # Log the transitions after this iteration's messages have been sent.
            asyncio.get_running_loop().call_soon(self._log_transitions, step.transitions)
        if step.load:
            self._load(step)
        if step.has_background_work:
            self.membership.execute(step)
            self._failover.execute(step)
        if not self._draining_loopback:
            self._drain_loopback()

    def _log_transitions(self, transitions: Sequence[Transition]) -> None:
        self._cluster_view.record(transitions)
        for transition in transitions:
            if not transition.key.startswith(RESERVED_PREFIX):
                self._transition_log.log_transition(transition)

    def _respond(self, responses: Iterable[tuple[int, Response]]) -> None:
        for token, response in responses:
            listener = self._calls.pop(token, None)
            if listener is not None and not listener.done():
                listener.set_result(response)
        if self._drained is not None and not self._calls and not self._drained.done():
            self._drained.set_result(None)

    def _load(self, step: Step) -> None:
        if step.load:
            self._ready_records.extend(self._memory.load(self.membership.route_loads(step.load)))

    # --- Interface for the background activities ---

    def load_locally(self, keys: Sequence[str]) -> None:
        """Load `keys` from this node's own main memory."""
        self._ready_records.extend(self._memory.load(keys))
        self._drain_loopback()

    def begin_epoch(self, epoch: int) -> None:
        """Discard the messages and loads of the previous epoch, and announce the new one."""
        self.membership.cancel_loads()
        self._memory.cancel_loads()
        self._commit_queue.discard_messages()
        self._loopback.clear()
        self._ready_records.clear()
        self._require_peers().set_incarnation(epoch)

    def _drain_loopback(self) -> None:
        """Feed the core the messages that this member sent to itself, and any loaded records."""
        if self._draining_loopback:
            return  # A caller further up the stack is already draining.
        self._draining_loopback = True
        try:
            while self._loopback or self._ready_records:
                step = self.step()
                messages, self._loopback = self._loopback, []
                self.machine.directory.write_block_reason = self._memory.write_block_reason
                for message in messages:
                    self.machine.receive(step, self._me, self.machine.epoch, message)
                if self._ready_records:
                    records, self._ready_records = self._ready_records, []
                    self._deliver_records(step, records)
                self.execute(step)
        finally:
            self._draining_loopback = False
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        # No timer needs millisecond precision, and a busy node always has one due.
        earliest_ms = now_ms() + MIN_TICK_S * 1000
        if self._timer_at_ms <= earliest_ms:
            return
        at_ms = max(self.machine.next_tick_ms(), earliest_ms)
        if at_ms < self._timer_at_ms:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = MIN_TICK_S + (at_ms - earliest_ms) / 1000
            self._timer_at_ms = at_ms
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._timer, self._timer_at_ms = None, float("inf")
        step = self.step()
        self.machine.tick(step)
        self.execute(step)

    def halt(self) -> None:
        """Stop immediately, as in a crash, because durability can no longer be guaranteed."""
        self._stopping = True
        self._on_halt()

    # --- Shutdown ---

    async def stop(self) -> None:
        """Shut down gracefully, without waiting for peers that are down.

        The node first lets its backups take over, while it still serves. It then rejects new
        requests, finishes those in flight, evicts its lines and saves all logged writes.
        """
        if not self._stopping:
            await self._failover.hand_over()
        self._stopping = True
        if self._calls:
            self._drained = asyncio.get_running_loop().create_future()
            await asyncio.wait((self._drained,), timeout=1.0)
        step = self.step()
        self.machine.leave(step, MAX_EVICTIONS_AT_STOP)
        self.execute(step)
        await self._stop_activity()
        earlier_leases_over = now_ms() >= self.machine.directory.grants_from_ms
        self.machine.directory.pause_grants()
        has_granted = (
            self.machine.replication.view.number or self.machine.directory.has_remote_copies()
        )
        if earlier_leases_over and not has_granted:
            await self._memory.reset_longest_lease(0)  # The next start need not wait.
        await self._memory.stop()

    @property
    def has_handed_over(self) -> bool:
        """Whether the other members serve all keys without this node."""
        replication = self.machine.replication
        return replication.view.has_backups and not replication.is_in_view

    async def abandon(self) -> None:
        """Cancel all background work after `stop` has timed out.

        The log is closed next, and an embedding program's event loop may keep running after that.
        """
        await self._stop_activity()
        await self._memory.cancel_tasks()

    async def _stop_activity(self) -> None:
        stopping = Unavailable(False, "This node is stopping")
        self._respond([(token, stopping) for token in self._calls])
        for timer in (self._timer, self._overdue_timer):
            if timer is not None:
                timer.cancel()
        self._timer_at_ms = float("-inf")  # Keeps `_schedule_tick` from starting another timer.
        await self._failover.stop()
        await self._tasks.stop()
        await self._directory_check.stop()
        await self._key_listing.stop()
        await self.membership.stop()

    def _node_id(self, member: str) -> str:
        return self._node_ids.get(member, member)

    def _require_peers(self) -> Peers:
        if self._peers is None:
            raise RuntimeError("call start() first")
        return self._peers


def _observe(latency: Latency, started_ms: float, responses: Sequence[Response]) -> None:
    """Record the latency of a request, unless it failed. Fast failures would hide an outage."""
    if not all(isinstance(response, Unavailable) for response in responses):
        latency.observe(now_ms() - started_ms)


def _as_read_response(response: Response) -> Found | Missing | Unavailable:
    if isinstance(response, WriteResult):
        raise TypeError("received a write result for a read")
    return response


def _as_write_response(response: Response) -> WriteResult | Unavailable:
    if isinstance(response, Found | Missing):
        raise TypeError("received a read result for a write")
    return response
