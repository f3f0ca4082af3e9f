"""The directory controller, which serializes all transactions on the keys of one home.

This is a blocking directory: while a key's transaction is in progress, further requests for that
key are queued. Acknowledgments, puts, an owner's writes and renewals are never queued. Otherwise
the home could deadlock by waiting for an owner whose messages are stuck in the queue.

`_start` classifies an entry's next request into an event, and the transition table determines the
new state and the actions. If other nodes hold conflicting copies, the home revokes them and waits
until each holder has acknowledged or its lease has expired. It then classifies the request again.

The home keeps cached values in memory, so its memory use grows with what the cluster caches.

A restarted home grants nothing until the longest lease of its previous epochs has expired, or every
member has acknowledged its `Recall`. The acknowledgments usually take milliseconds.

Only the home expires a value, in an ordinary transaction, so coherence does not depend on any
agreement between clocks. A cache stops serving its copy slightly earlier, by its own monotonic
clock, and sends the read to the home.

Sharers acknowledge to the home. An invalidating write takes five event loop iterations, four frames
and six wake-ups, and involves no task, thread or timer. In DASH (Lenoski et al., ISCA 1990),
sharers acknowledge directly to the writer, which would save a small part of that latency. However,
the home would then log a write while older copies are still valid, which violates the invariant
that the other correctness arguments rely on. The home would still need every acknowledgment,
because only the home tracks leases. The number of transient states in the requester would double.
"""

import heapq
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping

from mesi_cache.core.counters import Counters
from mesi_cache.core.directory.applied import AppliedOperations
from mesi_cache.core.directory.entry import Copy, DirectoryEntry, QueuedRequest
from mesi_cache.core.directory.idempotency import IdempotencyTable
from mesi_cache.core.directory.invalidations import MAX_INVALIDATIONS, Invalidation, find_cause
from mesi_cache.core.directory.outcomes import RecordedOutcomes
from mesi_cache.core.directory.table import BUSY, STABLE, TABLE, Action, Event, State
from mesi_cache.core.directory.write_sessions import CANCELED, marker_name, session_key
from mesi_cache.core.log_labels import redact_long_key
from mesi_cache.core.messages import (
    CLIENTS,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    NoData,
    OwnerWrite,
    OwnerWriteAck,
    OwnerWriteRefused,
    Put,
    PutAck,
    Recall,
    Recalled,
    Renew,
    RenewAck,
)
from mesi_cache.core.records import (
    ABSENT,
    Cancel,
    Claim,
    Delete,
    IdempotencyKey,
    LogEntry,
    Outcome,
    Record,
    WriteId,
    evaluate,
    is_expired,
)
from mesi_cache.core.sequence import first_sequence
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import NEVER, Step
from mesi_cache.vendor.nodekit.invariants import InvariantViolation


