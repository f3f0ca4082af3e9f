"""The actions of the cache's transition table, and the state that they modify.

`controller.py` decides which event has occurred. This module applies the event.
"""

from collections import OrderedDict, deque
from collections.abc import Callable

from mesi_cache.core.cache.line import NEVER, Call, Change, Line, Request, Session
from mesi_cache.core.cache.slots import Slots, slots
from mesi_cache.core.cache.table import READABLE, TABLE, Do, Event, State
from mesi_cache.core.counters import Counts
from mesi_cache.core.messages import (
    Backup,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    Message,
    Put,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import ABSENT, Outcome, Record
from mesi_cache.core.sequence import first_number
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Changed, Found, Missing, Step, Transition, Unavailable


def usable_ms(duration_ms: float) -> float:
    """Return the part of a duration granted by another node that is safe to rely on.

    The factor allows for 1% of clock drift. The fixed margin covers the time between reading the
    clock and sending the response.
    """
    return 0.99 * duration_ms - 20.0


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
        counts: Counts,
        incarnations: dict[str, int],
    ) -> None:
        """Initialize an empty cache. `incarnations` is shared with `Machine`, which updates it."""
        self._incarnations = incarnations
        self._settings = settings
        self._placement = placement
        self._counts = counts
        self.lines: Slots = slots(settings.policy, settings.capacity)  # Lines that occupy a slot.
        self.bytes = 0  # Total size of the values in `lines`.
        self.owned = {"M": 0, "E": 0}  # Number of lines in each owning state.
        self.table: dict[str, Line] = {}  # All lines that are not in state I.
        self.sessions: dict[str, Session] = {}
        self._out_of_reach: dict[str, str] = {}  # Unreachable home -> reason.
        # Writes without a response, oldest first. This is an OrderedDict because finding the first
        # key of a plain dict is slow after many deletions.
        self._unresolved: OrderedDict[int, Call] = OrderedDict()
        self._next_token = 1
        # Both counters start from the durable epoch, so they keep increasing across restarts.
        self._next_request = first_number(epoch) + 1
        self._next_operation = first_number(epoch) + 1
        # All entries use the same interval, so appending keeps these queues sorted by time.
        self._deadlines: deque[Call] = deque()
        self._resends: deque[tuple[float, str, Event, int]] = deque()

    def _arm(self, step: Step, line: Line, event: Event, ref: int) -> None:
        self._resends.append((step.now_ms + self._settings.resend_ms, line.key, event, ref))

    def _answer_read(self, step: Step, call: Call, answer: Found | Missing) -> None:
        call.done = True
        if call.missed or isinstance(answer, Missing):
            self._counts.misses += 1
        else:
            self._counts.hits += 1
        step.answers.append((call.token, answer))

    def _resolve(self, step: Step, call: Call, outcome: Outcome) -> None:
        """Respond to a write exactly once, whichever message reports its outcome first."""
        self._unresolved.pop(call.operation_id, None)
        if not call.done:
            call.done = True
            call.operation = None  # Free the value, since `_deadlines` still references the call.
            if outcome.status == "full" and outcome.value:
                step.answers.append((call.token, Unavailable(True, outcome.value.decode())))
            else:
                step.answers.append((call.token, Changed(outcome)))

    def _fire(self, step: Step, line: Line, event: Event, message: Message | None) -> None:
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
        for do in actions:
            _DOES[do](self, step, line, before, message)
        if line.state is not before:
            origin = message.origin if isinstance(message, Inv | Fetch) else ""
            step.notes.append(Transition(line.key, before, line.state, event, origin))

    def _do_send_request(self, step: Step, line: Line, before: State, _: Message | None) -> None:
        call = None
        if line.state is not State.IS_D:
            call = line.waiting.pop(0)
            call.sent = True
            if before is State.S:
                self._counts.upgrades += 1
        line.request = Request(self._next_request, call, step.now_ms, self._next_token)
        self._next_request += 1
        self._send_request(step, line)
        self._arm(step, line, Event.LOAD, line.request.id)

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
                self._incarnations.get(line.home, 0),
                call.operation_id,
                self._floor(),
                call.operation,
                call.once,
            )
        step.send.append((line.home, message))

    def _do_resend(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        self._send_request(step, line)  # The existing resend timer keeps running.

    def _send_backup(self, step: Step, line: Line, change: Change) -> None:
        record = change.record
        step.send.append(
            (
                line.home,
                Backup(
                    line.key,
                    line.number,
                    change.call.operation_id,
                    self._floor(),
                    record.value,
                    record.version,
                    record.expires_ms,
                    change.outcome,
                ),
            )
        )

    def _floor(self) -> int:
        return next(iter(self._unresolved), self._next_operation)

    def _do_send_put(self, step: Step, line: Line, before: State, _: Message | None) -> None:
        if before is State.M:
            self._counts.writebacks += 1
        self._send_put_again(step, line)

    def _send_put_again(self, step: Step, line: Line) -> None:
        kind = {State.MI_A: "M", State.EI_A: "E"}.get(line.state, "S")
        step.send.append((line.home, Put(line.key, line.number, kind)))  # type: ignore[arg-type]  # M, E or S
        self._arm(step, line, Event.EVICT, line.number)

    def _do_kill(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if line.request is not None and isinstance(message, Inv | Fetch):
            line.request.killed = max(line.request.killed, message.number)
            line.request.cutoff_token = min(line.request.cutoff_token, self._next_token)

    def _do_drop(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        """Drop the copy and free its slot.

        Pending writes return to the front of the queue. They are resubmitted under the same
        operation IDs, so each is applied once even if its Backup also reaches the home.
        """
        if isinstance(message, Inv | Fetch):
            self._counts.invalidations_received += 1
        self.lines.remove(line)
        line.session.lines -= 1
        line.put_until_ms = max(line.until_ms, line.session.until_ms)
        self._keep(line, ABSENT)
        line.until_ms, line.stop_ms = 0.0, NEVER
        if line.changes:
            again = [
                c
                for change in line.changes
                for c in (change.call, *(f for f, _ in change.followers))
            ]
            self._counts.refetches += len(again)
            line.changes.clear()
            line.waiting[:0] = again

    def _do_ack_inv(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if isinstance(message, Inv):
            step.send.append((line.home, InvAck(line.key, message.number)))

    def _do_ack_gone(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if isinstance(message, Fetch):
            step.send.append((line.home, FetchAck(line.key, message.number, False)))

    def _do_ack_kept(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        if isinstance(message, Fetch):
            if before is State.M:
                self._counts.writebacks += 1
            line.number = message.number
            step.send.append((line.home, FetchAck(line.key, message.number, True)))

    def _do_install(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        # `_classify_grant` checked the grant against earlier invalidations in this same step, so no
        # invalidation can have arrived since.
        request = line.request
        if request is None or not isinstance(message, Grant):
            return
        if before not in READABLE:
            room = self._settings.capacity_bytes - len(message.value or b"")
            while len(self.lines) >= self._settings.capacity or (self.lines and self.bytes > room):
                self._evict_one(step)
            self.lines.add(line)
            if not line.session.lines:
                # The first line comes with a fresh lease, so no renewal is due yet.
                line.session.renew_sent = max(line.session.renew_sent, request.first_ms)
            line.session.lines += 1
        self._keep(line, Record(message.value, message.version, message.expires_ms))
        line.number = message.number
        line.until_ms = request.first_ms + usable_ms(message.lease_ms)
        line.stop_ms = NEVER
        if message.ttl_left_ms:
            line.stop_ms = request.first_ms + usable_ms(message.ttl_left_ms)

    def _do_serve_once(
        self, step: Step, line: Line, before: State, message: Message | None
    ) -> None:
        """Serve a dead grant's value to the readers for which it is still correct.

        The value was current while these readers were waiting, but it must not be cached. A reader
        that arrived after the grant was known to be dead could see a stale value, so it waits for a
        new request.
        """
        request = line.request
        if request is None or not isinstance(message, Grant) or message.value is None:
            return
        self._counts.use_once += 1
        until_ms = request.first_ms + usable_ms(message.lease_ms)
        if message.ttl_left_ms:
            until_ms = min(until_ms, request.first_ms + usable_ms(message.ttl_left_ms))
        for call in line.waiting:
            entitled = call.token < request.first_token or (
                call.token < request.cutoff_token and call.joined_ms < until_ms
            )
            if call.operation is None and not call.done and entitled:
                self._answer_read(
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
                self._answer_read(step, call, Missing())

    def _do_settle(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        line.request = None

    def _do_write(self, step: Step, line: Line, before: State, message: Message | None) -> None:
        change = line.changes.pop(0)
        self._keep(line, change.record)
        line.stop_ms = change.stop_ms

    def _keep(self, line: Line, record: Record) -> None:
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
        session = self.sessions.get(home)
        if session is None:
            session = self.sessions[home] = Session(self._incarnations.get(home, 0))
        return session


_Action = Callable[[Requester, Step, Line, State, Message | None], None]
_DOES: dict[Do, _Action] = {
    Do.SEND_GETS: Requester._do_send_request,
    Do.SEND_GETM: Requester._do_send_request,
    Do.SEND_PUT: Requester._do_send_put,
    Do.RESEND: Requester._do_resend,
    Do.KILL: Requester._do_kill,
    Do.DROP: Requester._do_drop,
    Do.ACK_INV: Requester._do_ack_inv,
    Do.ACK_GONE: Requester._do_ack_gone,
    Do.ACK_KEPT: Requester._do_ack_kept,
    Do.INSTALL: Requester._do_install,
    Do.SERVE_ONCE: Requester._do_serve_once,
    Do.SERVE_NONE: Requester._do_serve_none,
    Do.SETTLE: Requester._do_settle,
    Do.WRITE: Requester._do_write,
}
