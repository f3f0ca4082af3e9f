"""The directory controller, which serializes all transactions on the keys of one home.

This is a blocking directory: while a key's transaction is in progress, further requests for that
key are queued. Acknowledgments, puts, backups and renewals are never queued. Otherwise the home
could deadlock by waiting for an owner whose messages are stuck in the queue.

`_start` classifies an entry's next request into an event, and the transition table determines the
new state and the actions. If other nodes hold conflicting copies, the home revokes them and waits
until each holder has acknowledged or its lease has expired. It then classifies the request again.
"""

import heapq
from collections import OrderedDict
from collections.abc import Iterable

from mesi_cache.core.counters import Counts
from mesi_cache.core.directory.applied import Applied
from mesi_cache.core.directory.entry import Asked, Copy, Entry
from mesi_cache.core.directory.idempotency import Retries
from mesi_cache.core.directory.table import BUSY, STABLE, TABLE, Do, Event, State
from mesi_cache.core.messages import (
    Backup,
    BackupAck,
    BackupRefused,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    NoData,
    Put,
    PutAck,
    Recall,
    Recalled,
    Renew,
    RenewAck,
)
from mesi_cache.core.records import ABSENT, Claim, Outcome, Record, evaluate, expired
from mesi_cache.core.sequence import first_number
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Logged, Step

NEVER = float("inf")


