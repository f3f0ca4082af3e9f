"""The execution of the core's effects, and the timer that drives the core.

Every input follows the same path: run the core, append to the log, send messages, and respond to
clients. All of this runs on one event loop with no `await` between an input and its effects, so a
client disconnect or a canceled handler cannot interrupt it halfway.

A violated invariant halts the node, as a storage error does. A standalone node then exits with
status 1, and an embedded node raises `CacheUnavailable` until it is started again. Each check is
local and takes constant time:

* `core/directory/controller.py`: A key with an owner has no other copy. A write increases the
  version by exactly one.
* `core/machine.py`: The epoch increases with each new member list or term.
* `core/replication/agreement.py`: The chosen view, and the promise for the next one, never
  decrease.
* `storage/log/commit_log.py`: A write commits only once the log is as durable as the flags require.
  The segment in use is never deleted.
* `node/commit_queue.py`: Steps are released in log order.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Concatenate
from weakref import WeakValueDictionary

from msgspec.structs import replace

from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.directory.outcomes import AppliedRow
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import CLIENTS, Message
from mesi_cache.core.step import Found, Response, Step, Transition, Unavailable
from mesi_cache.metrics import Metrics
from mesi_cache.node.commit_queue import CommitQueue
from mesi_cache.node.results import Listener
from mesi_cache.node.transition_log import TransitionLogger
from mesi_cache.storage.damage import describe_remedy, fresh_start
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import (
    RESERVED_PREFIX,
    LoadResult,
    StorageListener,
    StoreUnavailableError,
)
from mesi_cache.transport.near_connection import NearConnection
from mesi_cache.transport.peers import Peers
from mesi_cache.vendor.nodekit.invariants import InvariantViolation
from mesi_cache.vendor.nodekit.peers.cluster_clock import PEER_TIMEOUT_S
from mesi_cache.vendor.nodekit.system.tasks import halting, wait_for_event

log = logging.getLogger(__name__)

MIN_TICK_DELAY_MS = 5
TICK_INTERVAL_MS = 20  # The shortest interval between two ticks.
DURABILITY_POLL_INTERVAL_S = 0.002
STOPPING = "This node is stopping"


class StepExecutor(StorageListener):
    """The executor of the core's steps.

    Attributes:
        tasks: The node's background tasks. If one of them raises, the node halts.
        calls: The client calls in flight, by the core's token.
        near_connections: The connections of the clients' near caches, by session ID.
        line_changes: By key, the event that the line's next transition sets and removes. An entry
            lasts only while a caller refers to it.
        is_stopping: Whether the node is shutting down or has halted. It then rejects new calls.
        is_halted: Whether a fatal error has occurred. No effect leaves the node afterward, and the
            core's state must not be saved, because it may include writes that were never logged.
        has_refused: Whether the node has halted because of damage that an operator must resolve.
    """

    def __init__(
        self,
        config: Config,
        machine: Machine,
        memory: MainMemory,
        peers: Peers,
        metrics: Metrics,
        transition_log: TransitionLogger,
        on_halt: Callable[[], None],
    ) -> None:
        self._config = config
        self._machine = machine
        self._peers = peers
        self._me = machine.settings.me
        self._memory = memory
        self._metrics = metrics
        self._transition_log = transition_log
        self._on_halt = on_halt
        self.tasks = halting("a background task", lambda _: self.halt())
        self.calls: dict[int, Listener] = {}
        self.near_connections: dict[int, NearConnection] = {}
        self.line_changes = WeakValueDictionary[str, asyncio.Event]()
        self.is_stopping = False
        self.is_halted = False
        self.has_refused = False
        self._drained = asyncio.Event()  # Set when the last call of a stopping node has ended.
        self._commit_queue = CommitQueue()
        self._loopback: list[tuple[str, Message]] = []  # For this member or for `CLIENTS`.
        self._ready_records: list[tuple[str, LoadResult]] = []  # Loads that needed no I/O.
        self._draining_loopback = False  # Whether `_drain_loopback` is on the call stack.
        self._timer: asyncio.TimerHandle | None = None
        # When `_timer` fires. It is infinity without a timer, and minus infinity after `stop`.
        self._timer_at_ms = float("inf")
        self._earliest_tick_ms = 0.0  # `TICK_INTERVAL_MS` after the latest tick.

    def start(
        self,
        *,
        start_background_work: Callable[[Step], None],
        route_loads: Callable[[Sequence[str]], Sequence[str]],
        cancel_loads: Callable[[], None],
        on_transitions: Callable[[Sequence[Transition]], None],
    ) -> None:
        """Connect the receivers of the effects, and start main memory's background tasks.

        Args:
            start_background_work: Starts the tasks for a step's views, member lists and pages.
            route_loads: Starts to load the keys that may be at an old home, and returns the others.
            cancel_loads: Cancels the loads that `route_loads` has started.
            on_transitions: Receives the state changes of lines.
        """
        self._start_background_work = start_background_work
        self._route_loads = route_loads
        self._cancel_loads = cancel_loads
        self._on_transitions = on_transitions
        self._memory.start(self)

    # --- Steps ---

    def step(self) -> Step:
        """Create an empty step at the current time, and update the core's view of storage."""
        memory = self._memory
        directory = self._machine.directory
        directory.write_block_reason = reason = memory.write_block_reason
        if reason:
            directory.accepts_deletes = memory.log.accepts_deletes
        return Step(now_ms(), memory.clock.now_ms())

    def run[**P](
        self, handle_input: Callable[Concatenate[Step, P], None], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Let `handle_input` pass an input to the core in a new step, and execute that step.

        Callbacks of timers and connections must use this method. Their exceptions are only logged,
        so a broken invariant would not stop the node.
        """
        step = self.step()
        try:
            handle_input(step, *args, **kwargs)
        except InvariantViolation as violation:
            self._halt_for(violation)
        self.execute(step)

    def execute(self, step: Step) -> None:
        """Append the step's log entries, and release each other effect as soon as that is safe."""
        if self.is_halted:
            return
        try:
            self._execute(step)
        except InvariantViolation as violation:
            self._halt_for(violation)

    async def wait_until_durable(self, timeout_s: float) -> bool:
        """Wait until the writes so far are committed here and at their backups, or return False."""
        machine, commit_log = self._machine, self._memory.log
        epoch, replication = machine.epoch, machine.replication
        position, last_batch = commit_log.appended, replication.shipper.last_index
        deadline_ms = now_ms() + timeout_s * 1000
        # A new epoch stops the wait for a backup, although the backup may lack the writes.
        while machine.epoch == epoch and now_ms() < deadline_ms:
            if commit_log.committed >= position and replication.shipper.is_confirmed(last_batch):
                return True
            await asyncio.sleep(DURABILITY_POLL_INTERVAL_S)
        return False

    def _execute(self, step: Step) -> None:
        self._machine.finish(step)
        if step.to_clients:
            self._send_to_clients(step)
        if step.log:
            try:
                position = self._memory.append(step.log)
            except OSError as error:
                log.error("cannot write to the log in %s: %s", self._memory.directory, error)
                self.halt()
                return
        else:
            # A step without log entries may still reveal an earlier, uncommitted write.
            position = self._commit_queue.last_position
        if position > self._memory.log.committed:
            step = self._commit_queue.hold(position, step)
        self._release(step)
        self._drain_loopback()

    def _send_to_clients(self, step: Step) -> None:
        for session_id, message in step.to_clients:
            if (connection := self.near_connections.get(session_id)) is None:
                continue
            if message is None:
                connection.close()
            else:
                connection.send(message)

    def _release(self, step: Step) -> None:
        """Execute the effects of `step` except its log entries. Call `_drain_loopback` next."""
        if step.send and self._transition_log.explains:
            for target, message in step.send:
                self._transition_log.log_message(target, message)
        for target, message in step.send:
            if target in (self._me, CLIENTS):
                self._loopback.append((target, message))
            else:
                self._peers.send(target, message)
        if step.transitions:  # These come first in the log, because they cause the responses.
            self._report_transitions(step.transitions)
        if step.responses:
            self._respond(step.responses)
        if step.load:
            self._ready_records.extend(self._memory.loader.load(self._route_loads(step.load)))
        if step.has_background_work:
            self._start_background_work(step)

    def _report_transitions(self, transitions: Sequence[Transition]) -> None:
        self._on_transitions(transitions)
        for transition in transitions:
            if not transition.key.startswith(RESERVED_PREFIX):
                self._transition_log.log_transition(transition)
        if self.line_changes:
            for transition in transitions:
                if event := self.line_changes.pop(transition.key, None):
                    event.set()

    def _respond(self, responses: Iterable[tuple[int, Response]]) -> None:
        for token, response in responses:
            listener = self.calls.pop(token, None)
            if listener is not None and not listener.done():
                listener.set_result(self._with_local_expiry(response))
        if self.is_stopping and not self.calls:
            self._drained.set()

    def _with_local_expiry(self, response: Response) -> Response:
        if isinstance(response, Found) and response.expires_ms:
            return replace(response, expires_ms=self._memory.clock.to_local_ms(response.expires_ms))
        return response

    # --- Main memory ---

    def applied_rows(self) -> list[AppliedRow]:
        """Return the operation outcomes to include in a save."""
        return list(self._machine.directory.applied.rows())

    def may_save(self) -> bool:
        """Keep the writes of an outdated directory or a halted core from reaching the store."""
        return not (self._machine.is_suspended or self.is_halted)

    def may_collect(self) -> bool:
        """Keep expired records during a copy, because they block the import of older values."""
        return not self._machine.is_copying_keys

    def on_committed(self) -> None:
        """Release the steps whose log entries are now committed."""
        for step in self._commit_queue.pop_committed(self._memory.log.committed):
            if self.is_halted:
                return
            self._release(step)
        self._drain_loopback()  # All writes of one sync complete in one step.

    def on_loaded(self, records: Iterable[tuple[str, LoadResult]]) -> None:
        """Pass loaded records to the core."""
        self.run(self._deliver_records, records)

    def _deliver_records(self, step: Step, records: Iterable[tuple[str, LoadResult]]) -> None:
        for key, record in records:
            if isinstance(record, StoreUnavailableError):
                self._metrics.store_failures += 1
                self._machine.directory.load_failed(
                    step, key, f"The store is unavailable: {record}"
                )
            else:
                self._machine.loaded(step, key, record)

    # --- Interface for the background activities ---

    def load_locally(self, keys: Sequence[str]) -> None:
        """Load `keys` from this node's own main memory."""
        self._ready_records.extend(self._memory.loader.load(keys))
        self._drain_loopback()

    def begin_epoch(self, epoch: int) -> None:
        """Discard the messages and loads of the previous epoch, and announce the new one."""
        self._cancel_loads()
        self._memory.loader.cancel()
        self._commit_queue.discard_messages()
        self._loopback.clear()
        self._ready_records.clear()
        self._peers.set_epoch(epoch)

    def stop_waiting_for_log(self) -> None:
        """Release the queued steps without their messages, because this member holds no key."""
        self._commit_queue.discard_messages()
        for step in list(self._commit_queue.pop_committed(self._memory.log.appended)):
            self._release(step)
        self._drain_loopback()

    def _drain_loopback(self) -> None:
        """Feed the core the messages that this member sent to itself, and any loaded records."""
        if self._draining_loopback:
            return  # A caller further up the stack is already draining.
        self._draining_loopback = True
        try:
            while self._loopback or self._ready_records:
                step = self.step()
                messages, self._loopback = self._loopback, []
                for target, message in messages:
                    if target == CLIENTS:
                        self._machine.receive_for_clients(step, message)
                    else:
                        self._machine.receive(step, self._me, self._machine.epoch, message)
                if self._ready_records:
                    records, self._ready_records = self._ready_records, []
                    self._deliver_records(step, records)
                self.execute(step)
        finally:
            self._draining_loopback = False
        self.schedule_tick()

    # --- The timer ---

    def schedule_tick(self) -> None:
        """Make sure that the core's next timer runs in time."""
        # No timer needs millisecond precision, and a busy node always has one due.
        if self._timer_at_ms <= self._earliest_tick_ms:
            return
        current_ms = now_ms()
        at_ms = max(
            self._machine.next_tick_ms(), self._earliest_tick_ms, current_ms + MIN_TICK_DELAY_MS
        )
        if at_ms < self._timer_at_ms:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = (at_ms - current_ms) / 1000
            self._timer_at_ms = at_ms
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def tick_now(self) -> None:
        """Run the core's timers without waiting for the scheduled tick."""
        if self._timer is not None:  # Cancel the timer now, because `_tick` forgets it.
            self._timer.cancel()
        self._tick()

    def _tick(self) -> None:
        self._timer, self._timer_at_ms = None, float("inf")
        self._earliest_tick_ms = now_ms() + TICK_INTERVAL_MS
        try:
            self.run(self._machine.tick)
        finally:
            self.schedule_tick()  # An error must not stop the heartbeats and the retries.

    def on_time_jump(self) -> None:
        """Correct the expiry times of the cached copies."""

        def apply_jump() -> None:
            if not self.is_stopping:
                self.run(self._machine.on_time_jump)

        # The second run corrects copies from homes that had not followed the jump yet.
        for delay_s in (0, PEER_TIMEOUT_S):
            asyncio.get_running_loop().call_later(delay_s, apply_jump)

    # --- Shutdown ---

    def halt(self) -> None:
        """Stop immediately, as in a crash, because the state can no longer be trusted."""
        self.is_stopping = self.is_halted = True
        self.stop()
        self._on_halt()

    def refuse_damaged_data(self) -> None:
        """Halt, because the files are damaged and no other member can replace them."""
        loss = self._machine.replication.agreement.state.loss
        if loss is not None and not self.is_halted:
            log.error(
                "%s. %s%s",
                loss.description,
                describe_remedy(self._config),
                fresh_start(self._config),
            )
            self.has_refused = True
            self.halt()

    def _halt_for(self, violation: InvariantViolation) -> None:
        if not self.is_halted:
            log.error("%s", violation, exc_info=violation)
            self.halt()

    async def wait_for_calls(self, timeout_s: float) -> None:
        """Wait until a stopping node has no client call in flight, for at most `timeout_s`."""
        if self.calls:
            await wait_for_event(self._drained, timeout_s)

    def stop(self) -> None:
        """Fail the calls in flight, disconnect the near caches, and stop the timers."""
        self._respond([(token, Unavailable(False, STOPPING)) for token in self.calls])
        for connection in list(self.near_connections.values()):
            connection.close()
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at_ms = float("-inf")  # Keeps `schedule_tick` from starting another timer.
