"""The driver of the core: it feeds events to the state machine and executes the effects.

Every input follows the same path: run the core, append to the log, send messages, and respond to
clients. All of this runs on one event loop with no `await` between an input and its effects, so a
client disconnect or a canceled handler cannot interrupt it halfway.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Literal

from msgspec.structs import replace

from mesi_cache import metrics
from mesi_cache.api.service import Listener
from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.directory.idempotency import FULL, REUSED
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import GetM, GetS, MemberList, Message, Recalled
from mesi_cache.core.messages import Hello as CoreHello
from mesi_cache.core.records import Claim, IdempotencyKey, Operation
from mesi_cache.core.settings import Settings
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
from mesi_cache.node.cluster_view import ClusterView
from mesi_cache.node.commit_queue import PATIENCE_MS, CommitQueue, instead, tellable
from mesi_cache.node.inspection import Inspection
from mesi_cache.node.membership import MembershipChanges
from mesi_cache.node.transition_log import Narrator
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import RESERVED_PREFIX, LoadResult, StoreUnavailableError
from mesi_cache.transport.peers import Hello, Peers
from mesi_cache.transport.wire import (
    Anew,
    AskChange,
    AskEntry,
    AskLines,
    Seen,
    TellChange,
    TellEntry,
    TellLines,
    Watch,
    Wire,
)
from mesi_cache.vendor.nodekit.http.events import EventHub

log = logging.getLogger(__name__)

MAX_CALLS = 20_000
NAMED_S = 4.5
CLAIM_PREFIX = RESERVED_PREFIX + "once" + RESERVED_PREFIX
CLAIM_MS = 3_600_000  # Idempotency keys are retained for one hour.
MEMBERS_DIFFER_S = 2.0
OTHER_PEERS = "Started with different --peers than"
HAND_OVER = 10_000
HIT_SAMPLE = 7  # Time one hit in eight. Timing every hit would double its cost.
STARTUP_GRACE_MS = 20
TICK_S = 0.005
RESEND_IN_CLASS_MS = 3_000  # Longer than any round trip.
CALL_IN_CLASS_MS = 12_000  # Longer than any lease.


class Node:
    """One member's runtime.

    It implements `api.service.Service` for the HTTP handlers, `PeerListener` for the peer
    connections, and the callbacks of main memory.
    """

    def __init__(
        self,
        config: Config,
        memory: MainMemory,
        counters: Metrics,
        events: EventHub,
        halted: Callable[[], None],
        *,
        transitions_at: int = logging.INFO,
    ) -> None:
        self._config = config
        self._memory = memory
        self._metrics = counters
        self._events = events
        self._halted = halted
        wait_ms, self._me = memory.lease_wait_ms, memory.members_file.state.me
        settings = Settings(
            self._me,
            config.capacity,
            config.lease_ms,
            policy=config.policy,
            capacity_bytes=config.capacity_bytes,
        )
        if config.classroom:
            settings = replace(
                settings, resend_ms=RESEND_IN_CLASS_MS, call_timeout_ms=CALL_IN_CLASS_MS
            )
        self.machine = Machine(
            settings,
            memory.members_file.members,
            memory.epoch,
            applied=memory.restored.applied,
            idempotency_rows=memory.restored.idempotency_rows,
            grants_from_ms=now_ms() + wait_ms + STARTUP_GRACE_MS if wait_ms else 0.0,
            received_from=memory.members_file.state.taken,
        )
        self._cache = self.machine.cache
        self._peers: Peers | None = None
        self._calls: dict[int, Listener] = {}
        self._drained: asyncio.Future[None] | None = None  # Resolved when `_calls` is empty.
        self._commit_queue = CommitQueue()
        self._hurry: asyncio.TimerHandle | None = None
        self._own: list[Message] = []  # Messages addressed to this member.
        self._ready_records: list[tuple[str, LoadResult]] = []
        self._running_own = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_ms = float("inf")
        self._ids = self.machine.names
        self._ids[self._me] = config.node_id
        self.differ: dict[str, float] = {}  # Reason not to serve -> when it was last seen.
        self._watchers: dict[str, list[asyncio.Future[None]]] = {}
        self._stopping = False
        self._narrator = Narrator(events.publish, transitions_at, self._name)
        self._inspection = Inspection(
            config, self.machine, memory, counters, lambda url, m: self._link().send(url, m)
        )
        self.membership = MembershipChanges(config, self.machine, memory, self)
        self._cluster_view = ClusterView(
            config.node_id, self.machine, counters, events, self.membership.shown
        )

    def start(self, peers: Peers) -> None:
        """Start the background tasks and connect to the other members."""
        self._peers = peers
        self._memory.start(
            on_committed=self._settled,
            on_loaded=self._loaded,
            applied_rows=lambda: list(self.machine.directory.applied.rows()),
            on_failure=lambda _: self.halt(),
        )
        self.membership.start(peers)
        self._cluster_view.start(peers)
        if self._memory.lease_wait_ms:
            self._wait_for_leases()
        self._arm()

    def _wait_for_leases(self) -> None:
        """Poll until the leases from before the restart have expired or been recalled."""
        if self._stopping:  # A stopping node never grants again.
            return
        if now_ms() >= self.machine.directory.grants_from_ms:
            self._leases_over()
        else:
            asyncio.get_running_loop().call_later(0.01, self._wait_for_leases)

    # --- Service interface ---

    def lookup(self, key: str) -> Found | None:
        """Return a cache hit for `key`, or None if the read must go through `begin`."""
        began = now_ms()
        line = self._cache.lookup(key, began)
        if line is None or self.differ:
            return None
        record = line.record
        if record.value is None:
            return None  # Unreachable: a cached line always has a value.
        if self.machine.counts.hits & HIT_SAMPLE == 1:
            self.timed_hit(began)
        return Found(record.value, record.version, MESI_LETTER[line.state], True, record.expires_ms)

    def timed_hit(self, began_ms: float) -> None:
        """Record the latency of a hit that started at `started_ms`."""
        self._metrics.hit_ms.observe(now_ms() - began_ms)

    def begin(self, key: str, operation: Operation | None, listener: Listener) -> None:
        """Start a read or write, and report its response to `listener`."""
        reason = self._refusal(1) or self._no_room_for(key, operation)
        if reason:
            listener.set_result(Unavailable(True, reason))
            return
        step = self.step()
        self._calls[self._cache.submit(step, key, operation)] = listener
        self.carry_out(step)

    async def read(self, key: str) -> Found | Missing | Unavailable:
        """Read `key`, from its home if necessary."""
        began = now_ms()
        answer = await self._ask(key, None)
        self._metrics.miss_ms.observe(now_ms() - began)
        return _as_read(answer)

    async def change(
        self, key: str, operation: Operation, name: str | None = None
    ) -> WriteResult | Unavailable:
        """Apply `operation` to `key`. `name` is an optional idempotency key."""
        began = now_ms()
        if name is None:
            answer = await self._ask(key, operation)
        else:
            try:
                async with asyncio.timeout(NAMED_S):
                    answer = await self._change_once(
                        key, operation, IdempotencyKey.for_operation(name, key, operation)
                    )
            except TimeoutError:
                answer = Unavailable(False, "The key's home is not responding")
        self._metrics.write_ms.observe(now_ms() - began)
        return _as_change(answer)

    async def _change_once(self, key: str, operation: Operation, once: IdempotencyKey) -> Response:
        """Claim the idempotency key at its own home, and then apply the write.

        The claim ensures that the idempotency key identifies only one write. The cache key's home
        ensures that this write is applied only once.
        """
        claim = Claim(once.fingerprint.encode(), CLAIM_MS)
        (answer,) = await self._ask_many(((CLAIM_PREFIX + once.name, claim),))
        if not isinstance(answer, WriteResult):
            return Unavailable(True, "The home of the Idempotency-Key is not responding")
        if answer.outcome.value != claim.value:
            return WriteResult(REUSED)
        (answer,) = await self._ask_many(((key, operation),), once)
        if isinstance(answer, WriteResult) and answer.outcome == FULL:
            return Unavailable(True, "The key's home has too many Idempotency-Keys")
        return answer

    async def read_many(self, keys: Sequence[str]) -> list[Found | Missing | Unavailable]:
        """Read several keys, with one round trip to each home."""
        found = [self.lookup(key) for key in keys]
        began = now_ms()
        wanted = [(key, None) for key, hit in zip(keys, found, strict=True) if hit is None]
        answers = iter(await self._ask_many(wanted) if wanted else ())
        self._metrics.miss_ms.observe(now_ms() - began)
        return [hit or _as_read(next(answers)) for hit in found]

    async def change_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> list[WriteResult | Unavailable]:
        """Apply several writes, with one round trip to each home."""
        began = now_ms()
        answers = await self._ask_many(changes)
        self._metrics.write_ms.observe(now_ms() - began)
        return [_as_change(answer) for answer in answers]

    async def _ask(self, key: str, operation: Operation | None) -> Response:
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.begin(key, operation, future)
        return await future

    async def _ask_many(
        self, asked: Sequence[tuple[str, Operation | None]], once: IdempotencyKey | None = None
    ) -> list[Response]:
        """Submit all requests in one step, so that each home receives them in one frame."""
        reason = self._refusal(len(asked))
        if reason is not None:
            return [Unavailable(True, reason)] * len(asked)
        step, futures = self.step(), list[asyncio.Future[Response]]()
        loop = asyncio.get_running_loop()
        for key, operation in asked:
            future: asyncio.Future[Response] = loop.create_future()
            if why := self._no_room_for(key, operation):
                future.set_result(Unavailable(True, why))
            else:
                self._calls[self._cache.submit(step, key, operation, once)] = future
            futures.append(future)
        self.carry_out(step)
        return [await future for future in futures]

    def watch(self, key: str) -> asyncio.Future[None]:
        """Return a future that completes when the line of `key` next changes state.

        That may never happen, so the caller must use a timeout and cancel the future.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        watchers = self._watchers.setdefault(key, [])
        watchers.append(future)
        future.add_done_callback(lambda _: self._unwatch(key, future))
        return future

    def _unwatch(self, key: str, future: asyncio.Future[None]) -> None:
        watchers = self._watchers.get(key)
        if watchers is not None and future in watchers:
            watchers.remove(future)
            if not watchers:
                del self._watchers[key]

    def _refusal(self, calls: int) -> str | None:
        if self._stopping:
            return "This node is stopping"
        if len(self._calls) + calls > MAX_CALLS:
            return "Too many requests in flight"
        return self.membership.refusal() or self._members_differ()

    def _no_room_for(self, key: str, operation: Operation | None) -> str:
        """Return why a write must be rejected if this node is the key's home, or else ""."""
        if operation is None or not (why := self._memory.write_block_reason):
            return ""
        return why if self.machine.placement.home(key) == self._me else ""

    async def lines(self, most: int, after: int) -> bytes:
        """Return the body of `GET /lines`."""
        return await self._inspection.lines(most, after)

    async def directory(self, key: str) -> dict[str, object] | Unavailable:
        """Return the body of `GET /directory`."""
        return await self._inspection.directory(key)

    async def copies(self, search: str, after: str) -> dict[str, object]:
        """Return the body of `GET /copies`."""
        return await self._cluster_view.copies(search, after)

    def metrics_json(self) -> dict[str, object]:
        """Return the body of `GET /metrics`."""
        links, counted = self._link().links, self._metrics
        counted.peer_frames_sent, counted.peer_messages_sent = (
            links.frames_sent,
            links.messages_sent,
        )
        counted.peer_messages_dropped, counted.peers_connected = links.dropped, len(links.outgoing)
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
        return self.membership.shown()

    async def change_members(
        self, kind: Literal["join", "leave"], url: str, *, lost: bool
    ) -> tuple[int, dict[str, object]]:
        """Handle a join or leave request, and return an HTTP status and body."""
        return await self.membership.ask(kind, url, lost=lost)

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        connected = self._peers.connected if self._peers is not None else frozenset[str]()
        return self._inspection.status(connected, ready=self.not_ready_reason() is None)

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node is not ready, or None if it is."""
        if self._stopping:
            return "This node is stopping"
        if refusal := self.membership.refusal():
            return refusal
        if not self._link().settled or self.membership.looking:
            return "Looking for the other members"
        left_ms = self.machine.directory.grants_from_ms - now_ms()
        if left_ms > 0:
            return f"Waiting {left_ms:.0f} ms for leases from before the restart"
        if not self._memory.store_checked:
            return "Connecting to the store"
        if self._memory.outage_reason:
            return f"The store is unavailable: {self._memory.outage_reason}"
        return self._members_differ()

    def warnings(self) -> Sequence[str]:
        """Return descriptions of problems that do not prevent the node from serving."""
        return self._memory.warnings

    def _members_differ(self) -> str | None:
        if not self.differ:
            return None
        seen = now_ms() - MEMBERS_DIFFER_S * 1000
        for reason in [reason for reason, at in self.differ.items() if at <= seen]:
            del self.differ[reason]
        return ", ".join(sorted(self.differ)).replace(f", {OTHER_PEERS}", ",") or None

    # --- Peer callbacks ---

    def on_batch(self, hello: Hello, messages: Sequence[Wire]) -> None:
        """Dispatch a batch of messages from one peer, and execute the resulting step."""
        self._ids[hello.name] = hello.node_id
        step, unmet = self.step(), self.membership.may_know_more(hello.name)
        self.machine.directory.write_block_reason = self._memory.write_block_reason
        for message in messages:
            match message:
                case Anew(incarnation):
                    hello.incarnation = incarnation
                case AskChange():
                    self.membership.on_ask(hello.name, message)
                case TellChange():
                    self.membership.on_tell(message)
                case AskEntry():
                    self._inspection.on_ask(hello.name, message)
                case TellEntry():
                    self._inspection.on_tell(message)
                case Watch():
                    self._cluster_view.on_watch(hello.name)
                case Seen():
                    self._cluster_view.on_seen(hello.name, message)
                case AskLines():
                    self._cluster_view.on_ask(hello.name, message)
                case TellLines():
                    self._cluster_view.on_tell(message)
                case GetS() | GetM() | Recalled() if unmet:
                    pass  # Drop it. This peer may yet reveal that we have lost a disk.
                case MemberList(members):
                    self.membership.on_list(hello, members)
                    self.machine.receive(step, hello.name, hello.incarnation, message)
                case _:
                    self.machine.receive(step, hello.name, hello.incarnation, message)
        self.carry_out(step)

    def on_up(self, hello: Hello) -> None:
        """Handle a new connection to a peer."""
        self._ids[hello.name] = hello.node_id
        self.differ.clear()
        self._events.publish("peer_up", url=hello.at, id=hello.node_id)
        step = self.step()
        self._cache.mark_home_reachable(hello.name)
        self.membership.on_up(hello)
        self.machine.receive(step, hello.name, hello.incarnation, CoreHello())
        self.carry_out(step)

    def on_down(self, name: str) -> None:
        """Publish the loss of a connection."""
        self._events.publish("peer_down", url=self._link().places.get(name, name))

    def on_out_of_reach(self, url: str, why: str) -> None:
        """Fail the calls that need an unreachable member."""
        step = self.step()
        self._cache.mark_home_unreachable(step, url, why)
        self.carry_out(step)

    def on_in_reach(self, name: str) -> None:
        """Resume sending requests to a member."""
        self._cache.mark_home_reachable(name)

    def on_moved(self, name: str, at: str) -> None:
        """Store a member's new address."""
        self.membership.on_moved(name, at)

    def on_conflict(self, reason: str) -> None:
        """Stop serving while `reason` is reported, because our keys may have a second home."""
        self.differ[reason] = now_ms()

    def latest_epoch(self, name: str) -> int:
        """Return the latest known epoch of a member, or 0."""
        return self.machine.incarnations.get(name, 0)

    def on_other_members(self, url: str) -> None:
        """Handle a node that was started with a different member list.

        A node that has connected to its peers before keeps serving, because the other node must be
        the misconfigured one. If neither node has, they cannot tell which list is right, and both
        stop.
        """
        if not self._link().met and len(self.machine.placement.members) > 1:
            self.on_conflict(f"{OTHER_PEERS} {url}")

    # --- Storage callbacks ---

    def _settled(self) -> None:
        for step in self._commit_queue.committed(self._memory.committed):
            self._release(step)

    def _loaded(self, records: Iterable[tuple[str, LoadResult]]) -> None:
        step = self.step()
        self._take_in(step, records)
        self.carry_out(step)

    def _take_in(self, step: Step, records: Iterable[tuple[str, LoadResult]]) -> None:
        for key, record in records:
            if isinstance(record, StoreUnavailableError):
                self._metrics.store_failures += 1
                self.machine.load_failed(step, key, f"The store is unavailable: {record}")
            else:
                self.machine.loaded(step, key, record)

    def _leases_over(self) -> None:
        log.info("leases from before the restart have expired: granting copies again")
        if self._timer is not None:  # `_tick` drops the only reference to the timer.
            self._timer.cancel()
        self._tick()
        task = asyncio.ensure_future(self._memory.reset_longest_lease())
        task.add_done_callback(self._check_done)

    def _check_done(self, task: asyncio.Future[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.error("cannot write to the data directory: %s", task.exception())
            self.halt()

    # --- Executing effects ---

    def step(self) -> Step:
        """Create an empty step at the current time."""
        return Step(now_ms(), time.time() * 1000)

    def carry_out(self, step: Step) -> None:
        """Append the step's log entries, and release its other effects once they are durable."""
        if step.log:
            try:
                position = self._memory.append(step.log)
            except OSError:
                log.exception("cannot write to the log: halting")
                self.halt()
                return
        else:
            position = self._commit_queue.last  # It may reveal an earlier, uncommitted write.
        if position <= self._memory.committed:
            self._release(step)
            return
        self._answer(tellable(step))
        if self._memory.is_stalled:  # The stall may be long, and reads must continue.
            self._overtake(position, step)
            return
        if not self._commit_queue.add(position, step):
            self._answer(instead(step))
            self._load(step)
        elif self._hurry is None:
            loop = asyncio.get_running_loop()
            self._hurry = loop.call_later(PATIENCE_MS / 1000, self._hurry_up)
        self._arm()

    def _overtake(self, position: int, step: Step) -> None:
        ahead = self._commit_queue.overtaking(step)
        if step.log or step.send or step.adopt is not None or step.hand_over or step.take_over:
            self._commit_queue.add(position, step)
        self._release(ahead)

    def _hurry_up(self) -> None:
        """Fail calls that are stuck behind the log, so that each gets a response within 5 s."""
        self._hurry = None
        self._answer(self._commit_queue.overdue(now_ms()))
        if len(self._commit_queue):
            self._hurry = asyncio.get_running_loop().call_later(0.1, self._hurry_up)

    def _release(self, step: Step) -> None:
        if self._narrator.explains:
            for target, message in step.send:
                self._narrator.sent(target, message)
        for target, message in step.send:
            if target == self._me:
                self._own.append(message)
            else:
                self._link().send(target, message)
        self._answer(step.responses)
        if step.transitions:
            self._wake_watchers(step.transitions)
            # Log the transitions after this iteration's messages have been sent.
            asyncio.get_running_loop().call_soon(self._narrate, step.transitions)
        self._load(step)
        if step.adopt is not None or step.hand_over or step.take_over:
            self.membership.carry_out(step)
        self._run_own()

    def _wake_watchers(self, notes: Sequence[Transition]) -> None:
        if self._watchers:
            for note in notes:
                for watcher in self._watchers.pop(note.key, ()):
                    if not watcher.done():
                        watcher.set_result(None)

    def _narrate(self, notes: Sequence[Transition]) -> None:
        self._cluster_view.note(notes)
        for note in notes:
            if not note.key.startswith(RESERVED_PREFIX):
                self._narrator.tell(note)

    def _answer(self, answers: Iterable[tuple[int, Response]]) -> None:
        for token, answer in answers:
            listener = self._calls.pop(token, None)
            if listener is not None and not listener.done():
                listener.set_result(answer)
        if self._drained is not None and not self._calls and not self._drained.done():
            self._drained.set_result(None)

    def _load(self, step: Step) -> None:
        if step.load:
            self._ready_records.extend(self._memory.load(self.membership.load(step.load)))

    # --- Interface for MembershipChanges ---

    def load_here(self, keys: Sequence[str]) -> None:
        """Load `keys` from this node's own main memory."""
        self._ready_records.extend(self._memory.load(keys))
        self._run_own()

    def forget_what_waits(self) -> None:
        """Discard all messages and loads that are still queued."""
        self._commit_queue.forget()
        self._own.clear()
        self._ready_records.clear()

    def _run_own(self) -> None:
        """Feed this member's messages to itself, and any loaded records, back into the core."""
        if self._running_own:
            return  # A caller further up the stack is already draining.
        self._running_own = True
        try:
            while self._own or self._ready_records:
                step = self.step()
                own, self._own = self._own, []
                self.machine.directory.write_block_reason = self._memory.write_block_reason
                for message in own:
                    self.machine.receive(step, self._me, self.machine.epoch, message)
                records, self._ready_records = self._ready_records, []
                self._take_in(step, records)
                self.carry_out(step)
        finally:
            self._running_own = False
        self._arm()

    def _arm(self) -> None:
        at_ms = self.machine.next_tick_ms()
        if at_ms < self._timer_at_ms:
            if self._timer is not None:
                self._timer.cancel()
            # No timer needs millisecond precision, and a busy node always has one due.
            delay_s = max(TICK_S, (at_ms - now_ms()) / 1000)
            self._timer_at_ms = at_ms
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._timer, self._timer_at_ms = None, float("inf")
        step = self.step()
        self.machine.tick(step)
        self.carry_out(step)

    def halt(self) -> None:
        """Stop immediately, as in a crash, because durability can no longer be guaranteed."""
        self._stopping = True
        self._halted()

    # --- Shutdown ---

    async def stop(self) -> None:
        """Shut down gracefully, without waiting for peers that are down.

        The node rejects new requests, finishes those in flight, evicts its lines and saves all
        logged writes to the store.
        """
        self._stopping = True
        if self._calls:
            self._drained = asyncio.get_running_loop().create_future()
            await asyncio.wait((self._drained,), timeout=1.0)
        step = self.step()
        self.machine.leave(step, HAND_OVER)
        self.carry_out(step)
        await self._fall_silent()
        earlier_leases_over = now_ms() >= self.machine.directory.grants_from_ms
        self.machine.directory.pause_grants()
        if earlier_leases_over and not self.machine.directory.has_remote_copies():
            await self._memory.reset_longest_lease(0)  # The next start need not wait.
        await self._memory.stop()

    async def abandon(self) -> None:
        """Cancel all background work after `stop` has timed out.

        The log is closed next, and an embedding program's event loop may keep running after that.
        """
        await self._fall_silent()
        await self._memory.cancel_tasks()

    async def _fall_silent(self) -> None:
        stopping = Unavailable(False, "This node is stopping")
        self._answer([(token, stopping) for token in self._calls])
        for timer in (self._timer, self._hurry):
            if timer is not None:
                timer.cancel()
        self._timer_at_ms = float("-inf")
        await self.membership.stop()

    def _name(self, url: str) -> str:
        return self._ids.get(url, url)

    def _link(self) -> Peers:
        if self._peers is None:
            raise RuntimeError("call start() first")
        return self._peers


def _as_read(answer: Response) -> Found | Missing | Unavailable:
    if isinstance(answer, WriteResult):
        raise TypeError("received a write result for a read")
    return answer


def _as_change(answer: Response) -> WriteResult | Unavailable:
    if isinstance(answer, Found | Missing):
        raise TypeError("received a read result for a write")
    return answer