class Directory:
    """The directory entries of the keys that this member is the home of."""

    def __init__(
        self,
        settings: Settings,
        epoch: int,
        counts: Counts,
        incarnations: dict[str, int],
        names: dict[str, str],
        applied: Applied,
        retries: Retries,
        grants_from_ms: float,
        may_hold: Iterable[str] = (),
    ) -> None:
        """Initialize the directory.

        Args:
            settings: The node's settings.
            epoch: The home's current epoch.
            counts: The counters to increment.
            incarnations: The latest known incarnation of each member. `Machine` updates it.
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
        self._incarnations = incarnations
        self._names = names
        self.applied = applied
        self.retries = retries
        self.no_room = ""  # Set by the node while it cannot log writes.
        self._begin(epoch, grants_from_ms, may_hold)

    def _begin(self, epoch: int, grants_from_ms: float, may_hold: Iterable[str]) -> None:
        self._epoch = epoch
        self._may_hold = dict.fromkeys(may_hold) if grants_from_ms else {}
        self.grants_from_ms = grants_from_ms if self._may_hold else 0.0
        self._recall_at_ms = 0.0
        self.entries: dict[str, Entry] = {}
        self._number = first_number(epoch)  # The latest sequence number.
        self._session_until: dict[str, float] = {}  # Member -> end of its renewed lease.
        # Invalidations and fetches that each member has not acknowledged. They outlive their
        # transaction, because a renewal must deliver them before it extends the member's lease.
        self.unacked: dict[str, dict[str, Inv | Fetch]] = {}
        self._held: OrderedDict[tuple[str, str], Asked] = OrderedDict()  # Until grants_from_ms.
        # A heap of (due time, sequence number, key).
        self._timers: list[tuple[float, int, str]] = []

    def hold(self) -> None:
        """Defer all requests until `resume_grants` is called."""
        self.grants_from_ms = NEVER

    def release(self, step: Step, not_before_ms: float) -> None:
        """Grant again from `not_before_ms`, unless a completed recall already ended the pause."""
        if self.grants_from_ms == NEVER:
            self.grants_from_ms = max(step.now_ms, not_before_ms)
        self.tick(step)

    def anything_out(self) -> bool:
        """Return whether another member may still be serving a copy that this home granted."""
        me = self._settings.me
        held = any(source != me for entry in self.entries.values() for source in entry.copies)
        return held or any(self.unacked.values())

    def begin_again(self, epoch: int, grants_from_ms: float, may_hold: Iterable[str]) -> None:
        """Start a new epoch as a restart would. Only the outcomes of operations are kept."""
        self._begin(epoch, grants_from_ms, may_hold)

    # --- Requests ---

    def on_request(self, step: Step, source: str, incarnation: int, message: GetS | GetM) -> None:
        """Handle a GetS or GetM, or defer it while leases of an earlier epoch may be valid."""
        asked = Asked(source, incarnation, message)
        if step.now_ms < self.grants_from_ms:
            held = self._held.get((source, message.key))
            if held is not None and held.message.request > message.request:
                return  # A delayed message that a newer request has superseded.
            if len(self._held) < self._settings.max_held or held is not None:
                self._held[source, message.key] = asked  # Replaces any older request.
            return
        self._queue(step, asked)

    def _queue(self, step: Step, asked: Asked) -> None:
        source, message = asked.source, asked.message
        if asked.incarnation != self._incarnations.get(source):
            return
        if isinstance(message, GetM):
            self.applied.note_floor(source, message.floor)
        entry = self.entries.get(message.key)
        if entry is None:
            entry = self.entries[message.key] = Entry(message.key)
        copy = entry.copies.get(source)
        if copy is not None and copy.incarnation == asked.incarnation:
            if message.request < copy.request:
                return  # A delayed message: a newer request has already been granted.
            if message.request == copy.request:
                self._grant_again(step, entry, asked, copy)
                return
        for other in (entry.current, entry.queue.get(source)):
            theirs = other is not None and other.source == source
            if other is not None and theirs and other.message.request >= message.request:
                return
        entry.queue[source] = asked
        self._advance(step, entry)

    def _advance(self, step: Step, entry: Entry) -> None:
        """Start queued requests until one of them has to wait."""
        while entry.state not in BUSY:
            entry.current = None
            if not entry.queue:
                break
            source = next(iter(entry.queue))
            entry.current = entry.queue.pop(source)
            self._start(step, entry, entry.current)
        self._tidy(entry)

    def _start(self, step: Step, entry: Entry, asked: Asked) -> None:
        """Respond to a duplicate or rejected write, or else fire the event for `request`."""
        message = asked.message
        if isinstance(message, GetM):
            outcome = self.applied.outcome(asked.source, message.operation_id)
            if outcome is not None:
                asked.result = (outcome, None)
                self._answer(step, entry, asked)
                return
            if self.applied.forgotten(asked.source, message.operation_id):
                return
            if message.once is not None:
                outcome = self.retries.outcome(message.once, step.now_ms, step.wall_ms)
                if outcome is not None:
                    self.applied.add(asked.source, message.operation_id, outcome)
                    asked.result = (outcome, None)
                    self._answer(step, entry, asked)
                    return
            # Record the rejection as an outcome, so that a duplicate of the request cannot be
            # applied later. Wait until the record is loaded, because until then a former home may
            # still report that the operation has been applied.
            if self.no_room and entry.state is not State.N:
                outcome = Outcome("full", 0, self.no_room.encode())
                self.applied.add(asked.source, message.operation_id, outcome)
                asked.result = (outcome, None)
                self._answer(step, entry, asked)
                return
        self._purge(step, entry)
        self._fire(step, entry, self._classify(step, entry, asked))

    def _classify(self, step: Step, entry: Entry, asked: Asked) -> Event:
        message = asked.message
        if entry.state is State.N:
            return Event.ASK
        if entry.state is State.EM and asked.source in entry.copies:
            return Event.RETURN
        if expired(entry.record, step.wall_ms):
            asked.result = None  # Any earlier evaluation was based on the expired value.
            return Event.OUTDATED
        if entry.state is State.EM:
            # The owner may still write, so the request cannot be evaluated until it is revoked.
            return Event.READ if isinstance(message, GetS) else Event.CHANGE
        if isinstance(message, GetS):
            return Event.READ if entry.record.value is not None else Event.READ_NONE
        asked.result = evaluate(message.operation, entry.record, step.wall_ms)
        record = asked.result[1]
        if record is None:
            return Event.NO_CHANGE
        if record.value is None or isinstance(message.operation, Claim):
            return Event.ERASE  # Neither operation grants a copy.
        alone = entry.state is State.S and set(entry.copies) == {asked.source}
        return Event.CHANGE_ALONE if alone else Event.CHANGE

    # --- Messages that are never queued ---

    def on_inv_ack(self, step: Step, source: str, ack: InvAck) -> None:
        """Handle a sharer's acknowledgment of an invalidation."""
        self._acknowledged(source, ack.key, ack.number)
        entry = self.entries.get(ack.key)
        if entry is not None and entry.state is State.BUSY_INV and ack.number == entry.number:
            self._cleared(step, entry, source, kept=False)

    def on_fetch_ack(self, step: Step, source: str, ack: FetchAck) -> None:
        """Handle an owner's acknowledgment of a fetch."""
        self._acknowledged(source, ack.key, ack.number)
        entry = self.entries.get(ack.key)
        if entry is not None and entry.state is State.BUSY_FETCH and ack.number == entry.number:
            self._cleared(step, entry, source, kept=ack.kept)

    def on_put(self, step: Step, source: str, put: Put) -> None:
        """Remove the copy that `source` has evicted."""
        entry = self.entries.get(put.key)
        copy = entry.copies.get(source) if entry is not None else None
        # Ignore a Put for an older copy: the member's next request has overtaken it.
        if entry is not None and copy is not None and put.number >= copy.number:
            if entry.state in BUSY and source in entry.waits:
                self._acknowledged(source, put.key, entry.number)
                self._cleared(step, entry, source, kept=False)
            else:
                self._remove(step, entry, source)
                self._tidy(entry)
        step.send.append((source, PutAck(put.key, put.number)))

    def on_backup(self, step: Step, source: str, backup: Backup) -> None:
        """Log an owner's write if its grant is current and its version is the next one."""
        self.applied.note_floor(source, backup.floor)
        key, number, operation_id = backup.key, backup.number, backup.operation_id
        outcome = self.applied.outcome(source, operation_id)
        if outcome is not None:
            step.send.append((source, BackupAck(key, number, operation_id, outcome)))
            return
        entry = self.entries.get(key)
        copy = entry.copies.get(source) if entry is not None else None
        owns = entry is not None and (entry.state, Event.BACKUP) in TABLE
        if (
            entry is None
            or not owns
            or copy is None
            or copy.number != number
            or self.applied.forgotten(source, operation_id)
            or backup.version <= entry.record.version
            or self.no_room
        ):
            step.send.append((source, BackupRefused(key, number, operation_id)))
            return
        if backup.version != entry.record.version + 1:
            return  # An earlier write is still in flight, or was lost and will be resent.
        entry.record = Record(backup.value, backup.version, backup.expires_ms)
        self.applied.add(source, operation_id, backup.outcome)
        step.log.append(
            Logged(key, entry.record, source, operation_id, backup.floor, backup.outcome)
        )
        step.send.append((source, BackupAck(key, number, operation_id, backup.outcome)))

    def on_renew(self, step: Step, source: str, renew: Renew) -> None:
        """Extend the lease of `source`, and list the revocations that it must apply first."""
        pending = list(self.unacked.get(source, {}).values())
        lease_ms, most = self._settings.lease_ms, self._settings.max_pending
        self._session_until[source] = step.now_ms + lease_ms
        ack = RenewAck(renew.request, lease_ms, tuple(pending[:most]), len(pending) <= most)
        step.send.append((source, ack))

    def on_recalled(self, step: Step, source: str, recalled: Recalled) -> None:
        """Record that `source` holds no copies from an earlier epoch."""
        if recalled.epoch == self._epoch and step.now_ms < self.grants_from_ms:
            self._may_hold.pop(source, None)
            if not self._may_hold:
                self.grants_from_ms = step.now_ms

    def member_restarted(self, step: Step, source: str) -> None:
        """Stop waiting for a restarted member, which no longer holds any copies.

        Only entries that are waiting for the member are updated here. Its other copies are removed
        lazily by `_purge`.
        """
        self.unacked.pop(source, None)
        for _, number, key in list(self._timers):
            entry = self.entries.get(key)
            if entry is not None and entry.number == number and source in entry.waits:
                self._cleared(step, entry, source, kept=False)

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
            for asked in (entry.current, *entry.queue.values()):
                if asked is not None:
                    step.send.append((asked.source, NoData(key, asked.message.request, reason)))
            entry.current = None
            entry.queue.clear()
            self._fire(step, entry, Event.LOAD_FAILED)
            self._tidy(entry)

    # --- Timers ---

    def tick(self, step: Step) -> None:
        """Resend recalls and revocations, expire leases, and start deferred requests."""
        if self._may_hold and step.now_ms >= self.grants_from_ms:
            self._may_hold.clear()
        elif self._may_hold and step.now_ms >= self._recall_at_ms:
            self._recall_at_ms = step.now_ms + self._settings.resend_ms
            step.send += [(source, Recall()) for source in self._may_hold]
        if self._held and step.now_ms >= self.grants_from_ms:
            held, self._held = self._held, OrderedDict()
            for asked in held.values():
                self._queue(step, asked)
        while self._timers and self._timers[0][0] <= step.now_ms:
            _, number, key = heapq.heappop(self._timers)
            entry = self.entries.get(key)
            if entry is not None and entry.state in BUSY and entry.number == number:
                self._overdue(step, entry)

    def next_tick_ms(self) -> float:
        """Return the latest time at which `tick` must be called next."""
        if self._may_hold:
            return min(self._recall_at_ms, self.grants_from_ms)
        if self._held:
            return self.grants_from_ms
        return self._timers[0][0] if self._timers else NEVER

    def _overdue(self, step: Step, entry: Entry) -> None:
        """Resend unacknowledged revocations, and stop waiting for members whose lease has expired."""
        number = entry.number
        for source, until_ms in list(entry.waits.items()):
            if step.now_ms < until_ms:
                message = self.unacked.get(source, {}).get(entry.key)
                if message is not None:
                    step.send.append((source, message))
                continue
            # The member can no longer serve its copy, but it may still hold it, and a renewal must
            # not revive it. Record an Inv, which also replaces a Fetch that would allow a shared
            # copy.
            self._counts.lease_waits += 1
            self._tell(step, entry, source, Inv(entry.key, self._next_number(), ""))
            self._cleared(step, entry, source, kept=False)
        if entry.waits and entry.number == number:
            self._arm(step, entry)

    def _arm(self, step: Step, entry: Entry) -> None:
        at_ms = min(step.now_ms + self._settings.resend_ms, min(entry.waits.values()))
        heapq.heappush(self._timers, (at_ms, entry.number, entry.key))

    # --- Transitions ---

    def _fire(self, step: Step, entry: Entry, event: Event) -> None:
        row = TABLE.get((entry.state, event))
        if row is None:
            self._counts.ignored += 1
            return
        entry.state, actions = row
        for do in actions:
            self._do(step, entry, do)

    def _do(self, step: Step, entry: Entry, do: Do) -> None:
        asked = entry.current
        if asked is None:
            return
        match do:
            case Do.LOAD:
                step.load.append(entry.key)
            case Do.RESUME:
                self._start(step, entry, asked)
            case Do.GRANT_S:
                self._grant(step, entry, asked, "S")
            case Do.GRANT_E:
                self._grant(step, entry, asked, "E")
            case Do.GRANT_M:
                entry.copies.clear()  # The grant replaces the requester's shared copy, if any.
                self._grant(step, entry, asked, "M")
            case Do.ANSWER:
                self._answer(step, entry, asked)
            case Do.LOG:
                self._log(step, entry, asked)
            case Do.LOG_DEADLINE:
                entry.record = Record(None, entry.record.version + 1, entry.record.expires_ms)
                step.log.append(Logged(entry.key, entry.record))
            case Do.INVALIDATE:
                self._invalidate(step, entry, asked)
            case Do.FETCH_KEEP:
                self._fetch(step, entry, asked, keep=True)
            case Do.FETCH_DROP:
                self._fetch(step, entry, asked, keep=False)
            case Do.FORGET:
                entry.copies.pop(asked.source, None)

    def _log(self, step: Step, entry: Entry, asked: Asked) -> None:
        """Apply the evaluated operation, record its outcome, and append it to the log.

        An operation without effect is logged only if it has an idempotency key, because the client
        may retry it long after a restart.
        """
        message = asked.message
        if asked.result is None or isinstance(message, GetS):
            return
        outcome, record = asked.result
        self.applied.add(asked.source, message.operation_id, outcome)
        if record is None and message.once is None:
            return
        entry.record = record or entry.record
        once = message.once
        until_ms = self.retries.add(once, step.now_ms, step.wall_ms, outcome) if once else 0
        step.log.append(
            Logged(
                entry.key,
                record,
                asked.source,
                message.operation_id,
                message.floor,
                outcome,
                message.once,
                until_ms,
            )
        )

    def _grant(self, step: Step, entry: Entry, asked: Asked, state: str) -> None:
        until_ms = step.now_ms + self._settings.lease_ms
        copy = Copy(self._next_number(), until_ms, asked.incarnation, asked.message.request, state)
        entry.copies[asked.source] = copy
        self._send_grant(step, entry, asked, copy)

    def _grant_again(self, step: Step, entry: Entry, asked: Asked, copy: Copy) -> None:
        """Respond to a duplicate request, whose grant may have been lost.

        This does not extend the lease, because the cache measures it from its first attempt.
        """
        if isinstance(asked.message, GetM):
            outcome = self.applied.outcome(asked.source, asked.message.operation_id)
            if outcome is None:
                return  # The sender already has the outcome and is no longer waiting.
            asked.result = (outcome, None)
        if entry.record.value is not None:
            self._send_grant(step, entry, asked, copy)

    def _send_grant(self, step: Step, entry: Entry, asked: Asked, copy: Copy) -> None:
        record = entry.record
        left_ms = max(1, record.expires_ms - int(step.wall_ms)) if record.expires_ms else 0
        step.send.append(
            (
                asked.source,
                Grant(
                    entry.key,
                    asked.message.request,
                    copy.number,
                    copy.state,  # type: ignore[arg-type]  # M, E or S
                    record.value,
                    record.version,
                    self._settings.lease_ms,
                    record.expires_ms,
                    left_ms,
                    asked.result[0] if asked.result else None,
                ),
            )
        )

    def _answer(self, step: Step, entry: Entry, asked: Asked) -> None:
        outcome = asked.result[0] if asked.result else None
        step.send.append(
            (
                asked.source,
                Grant(
                    entry.key, asked.message.request, self._number, "I", None, 0, 0, outcome=outcome
                ),
            )
        )

    # --- Revoking copies ---

    def _invalidate(self, step: Step, entry: Entry, asked: Asked) -> None:
        """Invalidate all sharers except the requester, which is about to become the owner.

        A delete or an expiry leaves no copy, so it invalidates the requester too.
        """
        entry.number = self._next_number()
        deletes = asked.result is None or asked.result[1] is None or asked.result[1].value is None
        for source, copy in entry.copies.items():
            if source != asked.source or deletes:
                self._counts.invalidations_sent += 1
                self._wait_for(step, entry, source, copy)
                self._tell(
                    step, entry, source, Inv(entry.key, entry.number, self._name(asked.source))
                )
        self._arm(step, entry)

    def _fetch(self, step: Step, entry: Entry, asked: Asked, *, keep: bool) -> None:
        entry.number = self._next_number()
        for source, copy in entry.copies.items():
            self._counts.invalidations_sent += not keep
            self._wait_for(step, entry, source, copy)
            self._tell(
                step, entry, source, Fetch(entry.key, entry.number, keep, self._name(asked.source))
            )
        self._arm(step, entry)

    def _wait_for(self, step: Step, entry: Entry, source: str, copy: Copy) -> None:
        entry.waits[source] = max(copy.until_ms, self._session_until.get(source, 0.0))

    def _tell(self, step: Step, entry: Entry, source: str, message: Inv | Fetch) -> None:
        self.unacked.setdefault(source, {})[entry.key] = message
        step.send.append((source, message))

    def _acknowledged(self, source: str, key: str, number: int) -> None:
        unacked = self.unacked.get(source)
        message = unacked.get(key) if unacked else None
        if unacked and message is not None and message.number <= number:
            del unacked[key]

    def _cleared(self, step: Step, entry: Entry, source: str, *, kept: bool) -> None:
        """Record that `source` has released its copy, and resume the transaction if it was last."""
        if source not in entry.waits:
            return
        del entry.waits[source]
        if kept:
            entry.copies[source].number = entry.number
            entry.copies[source].state = "S"
        else:
            entry.copies.pop(source, None)
        if not entry.waits:
            self._fire(step, entry, Event.SHARED if entry.copies else Event.FREE)
            self._advance(step, entry)

    def _purge(self, step: Step, entry: Entry) -> None:
        """Remove the copies of members that have restarted since the grant."""
        for source, copy in list(entry.copies.items()):
            if copy.incarnation != self._incarnations.get(source):
                self._remove(step, entry, source)

    def _remove(self, step: Step, entry: Entry, source: str) -> None:
        entry.copies.pop(source, None)
        if not entry.copies and entry.state in STABLE and entry.state is not State.U:
            self._fire(step, entry, Event.GONE)

    def _tidy(self, entry: Entry) -> None:
        """Discard an entry that has no copies and no requests. Main memory has its record."""
        if entry.state in (State.U, State.N) and not entry.queue:
            self.entries.pop(entry.key, None)

    def _name(self, member: str) -> str:
        return self._names.get(member, member)

    def _next_number(self) -> int:
        self._number += 1
        return self._number
