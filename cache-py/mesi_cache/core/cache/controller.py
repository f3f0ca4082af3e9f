"""The cache controller, which serves clients from local lines and sends misses to the home.

Every client call joins the queue of its line. `_process_waiting` responds to the calls that the
line's state allows, and starts at most one request to the home for the rest. Each incoming message
is classified into an event, mainly by comparing its sequence number with the line's. The transition
table in `table.py` then determines the new state and the actions.

Nothing in this module blocks. Anything that happens later arrives as a message or a tick.

Every hit reads the clock, because a timer would not fire while the process is stopped. The clock
also advances while the machine is suspended.
"""

from itertools import islice

from mesi_cache.core import records
from mesi_cache.core.cache.line import ClientCall, HomeRequest, Line, PendingWrite, Session
from mesi_cache.core.cache.requester import Requester
from mesi_cache.core.cache.slots import next_use
from mesi_cache.core.cache.table import MESI_LETTER, OWNING, PUTTING, READABLE, TABLE, Event, State
from mesi_cache.core.messages import (
    Fetch,
    FetchAck,
    Grant,
    Inv,
    InvAck,
    Message,
    NoData,
    OwnerWriteAck,
    OwnerWriteRefused,
    PutAck,
    Renew,
    RenewAck,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import (
    Cancel,
    Cas,
    Claim,
    IdempotencyKey,
    Incr,
    IncrExisting,
    Operation,
    Write,
    WriteId,
    evaluate,
)
from mesi_cache.core.step import NEVER, Found, Step, Unavailable, usable_ms

HOME_UNRESPONSIVE = "The key's home is not responding"
MAX_RENEWALS_IN_FLIGHT = 8  # Per home. Responses to older renewals are ignored.
_INTERNAL_OPERATIONS = (Claim, Cancel)  # These do not count as writes.


class CacheController(Requester):
    """One node's cache. It takes client calls and messages, and records its effects in a `Step`."""

    def lookup(self, key: str, now_ms: float) -> Line | None:
        """Return the line for `key` if it can be served now, or None.

        This is the complete path of a cache hit: it also updates the eviction order and the
        counters.
        """
        line = self.lines.get(key)
        if line is None or not line.is_valid(now_ms):
            return None
        self.lines.touch(key)
        line.last_used = next_use()
        self._counts.reads += 1
        self._counts.hits += 1
        return line

    def submit(
        self,
        step: Step,
        key: str,
        operation: Operation | None,
        idempotency_key: IdempotencyKey | None = None,
        write_id: WriteId | None = None,
    ) -> int:
        """Start a read (if `operation` is None) or a write.

        A write with an idempotency key is always sent to the home, even by the line's owner.

        Returns:
            The token that identifies the call's response in `Step.responses`.
        """
        token = self._next_token
        self._next_token += 1
        operation_id = 0  # Reads have no operation ID.
        if operation is not None:
            operation_id = self._next_operation_id
            self._next_operation_id += 1
            self._counts.writes += type(operation) not in _INTERNAL_OPERATIONS
        else:
            self._counts.reads += 1
        now_ms = step.now_ms
        deadline_ms = now_ms + self._settings.call_timeout_ms
        call = ClientCall(
            token, key, operation, operation_id, now_ms, deadline_ms, idempotency_key, write_id
        )
        line = self.table.get(key)
        if self._unreachable:
            reason = self._unreachable.get(line.home if line else self.placement.home(key))
            if reason is not None and not self._can_serve_locally(step, line, call):
                self._counts.misses += operation is None
                step.responses.append((token, Unavailable(True, reason)))
                return token
        if operation_id:
            self._unresolved[operation_id] = call
        if line is None:
            home = self.placement.home(key)
            line = self.table[key] = Line(key, home, self._session(home))
        call.missed = line.state not in READABLE
        line.waiting.append(call)
        if line.state in READABLE:
            self.lines.touch(key)
            line.last_used = next_use()
        self._process_waiting(step, line)
        if not call.done:
            self._deadlines.append(call)
        return token

    def _can_serve_locally(self, step: Step, line: Line | None, call: ClientCall) -> bool:
        """Return whether `call` is a read that `line` can serve without contacting its home."""
        readable = line is not None and line.state in READABLE and line.is_valid(step.now_ms)
        return readable and call.operation is None

    def set_unreachable(self, step: Step, reasons: dict[str, str]) -> None:
        """Replace the unreachable homes. Pending and new calls that need one fail immediately."""
        previous, self._unreachable = self._unreachable, reasons
        for home, reason in reasons.items():
            if previous.get(home) != reason:
                for line in [line for line in self.table.values() if line.home == home]:
                    for call in line.pending_calls():
                        self._expire(step, call, reason)

    def unreachable_reason(self, home: str) -> str | None:
        """Return the reason why `home` is unreachable, or None if it may respond."""
        return self._unreachable.get(home)

    def on_grant(self, step: Step, home: str, grant: Grant) -> None:
        """Handle the home's response to a GetS or GetM."""
        line = self.table.get(grant.key)
        if line is None or line.home != home or line.request is None:
            return  # No request is pending for this key.
        request = line.request
        if request.id != grant.request_id:
            return  # This grant belongs to an earlier request.
        if request.call is not None and grant.outcome is not None:
            self._resolve(step, request.call, grant.outcome)
        self._handle_event(step, line, self._classify_grant(step, line, request, grant), grant)
        self._trim(step)

    def _classify_grant(self, step: Step, line: Line, request: HomeRequest, grant: Grant) -> Event:
        """Return the event for `grant`. A grant is *dead* if it is already revoked or expired."""
        if grant.state == "I":
            # If a write took effect without granting a copy, any local copy is now stale.
            took_effect = grant.outcome is not None and grant.outcome.status == "done"
            return Event.DATA_DEAD if took_effect else Event.DATA_NONE
        if grant.value is None or grant.sequence <= request.invalidated_sequence:
            return Event.DATA_DEAD
        until_ms = self._lease_end_ms(request.first_sent_ms, grant.lease_ms)
        if grant.ttl_left_ms:
            until_ms = min(until_ms, request.first_sent_ms + usable_ms(grant.ttl_left_ms))
        if step.now_ms >= until_ms:
            return Event.DATA_DEAD
        match grant.state:
            case "S":
                return Event.DATA_S
            case "E":
                return Event.DATA_E
            case "M":
                return Event.DATA_M

    def on_no_data(self, step: Step, home: str, no_data: NoData) -> None:
        """Handle a failure of the home's main memory.

        Calls that have waited longer than `store_timeout_ms` fail with the home's reason. The
        resend timer retries the request for the others.
        """
        line = self.table.get(no_data.key)
        if line is None or line.home != home or line.request is None:
            return
        request = line.request
        if request.id != no_data.request_id:
            return
        cutoff_ms = step.now_ms - self._settings.store_timeout_ms
        for call in [*line.waiting, *([request.call] if request.call else [])]:
            if call.submitted_ms <= cutoff_ms:
                self._expire(step, call, no_data.reason)

    def on_inv(self, step: Step, home: str, inv: Inv) -> None:
        """Handle an invalidation."""
        line = self._line_or_placeholder(inv.key, home)
        if line.state in READABLE and line.sequence > inv.sequence:
            step.send.append((home, InvAck(inv.key, inv.sequence)))  # The local copy is newer.
            return
        self._handle_event(step, line, Event.INV, inv)

    def on_fetch(self, step: Step, home: str, fetch: Fetch) -> None:
        """Handle the home's request to give up ownership."""
        line = self._line_or_placeholder(fetch.key, home)
        kept = line.sequence == fetch.sequence and fetch.keep
        if line.state in READABLE and (line.sequence > fetch.sequence or kept):
            # The fetch is late or a duplicate. Report a kept copy only if it is the one that this
            # fetch left behind.
            step.send.append((home, FetchAck(fetch.key, fetch.sequence, kept)))
            return
        # A pending write may still be logged, which would make a shared copy stale.
        keep = fetch.keep and not line.pending_writes
        self._handle_event(step, line, Event.FETCH_KEEP if keep else Event.FETCH_DROP, fetch)

    def on_put_ack(self, step: Step, home: str, ack: PutAck) -> None:
        """Handle the acknowledgment of an eviction."""
        line = self.table.get(ack.key)
        if line is not None and line.state in PUTTING and line.sequence == ack.sequence:
            self._handle_event(step, line, Event.PUT_ACK, ack)

    def on_owner_write_ack(self, step: Step, home: str, ack: OwnerWriteAck) -> None:
        """Commit the pending writes that the home has logged."""
        line = self.table.get(ack.key)
        if line is not None and line.state in OWNING and line.sequence == ack.sequence:
            # The home logs writes in order, so an acknowledgment also covers all earlier ones.
            while any(write.call.operation_id == ack.operation_id for write in line.pending_writes):
                self._commit(step, line)
        call = self._unresolved.get(ack.operation_id)
        if call is not None and call.key == ack.key:
            self._resolve(step, call, ack.outcome)
        if line is not None:
            if call is not None and line.request is not None and line.request.call is call:
                # The write was resubmitted as a GetM, but its OwnerWrite succeeded after all.
                # The home may still send a grant, which is no longer needed.
                self._fire(step, line, Event.GIVE_UP, None)
            self._process_waiting(step, line)

    def _commit(self, step: Step, line: Line) -> None:
        """Apply the oldest pending write to the line, and respond to the calls that wait for it."""
        write = line.pending_writes[0]
        erased = write.record.value is None
        self._fire(step, line, Event.COMMIT, None)
        self._resolve(step, write.call, write.outcome)
        for call, outcome in write.dependents:
            self._resolve(step, call, outcome)
        if erased:
            self._fire(step, line, Event.ERASED, None)
        self._trim(step)

    def on_owner_write_refused(self, step: Step, home: str, refused: OwnerWriteRefused) -> None:
        """Drop the line and resubmit its pending writes, which the home did not log."""
        line = self.table.get(refused.key)
        if line is None or line.state not in OWNING or line.sequence != refused.sequence:
            return
        if any(write.call.operation_id == refused.operation_id for write in line.pending_writes):
            self._handle_event(step, line, Event.REFUSED, refused)

    def on_renew_ack(self, step: Step, home: str, epoch: int, ack: RenewAck) -> None:
        """Apply the invalidations that the response lists, and then extend the lease."""
        session = self._session(home)
        sent_ms = session.renewals_in_flight.pop(ack.request_id, None)
        if sent_ms is None or session.epoch != epoch:
            return
        # Apply lost invalidations before extending the lease. Otherwise a partition that drops only
        # messages from the home could keep a stale copy alive indefinitely.
        for message in ack.pending:
            match message:
                case Inv():
                    self.on_inv(step, home, message)
                case Fetch(key, sequence):
                    # The home may have stopped waiting for this fetch, in which case it does not
                    # track a remaining shared copy. Drop the line, so that this renewal cannot
                    # extend it.
                    self.on_fetch(step, home, Fetch(key, sequence, False, ""))
        if not ack.complete:
            self._renew(step, home, session)
            return
        session.until_ms = max(session.until_ms, self._lease_end_ms(sent_ms, ack.lease_ms))
        waiting, session.waiting = session.waiting, {}
        for key in waiting:
            line = self.table.get(key)
            if line is not None:
                self._process_waiting(step, line)

    def home_restarted(self, step: Step, home: str, epoch: int) -> None:
        """Drop all copies that `home` granted before it started `epoch`."""
        old_session = self._session(home)
        if old_session.epoch == epoch:
            return
        self.sessions[home] = Session(epoch)
        for line in [line for line in self.table.values() if line.home == home]:
            if (line.state, Event.LOST) in TABLE:
                self._fire(step, line, Event.LOST, None)
            line.session = self.sessions[home]
            self._process_waiting(step, line)

    def reset(self, step: Step, placement: Placement) -> None:
        """Drop every copy, as a restart would, and resubmit the waiting calls to their new homes.

        Writes keep their operation IDs, so they are still applied only once.
        """
        self.placement = placement
        lines = list(self.table.values())
        for line in list(self.lines.in_order()):
            self.lines.remove(line)
        self.bytes = 0
        self.owned = dict.fromkeys(self.owned, 0)
        self.table.clear()
        self.sessions.clear()
        self._resends.clear()
        for line in lines:
            calls = [call for call in line.pending_calls() if not call.done]
            if self._settings.me not in placement.members:
                for call in calls:
                    self._expire(step, call, "This node has left the cluster")
            elif calls:
                home = placement.home(line.key)
                new_line = self.table[line.key] = Line(line.key, home, self._session(home))
                new_line.waiting = calls
                self._process_waiting(step, new_line)

    def limit_existing_leases(self) -> None:
        """Apply `lease_limit_ms` to the copies that were granted while there was no limit."""
        for line in self.lines.values():
            line.until_ms = min(line.until_ms, self.lease_limit_ms)
        for session in self.sessions.values():
            session.until_ms = min(session.until_ms, self.lease_limit_ms)

    def shorten_ttls(self, step: Step) -> None:
        """Stop serving each copy no later than its expiry in the current cluster time."""
        for line in self.lines.values():
            copies: list[Line | PendingWrite] = [line, *line.pending_writes]
            for copy in copies:
                if expires_ms := copy.record.expires_ms:
                    deadline_ms = step.now_ms + usable_ms(expires_ms - step.cluster_ms)
                    copy.ttl_deadline_ms = min(copy.ttl_deadline_ms, deadline_ms)

    def resend_requests(self, step: Step, home: str) -> None:
        """Repeat the pending requests to `home` now, because it may have ignored them."""
        for line in self.table.values():
            if line.home == home:
                self._send_request(step, line)

    def evict_lines(self, step: Step, limit: int) -> None:
        """Evict up to `limit` lines, in eviction order."""
        for line in list(islice(self.lines.in_order(), limit)):
            self._fire(step, line, Event.EVICT, None)

    def tick(self, step: Step) -> None:
        """Expire overdue calls, resend unacknowledged messages and renew leases."""
        now_ms = step.now_ms
        while self._deadlines and (
            self._deadlines[0].done or self._deadlines[0].deadline_ms <= now_ms
        ):
            self._expire(step, self._deadlines.popleft())
        while self._resends and self._resends[0][0] <= now_ms:
            _, key, event, message_id = self._resends.popleft()
            line = self.table.get(key)
            if line is not None:
                self._resend(step, line, event, message_id)
        for home, session in self.sessions.items():
            if self._renew_at_ms(session) <= now_ms:
                self._renew(step, home, session)

    def next_tick_ms(self) -> float:
        """Return the latest time at which `tick` must be called next."""
        deadlines, earliest_ms = self._deadlines, NEVER
        while deadlines and deadlines[0].done:
            deadlines.popleft()
        if deadlines:
            earliest_ms = deadlines[0].deadline_ms
        if self._resends and self._resends[0][0] < earliest_ms:
            earliest_ms = self._resends[0][0]
        for session in self.sessions.values():
            if session.line_count or session.waiting:
                renew_ms = self._renew_at_ms(session)
                earliest_ms = renew_ms if renew_ms < earliest_ms else earliest_ms
        return earliest_ms

    def _expire(self, step: Step, call: ClientCall, reason: str = HOME_UNRESPONSIVE) -> None:
        """Fail `call` as unavailable, and abandon the line's request if no other call needs it."""
        if call.done:
            return
        call.done = True
        self._unresolved.pop(call.operation_id, None)
        if call.operation is None:
            self._counts.misses += 1
        definite = call.operation is None or not call.sent
        step.responses.append((call.token, Unavailable(definite, reason)))
        line = self.table.get(call.key)
        if line is None:
            return
        while line.waiting and line.waiting[0].done:
            line.waiting.pop(0)
        request = line.request
        if request is not None:
            unwanted = not line.waiting if request.call is None else request.call is call
            if unwanted:
                self._fire(step, line, Event.GIVE_UP, None)
        self._process_waiting(step, line)

    def _resend(self, step: Step, line: Line, event: Event, message_id: int) -> None:
        """Resend the message identified by `message_id` if it is still unacknowledged.

        `event` identifies the kind of message. With LOAD, `message_id` is the request ID of a GetS
        or GetM. With EVICT, it is the sequence number of a Put. With COMMIT, it is the operation ID
        of an OwnerWrite.
        """
        match event:
            case Event.LOAD if line.request is not None and line.request.id == message_id:
                self._send_request(step, line)
                self._schedule_resend(step, line, Event.LOAD, message_id)
            case Event.EVICT if line.state in PUTTING and line.sequence == message_id:
                if step.now_ms >= line.put_until_ms:
                    self._handle_event(step, line, Event.GIVE_UP, None)  # The lease has expired.
                else:
                    self._send_put_again(step, line)
            case Event.COMMIT if (
                line.pending_writes and line.pending_writes[0].call.operation_id == message_id
            ):
                for write in line.pending_writes:
                    self._send_owner_write(step, line, write)
                self._schedule_resend(step, line, Event.COMMIT, message_id)
            case Event.COMMIT if line.pending_writes:
                # The timer's write has been logged. Restart the timer for the oldest pending write.
                self._schedule_resend(
                    step, line, Event.COMMIT, line.pending_writes[0].call.operation_id
                )
            case _:
                pass

    def _renew_at_ms(self, session: Session) -> float:
        """Return when the next renewal is due, or `NEVER` if no line depends on the lease."""
        if session.waiting:
            return session.renew_sent_ms + self._settings.resend_ms
        return session.renew_sent_ms + self._settings.lease_ms / 3 if session.line_count else NEVER

    def _renew(self, step: Step, home: str, session: Session) -> None:
        session.renew_sent_ms = step.now_ms
        session.renewals_in_flight[self._next_request_id] = step.now_ms
        while len(session.renewals_in_flight) > MAX_RENEWALS_IN_FLIGHT:
            del session.renewals_in_flight[next(iter(session.renewals_in_flight))]
        step.send.append((home, Renew(self._next_request_id)))
        self._next_request_id += 1

    def _process_waiting(self, step: Step, line: Line) -> None:
        """Serve the calls that the line's state allows, and start a request for the rest."""
        waiting = line.waiting
        while waiting:
            call = waiting[0]
            if call.done:
                waiting.pop(0)
            elif line.state is State.I:
                for waiting_call in waiting:
                    waiting_call.missed = True
                self._fire(step, line, Event.STORE if call.operation else Event.LOAD, None)
            elif line.state not in READABLE:
                break
            elif step.now_ms >= line.ttl_deadline_ms and (
                line.state in OWNING or line.state is State.S
            ):
                if line.pending_writes:
                    break  # Wait for the pending writes first.
                self._fire(step, line, Event.TTL_REACHED, None)
            elif call.idempotency_key is not None and line.state in OWNING:
                if line.pending_writes:
                    break  # Wait for the pending writes first.
                self._fire(step, line, Event.ASK_HOME, None)
            elif line.state is State.SM_D:
                if not line.is_valid(step.now_ms):
                    break
                line.waiting = waiting = self._serve_reads(step, line, waiting)
                break
            elif call.operation is not None and line.state is State.S:
                self._fire(step, line, Event.STORE, None)
            elif not line.is_valid(step.now_ms):
                self._wait_for_renewal(step, line)
                break
            elif call.operation is None:
                waiting.pop(0)
                self._serve_read(step, call, line)
            elif line.pending_writes and self._drops_line(step, line.pending_writes[-1]):
                break  # A pending write will drop the line. Resume after it commits.
            else:
                self._write_as_owner(step, line, waiting.pop(0))
        if line.state is State.I and not waiting:
            self.table.pop(line.key, None)

    def _serve_reads(self, step: Step, line: Line, waiting: list[ClientCall]) -> list[ClientCall]:
        """Serve the reads among `waiting`, and return the writes."""
        remaining: list[ClientCall] = []
        for call in waiting:
            if call.operation is not None:
                remaining.append(call)
            elif not call.done:
                self._serve_read(step, call, line)
        return remaining

    def _drops_line(self, step: Step, write: PendingWrite) -> bool:
        """Return whether committing `write` drops the line, because it deletes or has expired."""
        return write.record.value is None or step.now_ms >= write.ttl_deadline_ms

    def _write_as_owner(self, step: Step, line: Line, call: ClientCall) -> None:
        """Evaluate a write locally and send it to the home's log.

        The write is acknowledged, and becomes visible to readers, only after the home has logged
        it.
        """
        assert call.operation is not None  # noqa: S101 - checked by the caller
        previous_write = line.pending_writes[-1] if line.pending_writes else None
        base_record = previous_write.record if previous_write else line.record
        outcome, record = evaluate(call.operation, base_record, step.cluster_ms)
        if record is None:
            if previous_write:
                previous_write.dependents.append((call, outcome))
            else:
                self._resolve(step, call, outcome)
            return
        ttl_deadline_ms = NEVER
        match call.operation:
            case Write(ttl_ms=ttl_ms) | Cas(ttl_ms=ttl_ms) if ttl_ms > 0:
                ttl_deadline_ms = step.now_ms + usable_ms(ttl_ms)
            case Incr() | IncrExisting() | Cas(ttl_ms=records.KEEP_TTL):
                ttl_deadline_ms = (
                    previous_write.ttl_deadline_ms if previous_write else line.ttl_deadline_ms
                )
            case _:
                pass
        write = PendingWrite(call, outcome, record, ttl_deadline_ms)
        call.sent = True
        line.pending_writes.append(write)
        self._send_owner_write(step, line, write)
        if previous_write is None:
            self._schedule_resend(step, line, Event.COMMIT, call.operation_id)

    def _serve_read(self, step: Step, call: ClientCall, line: Line) -> None:
        record, letter = line.record, MESI_LETTER[line.state]
        assert record.value is not None  # noqa: S101 - a cached line always has a value
        self._respond_to_read(
            step,
            call,
            Found(record.value, record.version, letter, not call.missed, record.expires_ms),
        )

    def _wait_for_renewal(self, step: Step, line: Line) -> None:
        session = line.session
        session.waiting[line.key] = None
        if step.now_ms >= session.renew_sent_ms + self._settings.resend_ms:
            self._renew(step, line.home, session)

    def _handle_event(self, step: Step, line: Line, event: Event, message: Message | None) -> None:
        self._fire(step, line, event, message)
        self._process_waiting(step, line)

    def _line_or_placeholder(self, key: str, home: str) -> Line:
        """Return the line for `key`, or a temporary line in state I.

        The placeholder lets the cache acknowledge an Inv or Fetch for a key that it does not hold,
        or one sent by a member that was the key's home under an earlier member list.
        """
        line = self.table.get(key)
        if line is None or line.home != home:
            return Line(key, home, self._session(home))
        return line
