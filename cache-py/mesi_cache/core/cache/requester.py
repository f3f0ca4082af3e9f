"""The actions of the cache's transition table, and the state that they modify.

`controller.py` decides which event has occurred. This module applies the event to a line.
`table.py` describes the states and actions.
"""

from collections import OrderedDict, deque
from collections.abc import Callable

from mesi_cache.core.cache.line import ClientCall, HomeRequest, Line, PendingWrite, Session
from mesi_cache.core.cache.slots import Slots, create_slots
from mesi_cache.core.cache.table import READABLE, TABLE, Action, Event, State
from mesi_cache.core.counters import Counters
from mesi_cache.core.messages import (
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    Message,
    OwnerWrite,
    Put,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import ABSENT, Outcome, Record
from mesi_cache.core.sequence import first_sequence
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import (
    NEVER,
    Found,
    Missing,
    Step,
    Transition,
    Unavailable,
    WriteResult,
    usable_ms,
)


class Requester:
    """The lines of one node, and the actions that change them.

    `lines` holds at most `capacity` lines. Their values take at most `capacity_bytes`, unless there
    is only one line.
    """

    def __init__(
        self,
        settings: Settings,
        placement: Placement,
        epoch: int,
        counts: Counters,
        epochs: dict[str, int],
    ) -> None:
        """Initialize an empty cache. `epochs` is shared with `Machine`, which updates it."""
        self._epochs = epochs
        self._settings = settings
        self.placement = placement
        self._counts = counts
        # Lines that occupy a slot.
        self.lines: Slots = create_slots(settings.policy, settings.capacity)
        self.bytes = 0  # Total size of the values in `lines`.
        self.owned = {"M": 0, "E": 0}  # Number of lines in each owning state.
        self.table: dict[str, Line] = {}  # All lines that are not in state I.
        self.sessions: dict[str, Session] = {}  # By home, for its latest known epoch.
        # No copy may be served after this time, when this node's member lease ends. The limit is
        # applied whenever a lease is set or extended, so that a hit does not have to check it.
        self.lease_limit_ms = NEVER
        self._unreachable: dict[str, str] = {}  # Unreachable home -> reason.
        # Writes without a response, oldest first. This is an OrderedDict because finding the first
        # key of a plain dict is slow after many deletions.
        self._unresolved: OrderedDict[int, ClientCall] = OrderedDict()
        self._next_token = 1
        # Both counters start from the durable epoch, so they keep increasing across restarts.
        self._next_request_id = first_sequence(epoch) + 1
        self._next_operation_id = first_sequence(epoch) + 1
        # All entries use the same interval, so appending keeps these queues sorted by time.
        self._deadlines: deque[ClientCall] = deque()
        # Each entry is (due time, key, kind of message, message ID).
        self._resends: deque[tuple[float, str, Event, int]] = deque()

    def _schedule_resend(self, step: Step, line: Line, event: Event, message_id: int) -> None:
        self._resends.append((step.now_ms + self._settings.resend_ms, line.key, event, message_id))

    def _lease_end_ms(self, sent_ms: float, lease_ms: float) -> float:
        """Return the end of a lease that was granted for a request sent at `sent_ms`."""
        return min(sent_ms + usable_ms(lease_ms), self.lease_limit_ms)

    def _respond_to_read(self, step: Step, call: ClientCall, response: Found | Missing) -> None:
        call.done = True
        if call.missed or isinstance(response, Missing):
            self._counts.misses += 1
        else:
            self._counts.hits += 1
        step.responses.append((call.token, response))

    def _resolve(self, step: Step, call: ClientCall, outcome: Outcome) -> None:
        """Respond to a write exactly once, whichever message reports its outcome first."""
        self._unresolved.pop(call.operation_id, None)
        if not call.done:
            call.done = True
            call.operation = None  # Free the value, since `_deadlines` still references the call.
            if outcome.status == "full" and outcome.value:  # The home rejected it with a reason.
                step.responses.append((call.token, Unavailable(True, outcome.value.decode())))
            else:
                if outcome.key:
                    outcome = Outcome(outcome.status, outcome.version, outcome.value)
                step.responses.append((call.token, WriteResult(outcome)))

    def _fire(self, step: Step, line: Line, event: Event, message: Message | None) -> None:
        """Apply the transition table's row for `event`: change the state and run the actions."""
        row = TABLE.get((line.state, event))
        if row is None:
            self._counts.ignored += 1
            return
        before = line.state
        line.state, actions = row
        if line.state is not before:
            if before in self.owned:
                self.owned[before] -= 1
            if line.state in self.owned:
                self.owned[line.state] += 1
        for action in actions:
            _ACTION_HANDLERS[action](self, step, line, before, message)
        if line.state is not before:
            caused_by = message.caused_by if isinstance(message, Inv | Fetch) else ""
            step.transitions.append(Transition(line.key, before, line.state, event, caused_by))

    def _do_send_request(self, step: Step, line: Line, before: State, _: Message | None) -> None:
        call = None
        if line.state is not State.IS_D:
            call = line.waiting.pop(0)
            call.sent = True
            if before is State.S:
                self._counts.upgrades += 1
        line.request = HomeRequest(self._next_request_id, call, step.now_ms, self._next_token)
        self._next_request_id += 1
        self._send_request(step, line)
        self._schedule_resend(step, line, Event.LOAD, line.request.id)

    def _send_request(self, step: Step, line: Line) -> None:
        request = line.request
        if request is None:
            return
        message: Message
        if request.call is None:
            message = GetS(line.key, request.id)
        else:
            call = request.call
            assert call.operation is not None  # noqa: S101 - a resolved call has no request
            message = GetM(
                line.key,
                request.id,
                self._epochs.get(line.home, 0),
                call.operation_id,
                self._operation_floor(),
                call.operation,
                call.idempotency_key,
                call.write_id,
            )
        step.send.append((line.home, message))

    def _do_resend(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        self._send_request(step, line)  # The existing resend timer keeps running.

    def _send_owner_write(self, step: Step, line: Line, write: PendingWrite) -> None:
        record = write.record
        step.send.append(
            (
                line.home,
                OwnerWrite(
                    line.key,
                    line.sequence,
                    write.call.operation_id,
                    self._operation_floor(),
                    record.value,
                    record.version,
                    record.expires_ms,
                    write.outcome,
                    write.call.write_id,
                ),
            )
        )

    def _operation_floor(self) -> int:
        """Return the lowest operation ID that this node is still waiting for."""
        return next(iter(self._unresolved), self._next_operation_id)

    def _do_send_put(self, step: Step, line: Line, before: State, _: Message | None) -> None:
        if before is State.M:
            self._counts.writebacks += 1
        self._send_put_again(step, line)

    def _send_put_again(self, step: Step, line: Line) -> None:
        kind = {State.MI_A: "M", State.EI_A: "E"}.get(line.state, "S")
        step.send.append((line.home, Put(line.key, line.sequence, kind)))  # type: ignore[arg-type]  # M, E or S
        self._schedule_resend(step, line, Event.EVICT, line.sequence)

    def _do_record_invalidation(
        self, step: Step, line: Line, before: State, message: Message | None
    ) -> None:
        """Record a revocation that arrived during a request, so that no older grant is cached."""
        if line.request is not None and isinstance(message, Inv | Fetch):
            line.request.invalidated_sequence = max(
                line.request.invalidated_sequence, message.sequence
            )
            line.request.cutoff_token = min(line.request.cutoff_token, self._next_token)

    def _do_drop(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        """Drop the copy and free its slot.

        Pending writes return to the front of the queue. They are resubmitted under the same
        operation IDs, so each is applied once even if its OwnerWrite also reaches the home.
        """
        if isinstance(message, Inv | Fetch):
            self._counts.invalidations_received += 1
        self.lines.remove(line)
        line.session.line_count -= 1
        line.put_until_ms = max(line.until_ms, line.session.until_ms)
        self._set_record(line, ABSENT)
        line.until_ms, line.ttl_deadline_ms = 0.0, NEVER
        if line.pending_writes:
            resubmitted = [
                call
                for write in line.pending_writes
                for call in (write.call, *(dependent for dependent, _ in write.dependents))
            ]
            self._counts.refetches += len(resubmitted)
            line.pending_writes.clear()
            line.waiting[:0] = resubmitted

    def _do_ack_inv(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if isinstance(message, Inv):
            step.send.append((line.home, InvAck(line.key, message.sequence)))

    def _do_ack_gone(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if isinstance(message, Fetch):
            step.send.append((line.home, FetchAck(line.key, message.sequence, False)))

    def _do_ack_kept(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if isinstance(message, Fetch):
            if before is State.M:
                self._counts.writebacks += 1
            line.sequence = message.sequence
            step.send.append((line.home, FetchAck(line.key, message.sequence, True)))

    def _do_install(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        """Store a granted copy in the line, after evicting other lines to free a slot for it."""
        # `_classify_grant` checked the grant against earlier invalidations in this same step, so no
        # invalidation can have arrived since.
        request = line.request
        if request is None or not isinstance(message, Grant):
            return
        if before not in READABLE:
            max_bytes = self._settings.capacity_bytes - len(message.value or b"")
            while len(self.lines) >= self._settings.capacity or (
                self.lines and self.bytes > max_bytes
            ):
                self._evict_one(step)
            self.lines.add(line)
            if not line.session.line_count:
                # The first line comes with a fresh lease, so no renewal is due yet.
                line.session.renew_sent_ms = max(line.session.renew_sent_ms, request.first_sent_ms)
            line.session.line_count += 1
        self._set_record(line, Record(message.value, message.version, message.expires_ms))
        line.sequence = message.sequence
        line.until_ms = self._lease_end_ms(request.first_sent_ms, message.lease_ms)
        line.ttl_deadline_ms = NEVER
        if message.ttl_left_ms:
            line.ttl_deadline_ms = request.first_sent_ms + usable_ms(message.ttl_left_ms)

    def _do_serve_once(
        self, step: Step, line: Line, before: State, message: Message | None
    ) -> None:
        """Serve a dead grant's value to the readers for which it is still correct.

        A grant is *dead* if it was revoked or had expired before it arrived. Its value was current
        while these readers were waiting, but it must not be cached. A reader that arrived after the
        grant was known to be dead could see a stale value, so that reader waits for a new request.
        """
        request = line.request
        if request is None or not isinstance(message, Grant) or message.value is None:
            return
        self._counts.use_once += 1
        until_ms = self._lease_end_ms(request.first_sent_ms, message.lease_ms)
        if message.ttl_left_ms:
            until_ms = min(until_ms, request.first_sent_ms + usable_ms(message.ttl_left_ms))
        for call in line.waiting:
            may_serve = call.token < request.first_token or (
                call.token < request.cutoff_token and call.submitted_ms < until_ms
            )
            if call.operation is None and not call.done and may_serve:
                self._respond_to_read(
                    step,
                    call,
                    Found(message.value, message.version, "I", False, message.expires_ms),
                )

    def _do_serve_none(
        self, step: Step, line: Line, before: State, message: Message | None
    ) -> None:
        """Report a missing key to the readers that were waiting before the request was sent.

        No copy was granted, so the home sends no invalidation when the key is created. The result
        may therefore be stale for later readers.
        """
        request = line.request
        if request is None:
            return
        for call in line.waiting:
            if call.operation is None and not call.done and call.token < request.first_token:
                self._respond_to_read(step, call, Missing())

    def _do_finish_request(
        self, step: Step, line: Line, before: State, message: Message | None
    ) -> None:
        line.request = None

    def _do_write(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        write = line.pending_writes.pop(0)
        self._set_record(line, write.record)
        line.ttl_deadline_ms = write.ttl_deadline_ms

    def _set_record(self, line: Line, record: Record) -> None:
        self.bytes += len(record.value or b"") - len(line.record.value or b"")
        line.record = record

    def _trim(self, step: Step) -> None:
        """Evict lines until the values fit in `capacity_bytes` again, after a value has grown."""
        while self.bytes > self._settings.capacity_bytes and len(self.lines) > 1:
            self._evict_one(step)

    def _evict_one(self, step: Step) -> None:
        victim = self.lines.victim()
        self._counts.evictions += 1
        self._fire(step, victim, Event.EVICT, None)

    def _session(self, home: str) -> Session:
        """Return the lease state that all lines from `home` share, and create it if necessary."""
        session = self.sessions.get(home)
        if session is None:
            session = self.sessions[home] = Session(self._epochs.get(home, 0))
        return session


type _ActionHandler = Callable[[Requester, Step, Line, State, Message | None], None]
_ACTION_HANDLERS: dict[Action, _ActionHandler] = {
    Action.SEND_GETS: Requester._do_send_request,
    Action.SEND_GETM: Requester._do_send_request,
    Action.SEND_PUT: Requester._do_send_put,
    Action.RESEND: Requester._do_resend,
    Action.MARK_DEAD: Requester._do_record_invalidation,
    Action.DROP: Requester._do_drop,
    Action.ACK_INV: Requester._do_ack_inv,
    Action.ACK_GONE: Requester._do_ack_gone,
    Action.ACK_KEPT: Requester._do_ack_kept,
    Action.INSTALL: Requester._do_install,
    Action.SERVE_ONCE: Requester._do_serve_once,
    Action.SERVE_NONE: Requester._do_serve_none,
    Action.FINISH: Requester._do_finish_request,
    Action.WRITE: Requester._do_write,
}