class Directory:
    """The directory entries of the keys that this member is the home of.

    Attributes:
        entries: The keys that have a copy or a request. Any other key is only in main memory.
        grants_from_ms: No request starts before this time, because copies from an earlier epoch may
            be valid. It is 0 if there are none, and `NEVER` while grants are paused.
        unacked: The invalidations and fetches that each member has not acknowledged, by key. They
            outlive their transaction, because a renewal must deliver them before it extends the
            member's lease.
        write_block_reason: Why this member cannot log writes, or "". The node sets it per step.
        accepts_deletes: Whether deletes are exempt from that, because they free a full disk.
        backup_block_reason: Returns why a key's backup cannot log writes, or "". It is None in view
            0, where outcomes are also recorded without their key.
        invalidations: The latest invalidations since the node started, newest first.
    """

    def __init__(
        self,
        settings: Settings,
        epoch: int,
        counts: Counters,
        epochs: dict[str, int],
        names: dict[str, str],
        applied: AppliedOperations,
        idempotency: IdempotencyTable,
        grants_from_ms: float,
        possible_holders: Iterable[str] = (),
    ) -> None:
        """Initialize the directory.

        Args:
            settings: The node's settings.
            epoch: The home's current epoch.
            counts: The counters to increment.
            epochs: The latest known epoch of each member. `Machine` updates it.
            names: The node ID of each member, for log messages. `Machine` updates it.
            applied: Outcomes by operation ID.
            idempotency: Outcomes by idempotency key.
            grants_from_ms: When the last lease of an earlier epoch expires, or 0 if there was none.
                No copy is granted before then.
            possible_holders: Members that may hold copies from an earlier epoch. The wait ends
                early once all of them have acknowledged a `Recall`.
        """
        self._settings = settings
        self._counts = counts
        self._epochs = epochs
        self._names = names
        self.applied = applied
        self.idempotency = idempotency
        self.write_block_reason = ""
        self.accepts_deletes = False
        self.outcomes = RecordedOutcomes(applied, idempotency)
        self.backup_block_reason: Callable[[str], str] | None = None
        self.invalidations = deque[Invalidation](maxlen=MAX_INVALIDATIONS)
        self.reset(epoch, grants_from_ms, possible_holders)

    def reset(self, epoch: int, grants_from_ms: float, possible_holders: Iterable[str]) -> None:
        """Start a new epoch as a restart would. Only the outcomes of operations are kept."""
        self._epoch = epoch
        # The members that have not acknowledged the `Recall` of this epoch, as an ordered set. When
        # the last one does, the wait for `grants_from_ms` ends early.
        self._possible_holders = dict.fromkeys(possible_holders) if grants_from_ms else {}
        self.grants_from_ms = grants_from_ms if self._possible_holders else 0.0
        self._recall_at_ms = 0.0  # When to send the next `Recall` to those members.
        self.entries: dict[str, DirectoryEntry] = {}
        self._last_sequence = first_sequence(epoch)  # Increases with each grant and revocation.
        self._session_until: dict[str, float] = {}  # Member -> end of its renewed lease.
        self.unacked: dict[str, dict[str, Inv | Fetch]] = {}
        # Requests that wait until `grants_from_ms`, by member and key.
        self._deferred: OrderedDict[tuple[str, str], QueuedRequest] = OrderedDict()
        # A heap of (due time, sequence number, key). An item is obsolete once the key's entry has
        # another sequence number or is no longer busy.
        self._timers: list[tuple[float, int, str]] = []

    def pause_grants(self) -> None:
        """Defer all requests until `resume_grants` is called."""
        self.grants_from_ms = NEVER

    def resume_grants(self, step: Step, not_before_ms: float) -> None:
        """Grant again from `not_before_ms`, unless a completed recall already ended the pause."""
        if self.grants_from_ms == NEVER:
            self.grants_from_ms = max(step.now_ms, not_before_ms)
        self.tick(step)

    def has_remote_copies(self) -> bool:
        """Return whether another member may still be serving a copy that this home granted."""
        local = {self._settings.me, CLIENTS}
        granted = any(entry.copies.keys() - local for entry in self.entries.values())
        return granted or any(self.unacked.values())

    def is_idle(self) -> bool:
        """Return whether no request is in progress or waiting."""
        return not self._deferred and all(entry.current is None for entry in self.entries.values())

    def _block_reason(self, key: str, write_id: WriteId | None, *, is_delete: bool) -> str:
        """Return why a write of `key` must be rejected, or "" if it can be logged."""
        if write_id is not None and marker_name(write_id) in self.idempotency:
            return CANCELED
        if is_delete:
            return "" if self.accepts_deletes else self.write_block_reason
        if self.write_block_reason or self.backup_block_reason is None:
            return self.write_block_reason
        return self.backup_block_reason(key)

    def _record_outcome(
        self, key: str, source: str, operation_id: int, outcome: Outcome
    ) -> Outcome:
        """Record the outcome of an operation on `key`, and return it as it was recorded."""
        if self.backup_block_reason is not None:
            outcome = Outcome(outcome.status, outcome.version, outcome.value, key)
        self.applied.add(source, operation_id, outcome)
        return outcome

    # --- Requests ---

    def on_request(self, step: Step, source: str, epoch: int, message: GetS | GetM) -> None:
        """Handle a GetS or GetM, or defer it while leases of an earlier epoch may be valid."""
        request = QueuedRequest(source, epoch, message)
        if step.now_ms < self.grants_from_ms:
            deferred = self._deferred.get((source, message.key))
            if deferred is not None and deferred.message.request_id > message.request_id:
                return  # A delayed message that a newer request has superseded.
            if len(self._deferred) < self._settings.max_deferred or deferred is not None:
                self._deferred[source, message.key] = request  # Replaces any older request.
            return
        self._enqueue(step, request)

    def _enqueue(self, step: Step, request: QueuedRequest) -> None:
        source, message = request.source, request.message
        if request.epoch != self._epochs.get(source, 0):
            return  # The sender has restarted since it sent the request.
        if isinstance(message, GetM):
            self.applied.raise_floor(source, message.floor)
        if (entry := self.entries.get(message.key)) is not None and entry.state in STABLE:
            # Without cached copies, the record is loaded again, because an origin may change it.
            self._remove_restarted_holders(step, entry)
            self._discard_if_idle(entry)
        if (entry := self.entries.get(message.key)) is None:
            entry = self.entries[message.key] = DirectoryEntry(message.key)
        copy = entry.copies.get(source)
        if copy is not None and copy.epoch == request.epoch:
            if message.request_id < copy.request_id:
                return  # A delayed message: a newer request has already been granted.
            if message.request_id == copy.request_id:
                self._resend_grant(step, entry, request, copy)
                return
        for earlier in (entry.current, entry.queue.get(source)):
            if (
                earlier is not None
                and earlier.source == source
                and earlier.message.request_id >= message.request_id
            ):
                return  # This request or a newer one is already queued or in progress.
        entry.queue[source] = request
        self._advance(step, entry)

    def _advance(self, step: Step, entry: DirectoryEntry) -> None:
        """Start queued requests until one of them has to wait."""
        while entry.state not in BUSY:
            entry.current = None
            if not entry.queue:
                break
            source = next(iter(entry.queue))
            entry.current = entry.queue.pop(source)
            self._start(step, entry, entry.current)
        self._discard_if_idle(entry)

    def _start(self, step: Step, entry: DirectoryEntry, request: QueuedRequest) -> None:
        """Respond to a duplicate or rejected write, or else fire the event for `request`."""
        message = request.message
        if isinstance(message, GetM):
            outcome = self.applied.outcome(request.source, message.operation_id)
            if outcome is not None:
                self._respond_without_copy(step, entry, request, outcome)
                return
            if self.applied.is_below_floor(request.source, message.operation_id):
                return  # The sender is no longer waiting, and the write may be a duplicate.
            if message.idempotency_key is not None:
                outcome = self.idempotency.outcome(
                    message.idempotency_key, step.now_ms, step.cluster_ms
                )
                if outcome is not None:
                    self._record_outcome(entry.key, request.source, message.operation_id, outcome)
                    self._respond_without_copy(step, entry, request, outcome)
                    return
            # Record the rejection as an outcome, so that a duplicate of the request cannot be
            # applied later. Wait until the record is loaded, because until then a former home may
            # still report that the operation has been applied.
            if entry.state is not State.N and (
                reason := self._block_reason(
                    entry.key, message.write_id, is_delete=isinstance(message.operation, Delete)
                )
            ):
                outcome = Outcome("full", 0, reason.encode())
                self._record_outcome(entry.key, request.source, message.operation_id, outcome)
                self._respond_without_copy(step, entry, request, outcome)
                return
        self._remove_restarted_holders(step, entry)
        self._fire(step, entry, self._classify(step, entry, request))

    def _classify(self, step: Step, entry: DirectoryEntry, request: QueuedRequest) -> Event:
        """Return the event for `request`. For a write, store its evaluation in `request.result`."""
        message = request.message
        if entry.state is State.N:
            return Event.REQUEST
        if entry.state is State.EM and request.source in entry.copies:
            return Event.RETURN
        if is_expired(entry.record, step.cluster_ms):
            request.result = None  # Any earlier evaluation was based on the expired value.
            return Event.EXPIRED
        if entry.state is State.EM:
            # The owner may still write, so the request cannot be evaluated until it is revoked.
            return Event.READ if isinstance(message, GetS) else Event.CHANGE
        if isinstance(message, GetS):
            if entry.record.value is None:
                return Event.READ_NONE
            return Event.LEND if request.source == CLIENTS and not entry.copies else Event.READ
        request.result = evaluate(message.operation, entry.record, step.cluster_ms)
        record = request.result[1]
        if record is None:
            if isinstance(message.operation, Cancel) and (
                outcome := self.idempotency.sessions.outcome(
                    message.operation.write_id, step.cluster_ms
                )
            ):
                request.result = (outcome, None)
            return Event.NO_CHANGE
        if record.value is None or isinstance(message.operation, Claim):
            return Event.ERASE  # Neither operation grants a copy.
        only_sharer = entry.state is State.S and set(entry.copies) == {request.source}
        return Event.CHANGE_ALONE if only_sharer else Event.CHANGE

    def delete_uncached(
        self, step: Step, records: Mapping[str, Record | None]
    ) -> tuple[int, list[str]]:
        """Log a tombstone for each key that has a value but no copy and no request.

        Args:
            step: The current step.
            records: The current record of each key.

        Returns:
            The number of unexpired values that were deleted, and the keys that were skipped
            because they need a transaction.
        """
        deleted, skipped = 0, []
        for key, record in records.items():
            if key in self.entries or self._block_reason(key, None, is_delete=True):
                skipped.append(key)
            elif record is not None and record.value is not None:
                step.log.append(LogEntry(key, Record(None, record.version + 1)))
                deleted += not is_expired(record, step.cluster_ms)
        return deleted, skipped

    # --- Messages that are never queued ---

    def on_inv_ack(self, step: Step, source: str, ack: InvAck) -> None:
        """Handle a sharer's acknowledgment of an invalidation."""
        self._mark_acknowledged(source, ack.key, ack.sequence)
        entry = self.entries.get(ack.key)
        if entry is not None and entry.state is State.BUSY_INV and ack.sequence == entry.sequence:
            self._stop_waiting_for(step, entry, source, kept=False)

    def on_fetch_ack(self, step: Step, source: str, ack: FetchAck) -> None:
        """Handle an owner's acknowledgment of a fetch."""
        self._mark_acknowledged(source, ack.key, ack.sequence)
        entry = self.entries.get(ack.key)
        if entry is not None and entry.state is State.BUSY_FETCH and ack.sequence == entry.sequence:
            self._stop_waiting_for(step, entry, source, kept=ack.kept)

    def on_put(self, step: Step, source: str, put: Put) -> None:
        """Remove the copy that `source` has evicted."""
        entry = self.entries.get(put.key)
        copy = entry.copies.get(source) if entry is not None else None
        # Ignore a Put for an older copy: the member's next request has overtaken it.
        if copy is not None and put.sequence >= copy.sequence:
            self.release(step, source, put.key)
        step.send.append((source, PutAck(put.key, put.sequence)))

    def release(self, step: Step, source: str, key: str) -> None:
        """Remove any copy of `key` that `source` has. This also acknowledges its revocation."""
        entry = self.entries.get(key)
        if entry is None or source not in entry.copies:
            return
        if source in entry.awaiting_ack:
            self._mark_acknowledged(source, key, entry.sequence)
            self._stop_waiting_for(step, entry, source, kept=False)
        else:
            self._remove_copy(step, entry, source)
            self._discard_if_idle(entry)

    def on_owner_write(self, step: Step, source: str, write: OwnerWrite) -> None:
        """Log an owner's write if its grant is current and its version is the next one."""
        self.applied.raise_floor(source, write.floor)
        key, sequence, operation_id = write.key, write.sequence, write.operation_id
        outcome = self.applied.outcome(source, operation_id)
        if outcome is not None:
            step.send.append((source, OwnerWriteAck(key, sequence, operation_id, outcome)))
            return
        entry = self.entries.get(key)
        copy = entry.copies.get(source) if entry is not None else None
        accepts_write = entry is not None and (entry.state, Event.OWNER_WRITE) in TABLE
        if (
            entry is None
            or not accepts_write
            or copy is None
            or copy.sequence != sequence
            or self.applied.is_below_floor(source, operation_id)
            or write.version <= entry.record.version
            or self._block_reason(key, write.write_id, is_delete=write.value is None)
        ):
            step.send.append((source, OwnerWriteRefused(key, sequence, operation_id)))
            return
        if write.version != entry.record.version + 1:
            return  # An earlier write is still in flight, or was lost and will be resent.
        entry.record = Record(write.value, write.version, write.expires_ms)
        outcome = self._record_outcome(key, source, operation_id, write.outcome)
        session = session_key(write.write_id) if write.write_id else None
        self._append(step, source, write, entry.record, outcome, session)
        step.send.append((source, OwnerWriteAck(key, sequence, operation_id, write.outcome)))

    def on_renew(self, step: Step, source: str, renew: Renew) -> None:
        """Extend the lease of `source`, and list the revocations that it must apply first."""
        pending = list(self.unacked.get(source, {}).values())
        lease_ms, limit = self._settings.lease_ms, self._settings.max_pending
        self._session_until[source] = step.now_ms + lease_ms
        ack = RenewAck(renew.request_id, lease_ms, tuple(pending[:limit]), len(pending) <= limit)
        step.send.append((source, ack))

    def on_recalled(self, step: Step, source: str, recalled: Recalled) -> None:
        """Record that `source` holds no copies from an earlier epoch."""
        if recalled.epoch == self._epoch and step.now_ms < self.grants_from_ms:
            self._possible_holders.pop(source, None)
            if not self._possible_holders:
                self.grants_from_ms = step.now_ms

    def member_restarted(self, step: Step, source: str) -> None:
        """Stop waiting for a restarted member, which no longer holds any copies.

        Only entries that are waiting for the member are updated here. Its other copies are removed
        lazily by `_remove_restarted_holders`.
        """
        self.unacked.pop(source, None)
        for _, sequence, key in list(self._timers):
            entry = self.entries.get(key)
            if entry is not None and entry.sequence == sequence and source in entry.awaiting_ack:
                self._stop_waiting_for(step, entry, source, kept=False)

    def loaded(self, step: Step, key: str, record: Record | None) -> None:
        """Resume the transaction that was waiting for `record` (None if the key does not exist)."""
        entry = self.entries.get(key)
        if entry is not None and entry.state is State.BUSY_LOAD:
            entry.record = record or ABSENT
            self._fire(step, entry, Event.LOADED)
            self._advance(step, entry)

    def load_failed(self, step: Step, key: str, reason: str) -> None:
        """Send `NoData` to every requester of `key`, and discard the entry.

        The requesters retry. No state is kept in the meantime, so a long outage of the store
        consumes no memory.
        """
        entry = self.entries.get(key)
        if entry is not None and entry.state is State.BUSY_LOAD:
            for request in (entry.current, *entry.queue.values()):
                if request is not None:
                    step.send.append(
                        (request.source, NoData(key, request.message.request_id, reason))
                    )
            entry.current = None
            entry.queue.clear()
            self._fire(step, entry, Event.LOAD_FAILED)
            self._discard_if_idle(entry)

    # --- Timers ---

    def tick(self, step: Step) -> None:
        """Resend recalls and revocations, expire leases, and start deferred requests."""
        if self._possible_holders and step.now_ms >= self.grants_from_ms:
            self._possible_holders.clear()
        elif self._possible_holders and step.now_ms >= self._recall_at_ms:
            self._recall_at_ms = step.now_ms + self._settings.resend_ms
            step.send += [(source, Recall()) for source in self._possible_holders]
        if self._deferred and step.now_ms >= self.grants_from_ms:
            deferred, self._deferred = self._deferred, OrderedDict()
            for request in deferred.values():
                self._enqueue(step, request)
        while self._timers and self._timers[0][0] <= step.now_ms:
            _, sequence, key = heapq.heappop(self._timers)
            entry = self.entries.get(key)
            if entry is not None and entry.state in BUSY and entry.sequence == sequence:
                self._on_timer(step, entry)

    def next_tick_ms(self) -> float:
        """Return the latest time at which `tick` must be called next."""
        if self._possible_holders:
            return min(self._recall_at_ms, self.grants_from_ms)
        if self._deferred:
            return self.grants_from_ms
        return self._timers[0][0] if self._timers else NEVER

    def _on_timer(self, step: Step, entry: DirectoryEntry) -> None:
        """Resend revocations, and stop waiting for members whose lease has expired."""
        sequence = entry.sequence
        for source, until_ms in list(entry.awaiting_ack.items()):
            if step.now_ms < until_ms:
                message = self.unacked.get(source, {}).get(entry.key)
                if message is not None:
                    step.send.append((source, message))
                continue
            # The member can no longer serve its copy, but it may still hold it, and a renewal must
            # not revive it. Record an Inv, which also replaces a Fetch that would allow a shared
            # copy.
            self._counts.lease_waits += 1
            self._send_revocation(step, entry, source, Inv(entry.key, self._next_sequence(), ""))
            self._stop_waiting_for(step, entry, source, kept=False)
        if entry.awaiting_ack and entry.sequence == sequence:
            self._schedule_timer(step, entry)

    def _schedule_timer(self, step: Step, entry: DirectoryEntry) -> None:
        at_ms = min(step.now_ms + self._settings.resend_ms, min(entry.awaiting_ack.values()))
        heapq.heappush(self._timers, (at_ms, entry.sequence, entry.key))

    # --- Transitions ---

    def _fire(self, step: Step, entry: DirectoryEntry, event: Event) -> None:
        row = TABLE.get((entry.state, event))
        if row is None:
            self._counts.ignored += 1
            return
        entry.state, actions = row
        for action in actions:
            self._run_action(step, entry, action)

    def _run_action(self, step: Step, entry: DirectoryEntry, action: Action) -> None:
        request = entry.current
        if request is None:
            return
        match action:
            case Action.LOAD:
                step.load.append(entry.key)
            case Action.RESUME:
                self._start(step, entry, request)
            case Action.GRANT_S:
                self._grant(step, entry, request, "S")
            case Action.GRANT_E:
                self._grant(step, entry, request, "E")
            case Action.GRANT_M:
                entry.copies.pop(request.source, None)  # The grant replaces its shared copy.
                self._grant(step, entry, request, "M")
            case Action.RESPOND:
                outcome = request.result[0] if request.result else None
                self._respond_without_copy(step, entry, request, outcome)
            case Action.LOG:
                self._log(step, entry, request)
            case Action.LOG_EXPIRY:
                entry.record = Record(None, entry.record.version + 1, entry.record.expires_ms)
                step.log.append(LogEntry(entry.key, entry.record))
            case Action.INVALIDATE:
                self._invalidate(step, entry, request)
            case Action.FETCH_KEEP:
                self._fetch(step, entry, request, keep=True)
            case Action.FETCH_DROP:
                self._fetch(step, entry, request, keep=False)
            case Action.FORGET:
                entry.copies.pop(request.source, None)

    def _log(self, step: Step, entry: DirectoryEntry, request: QueuedRequest) -> None:
        """Apply the evaluated operation, record its outcome, and append it to the log.

        An operation without effect is logged only if it has an idempotency key, because the client
        may retry it long after a restart.
        """
        message = request.message
        if request.result is None or isinstance(message, GetS):
            return
        outcome, record = request.result
        outcome = self._record_outcome(entry.key, request.source, message.operation_id, outcome)
        if record is None and message.idempotency_key is None:
            return
        if record is not None and record.version != entry.record.version + 1:
            raise InvariantViolation(
                f"a write increases the version by one, but {redact_long_key(entry.key)!r} "
                f"would go from {entry.record.version} to {record.version}"
            )
        entry.record = record or entry.record
        session = session_key(message.write_id) if message.write_id else None
        idempotency_key = message.idempotency_key or session
        self._append(step, request.source, message, record, outcome, idempotency_key)

    def _append(
        self,
        step: Step,
        source: str,
        write: GetM | OwnerWrite,
        record: Record | None,
        outcome: Outcome,
        idempotency_key: IdempotencyKey | None,
    ) -> None:
        """Append a write to the log, and record its outcome under its idempotency key, if any."""
        until_ms = 0
        if idempotency_key is not None:
            until_ms = self.idempotency.add(idempotency_key, step.now_ms, step.cluster_ms, outcome)
        step.log.append(
            LogEntry(
                write.key,
                record,
                source,
                write.operation_id,
                write.floor,
                outcome,
                idempotency_key,
                until_ms,
            )
        )

    def _grant(self, step: Step, entry: DirectoryEntry, request: QueuedRequest, state: str) -> None:
        # An owner's copy is the only one, so the first copy shows whether there is an owner.
        holder = next(iter(entry.copies), None)
        if holder is not None and (state != "S" or entry.copies[holder].state != "S"):
            raise InvariantViolation(
                f"a key with an owner has no other copy, but {redact_long_key(entry.key)!r} "
                f"would be granted in state {state} while {holder} has it in state "
                f"{entry.copies[holder].state}"
            )
        # The lender tracks the leases of the clients, and releases their copy in time.
        until_ms = NEVER if request.source == CLIENTS else step.now_ms + self._settings.lease_ms
        copy = Copy(
            self._next_sequence(), until_ms, request.epoch, request.message.request_id, state
        )
        entry.copies[request.source] = copy
        self._send_grant(step, entry, request, copy)

    def _resend_grant(
        self, step: Step, entry: DirectoryEntry, request: QueuedRequest, copy: Copy
    ) -> None:
        """Respond to a duplicate request, whose grant may have been lost.

        This does not extend the lease, because the cache measures it from its first attempt.
        """
        if isinstance(request.message, GetM):
            outcome = self.applied.outcome(request.source, request.message.operation_id)
            if outcome is None:
                return  # The sender already has the outcome and is no longer waiting.
            request.result = (outcome, None)
        if entry.record.value is not None:
            self._send_grant(step, entry, request, copy)

    def _send_grant(
        self, step: Step, entry: DirectoryEntry, request: QueuedRequest, copy: Copy
    ) -> None:
        record = entry.record
        left_ms = max(1, record.expires_ms - int(step.cluster_ms)) if record.expires_ms else 0
        step.send.append(
            (
                request.source,
                Grant(
                    entry.key,
                    request.message.request_id,
                    copy.sequence,
                    copy.state,  # type: ignore[arg-type]  # M, E or S
                    record.value,
                    record.version,
                    self._settings.lease_ms,
                    record.expires_ms,
                    left_ms,
                    request.result[0] if request.result else None,
                ),
            )
        )

    def _respond_without_copy(
        self, step: Step, entry: DirectoryEntry, request: QueuedRequest, outcome: Outcome | None
    ) -> None:
        """Send a `Grant` in state I, which carries no value, version or lease."""
        step.send.append(
            (
                request.source,
                Grant(
                    entry.key,
                    request.message.request_id,
                    self._last_sequence,
                    "I",
                    None,
                    0,
                    0,
                    outcome=outcome,
                ),
            )
        )

    # --- Revoking copies ---

    def _invalidate(self, step: Step, entry: DirectoryEntry, request: QueuedRequest) -> None:
        """Invalidate all sharers except the requester, which is about to become the owner.

        A delete or an expiry leaves no copy, so it invalidates the requester too.
        """
        entry.sequence = self._next_sequence()
        leaves_no_copy = (
            request.result is None or request.result[1] is None or request.result[1].value is None
        )
        for source, copy in entry.copies.items():
            if source != request.source or leaves_no_copy:
                self._counts.invalidations_sent += 1
                self._wait_for(step, entry, source, copy)
                self._send_revocation(
                    step,
                    entry,
                    source,
                    Inv(entry.key, entry.sequence, self._node_id(request.source)),
                )
        self._schedule_timer(step, entry)

    def _fetch(
        self, step: Step, entry: DirectoryEntry, request: QueuedRequest, *, keep: bool
    ) -> None:
        entry.sequence = self._next_sequence()
        for source, copy in entry.copies.items():
            self._counts.invalidations_sent += not keep
            self._wait_for(step, entry, source, copy)
            self._send_revocation(
                step,
                entry,
                source,
                Fetch(entry.key, entry.sequence, keep, self._node_id(request.source)),
            )
        self._schedule_timer(step, entry)

    def _wait_for(self, step: Step, entry: DirectoryEntry, source: str, copy: Copy) -> None:
        """Wait for `source` to acknowledge, at most until the lease on `copy` expires."""
        entry.awaiting_ack[source] = max(copy.until_ms, self._session_until.get(source, 0.0))

    def _send_revocation(
        self, step: Step, entry: DirectoryEntry, source: str, message: Inv | Fetch
    ) -> None:
        """Send `message`, and keep it for resending until `source` acknowledges it."""
        self.unacked.setdefault(source, {})[entry.key] = message
        step.send.append((source, message))

    def _mark_acknowledged(self, source: str, key: str, sequence: int) -> None:
        unacked = self.unacked.get(source)
        message = unacked.get(key) if unacked else None
        if unacked and message is not None and message.sequence <= sequence:
            del unacked[key]

    def _stop_waiting_for(
        self, step: Step, entry: DirectoryEntry, source: str, *, kept: bool
    ) -> None:
        """Record that `source` has released its copy. After the last holder, resume the request.

        `kept` is true if `source` was the owner and still holds a shared copy.
        """
        if source not in entry.awaiting_ack:
            return
        del entry.awaiting_ack[source]
        if kept:
            entry.copies[source].sequence = entry.sequence
            entry.copies[source].state = "S"
        else:
            entry.copies.pop(source, None)
            entry.invalidated += (source,)
        if not entry.awaiting_ack:
            previous_record = entry.record
            self._fire(step, entry, Event.SHARED if entry.copies else Event.FREE)
            self._record_invalidation(step, entry, previous_record)
            self._advance(step, entry)

    def _record_invalidation(self, step: Step, entry: DirectoryEntry, previous: Record) -> None:
        """List the copies that the current request has invalidated. Call this after resuming it."""
        request, members, entry.invalidated = entry.current, entry.invalidated, ()
        if request is not None and members:
            invalidation = Invalidation(
                entry.key,
                find_cause(request.message, previous, entry.record, step.cluster_ms),
                self._node_id(request.source),
                sorted(map(self._node_id, members)),
                entry.record.version,
                int(step.cluster_ms),
            )
            self.invalidations.appendleft(invalidation)

    def _remove_restarted_holders(self, step: Step, entry: DirectoryEntry) -> None:
        """Remove the copies of members that have restarted since the grant."""
        for source, copy in list(entry.copies.items()):
            if copy.epoch != self._epochs.get(source, 0):
                self._remove_copy(step, entry, source)

    def _remove_copy(self, step: Step, entry: DirectoryEntry, source: str) -> None:
        entry.copies.pop(source, None)
        if not entry.copies and entry.state in STABLE and entry.state is not State.U:
            self._fire(step, entry, Event.GONE)

    def _discard_if_idle(self, entry: DirectoryEntry) -> None:
        """Discard an entry that has no copies and no requests. Main memory has its record."""
        if entry.state in (State.U, State.N) and not entry.queue:
            self.entries.pop(entry.key, None)

    def _node_id(self, member: str) -> str:
        return self._names.get(member, member)

    def _next_sequence(self) -> int:
        self._last_sequence += 1
        return self._last_sequence
