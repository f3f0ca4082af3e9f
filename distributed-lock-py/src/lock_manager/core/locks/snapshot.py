"""Serialization of the lock state machine.

A machine that is restored from a snapshot behaves exactly like the original for all later batches.

Encoding or decoding a million locks takes seconds, so both are done in small steps. A
`SnapshotWriter` captures the state at the time of its creation, while the machine keeps applying
entries. It copies the small parts of the state up front, and the table copies each lock just before
the lock changes. A `SnapshotReader` builds a new machine alongside the current one.

Rows refer to each other by name or ID. Derived data, such as client indexes, total weights and
timers, is not stored. The order of rows is significant: holders are in grant order, waiters in
queue order and tickets in epoch order.

A snapshot's format number is the rules version that is needed to read it. Later formats use
optional fields at the end of some rows. A cluster keeps writing a format until it uses a command of
a later version.

With a million locks, starting a snapshot takes 30 ms. Restoring one takes 4 s in steps of at most
56 ms, and the node serves only stale reads in the meantime.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator

import msgspec

from lock_manager.core.locks.commands import (
    BASE_RULES_VERSION,
    RULES_VERSION,
    HoldOptions,
    LockRequest,
    RestoredHold,
)
from lock_manager.core.locks.data_loss import DataLoss
from lock_manager.core.locks.dedup import CacheRow
from lock_manager.core.locks.lock_rows import HoldRow, LockRow, PreservedState, build_lock_row
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.state import (
    Hold,
    Lock,
    Ticket,
    Waiter,
    WaitQueueEntry,
    original_id,
    weight_of,
)
from lock_manager.vendor.nodekit.sessions import SessionRow


class SnapshotError(ValueError):
    """The data is not a lock machine snapshot, or its format version is unknown."""


class _WaiterRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    waiter_id: int
    client_id: str
    lock_requests: tuple[LockRequest, ...]
    since_ms: int
    ttl_ms: int
    tickets: list[int]
    options: HoldOptions | None = None
    holding: dict[str, int] | None = None


class _TicketRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    ticket_id: int
    waiter_id: int
    request_key: str
    due_ms: int
    epoch: int


class _Snapshot(msgspec.Struct, frozen=True, array_like=True):
    format: int
    applied_index: int
    now_ms: int
    token: int  # The last fencing token that was issued.
    next_ticket: int
    epoch: int
    locks: list[memoryview]  # Each chunk is an encoded list of LockRow.
    waiters: list[_WaiterRow]
    tickets: list[_TicketRow]
    requests: list[memoryview]  # Each chunk is an encoded list of CacheRow.
    sweeps: list[tuple[int, int]]  # (time, epoch), as in LockMachine.sweeps.
    lost: list[tuple[int, str, str]]  # (expiry time, client, lock), as in LockMachine.lost_holds.
    supported_rules: int = BASE_RULES_VERSION  # Unused. It keeps the later fields in position.
    token_floor: int = 0
    partial_backup_id: str = ""
    data_loss: DataLoss | None = None
    sessions: list[memoryview] = []  # Each chunk is an encoded list of SessionRow.


_decoder = msgspec.msgpack.Decoder(_Snapshot)
_lock_rows_decoder = msgspec.msgpack.Decoder(list[LockRow])
_cache_rows_decoder = msgspec.msgpack.Decoder(list[CacheRow])
_session_rows_decoder = msgspec.msgpack.Decoder(list[SessionRow])

ROWS_PER_STEP = 500


class SnapshotWriter:
    """An incremental encoder for a snapshot of a running machine.

    Call `step` until it returns false, and then call `parts`. The machine may apply entries between
    steps. A machine can have only one writer at a time.

    Attributes:
        index: The last log entry that the snapshot includes.
        machine: The machine that is being encoded.
    """

    def __init__(self, machine: LockMachine) -> None:
        table = machine.table
        self.index = machine.applied_index
        self.machine = machine
        self._locks = list(table.locks.values())
        self._reply_blocks = deque(machine.reply_cache.freeze())  # Those not encoded yet.
        self._lock_chunks: list[bytes] = []
        self._session_rows = machine.reply_cache.sessions.rows()
        self._session_chunks: list[bytes] = []
        waiting_keys = [
            ticket.request_key for ticket in machine.tickets.values() if ticket.request_key
        ]
        self._request_chunks = [
            msgspec.msgpack.encode(machine.reply_cache.waiting_rows(waiting_keys))
        ]
        self._header = _Snapshot(
            machine.required_rules,
            machine.applied_index,
            table.now_ms,
            table.last_token,
            machine.next_ticket,
            machine.epoch,
            [],  # Filled in from _lock_chunks.
            [
                _WaiterRow(
                    waiter.waiter_id,
                    waiter.client_id,
                    waiter.lock_requests,
                    waiter.since_ms,
                    waiter.ttl_ms,
                    list(waiter.tickets),
                    waiter.options,
                    waiter.holding,
                )
                for waiter in table.waiters.values()
            ],
            [
                _TicketRow(
                    ticket.ticket_id,
                    ticket.waiter_id,
                    ticket.request_key,
                    ticket.due_ms,
                    ticket.epoch,
                )
                for ticket in machine.tickets.values()
            ],
            [],  # Filled in from _request_chunks.
            list(machine.sweeps),
            [row for row in machine.lost_holds if _is_current_loss(machine, row)],
            BASE_RULES_VERSION,
            table.token_floor,
            machine.partial_backup_id,
            machine.data_loss and machine.data_loss.copy(),
        )
        self._offset = 0
        self._preserved = PreservedState()
        table.preserved = self._preserved

    def step(self) -> bool:
        """Encode the next chunk of rows. Return false if there was nothing left to encode."""
        start, self._offset = self._offset, self._offset + ROWS_PER_STEP
        if start < len(self._locks):
            preserved_locks, preserved_leases = self._preserved.locks, self._preserved.leases
            rows = [
                preserved_locks.get(lock) or build_lock_row(lock, preserved_leases)
                for lock in self._locks[start : self._offset]
            ]
            self._lock_chunks.append(msgspec.msgpack.encode(rows))
            return True
        if self._reply_blocks:
            block, start, stop = self._reply_blocks.popleft()
            self._request_chunks.append(msgspec.msgpack.encode(block.rows(start, stop)))
            return True
        start = len(self._session_chunks) * ROWS_PER_STEP
        if session_rows := self._session_rows[start : start + ROWS_PER_STEP]:
            self._session_chunks.append(msgspec.msgpack.encode(session_rows))
            return True
        self.close()
        return False

    def close(self) -> None:
        """Detach from the machine. Call this to abandon an unfinished snapshot."""
        self.machine.table.preserved = None

    def parts(self) -> list[bytes]:
        """Return the snapshot as parts whose concatenation is a MessagePack `_Snapshot`.

        Joining a large snapshot is slow, so the caller may want to do it in another thread.
        """
        parts = [_array_header(len(_Snapshot.__struct_fields__))]
        chunks_by_field = {
            "locks": self._lock_chunks,
            "requests": self._request_chunks,
            "sessions": self._session_chunks,
        }
        for name in _Snapshot.__struct_fields__:
            if name in chunks_by_field:
                parts.append(_array_header(len(chunks_by_field[name])))
                for chunk in chunks_by_field[name]:
                    # The MessagePack "bin 32" format.
                    parts += (b"\xc6" + len(chunk).to_bytes(4, "big"), chunk)
            else:
                parts.append(msgspec.msgpack.encode(getattr(self._header, name)))
        return parts


def _array_header(length: int) -> bytes:
    """Return a MessagePack "array 32" header."""
    return b"\xdd" + length.to_bytes(4, "big")


class SnapshotReader:
    """An incremental decoder for a snapshot.

    Call `step` until it returns false. Only then is `machine` complete.
    """

    def __init__(self, data: bytes) -> None:
        self.machine = LockMachine()
        self._steps = self._rebuild(data)

    def step(self) -> bool:
        """Decode the next chunk of rows. Return false once the machine is complete.

        Raises:
            SnapshotError: The data is not a valid snapshot.
        """
        try:
            return next(self._steps, False)
        except (msgspec.DecodeError, KeyError) as error:
            raise SnapshotError(f"cannot decode the lock machine snapshot: {error}") from error

    def _rebuild(self, data: bytes) -> Iterator[bool]:
        snapshot = _decoder.decode(data)
        if not BASE_RULES_VERSION <= snapshot.format <= RULES_VERSION:
            raise SnapshotError(
                f"the snapshot has format {snapshot.format}, expected at most {RULES_VERSION}"
            )
        machine, table = self.machine, self.machine.table
        machine.applied_index = snapshot.applied_index
        machine.next_ticket, machine.epoch = snapshot.next_ticket, snapshot.epoch
        table.now_ms, table.last_token = snapshot.now_ms, snapshot.token
        machine.required_rules = snapshot.format
        table.token_floor = snapshot.token_floor
        machine.partial_backup_id = snapshot.partial_backup_id
        machine.data_loss = snapshot.data_loss
        for waiter_row in snapshot.waiters:
            table.waiters[waiter_row.waiter_id] = Waiter(
                waiter_row.waiter_id,
                waiter_row.client_id,
                waiter_row.lock_requests,
                waiter_row.since_ms,
                waiter_row.ttl_ms,
                dict.fromkeys(waiter_row.tickets),
                waiter_row.options,
                waiter_row.holding,
            )
        for chunk in snapshot.locks:
            locks = [_rebuild_lock(machine, row) for row in _lock_rows_decoder.decode(chunk)]
            yield True
            # Update the client indexes in a separate step. If one client holds every lock, its dict
            # is resized at the same row as the dict of locks, and each resize takes 25 ms at a
            # million entries.
            for lock in locks:
                for hold in lock.iter_holds():
                    table.clients[hold.client_id].add(hold)
            yield True
        for waiter in table.waiters.values():
            client = table.get_or_create_client(waiter.client_id)
            client.waits = client.waits or {}
            client.waits.update({request.lock_name: waiter for request in waiter.lock_requests})
            table.index_holding(waiter)
        for ticket_row in snapshot.tickets:
            ticket = Ticket(
                ticket_row.ticket_id,
                ticket_row.waiter_id,
                ticket_row.request_key,
                ticket_row.due_ms,
                ticket_row.epoch,
            )
            machine.tickets[ticket_row.ticket_id] = ticket
            machine.deadlines.schedule(ticket)
        for chunk in snapshot.requests:
            machine.reply_cache.load(_cache_rows_decoder.decode(chunk))
            yield True
        for chunk in snapshot.sessions:
            machine.reply_cache.sessions.load(_session_rows_decoder.decode(chunk))
            yield True
        machine.sweeps.extend(snapshot.sweeps)
        for until_ms, client_id, lock_name in snapshot.lost:
            client = table.get_or_create_client(client_id)
            client.lost = client.lost or {}
            client.lost[lock_name] = until_ms
            machine.lost_holds.append((until_ms, client_id, lock_name))


def export_holds(data: bytes) -> tuple[int, Iterator[list[RestoredHold]]]:
    """Return a snapshot's last fencing token, and its holds in small groups.

    Holds that are overdue or whose grant was never sent are left out.
    """
    snapshot = _decoder.decode(data)
    return snapshot.token, (
        [
            _export_hold(lock_row, hold_row, snapshot.now_ms)
            for lock_row in _lock_rows_decoder.decode(chunk)
            for hold_row in lock_row.holds
            if hold_row.deliveries and not 0 < hold_row.expires_ms <= snapshot.now_ms
        ]
        for chunk in snapshot.locks
    )


def _export_hold(lock_row: LockRow, row: HoldRow, now_ms: int) -> RestoredHold:
    name, limit = lock_row.name, lock_row.limit
    lock_type = Lock(name, limit).type_of(row.weight)
    request = LockRequest(name, lock_type, row.weight if limit else 0, limit)
    if row.is_reservation:
        options = HoldOptions(row.value, row.expires_ms - now_ms)
        client_id = original_id(row.client_id)
        return RestoredHold(client_id, request, row.token, options=options, is_released=True)
    options = HoldOptions(row.value, max(0, row.keep_until_ms - now_ms))
    return RestoredHold(row.client_id, request, row.token, row.ttl_ms, options)


def dispose(machine: LockMachine) -> Iterator[None]:
    """Free a discarded machine incrementally, yielding between steps.

    Freeing a million locks at once would block the process for a third of a second.
    """
    table = machine.table
    while table.locks:
        for _ in range(min(ROWS_PER_STEP, len(table.locks))):
            _, lock = table.locks.popitem()
            for hold in lock.iter_holds():
                table.clients[hold.client_id].remove(hold)
        yield
    while table.expirations.discard_entries(ROWS_PER_STEP):
        yield


def _is_current_loss(machine: LockMachine, row: tuple[int, str, str]) -> bool:
    """Return whether the client's record still reports this lost hold."""
    until_ms, client_id, lock_name = row
    client = machine.table.clients.get(client_id)
    return client is not None and (client.lost or {}).get(lock_name) == until_ms


def _rebuild_lock(machine: LockMachine, row: LockRow) -> Lock:
    """Rebuild a lock. The caller must still add its holds to their clients' indexes."""
    table = machine.table
    lock = table.locks[row.name] = Lock(row.name, row.limit, free_from_ms=row.free_from_ms)
    for hold_row in row.holds:
        client = table.get_or_create_client(hold_row.client_id)
        hold = Hold(
            lock.name,
            client.client_id,
            hold_row.weight,
            hold_row.token,
            hold_row.first_token,
            hold_row.ttl_ms,
            hold_row.expires_ms,
            hold_row.deliveries,
            hold_row.reap_ms,
            hold_row.value,
            hold_row.keep_until_ms,
            hold_row.is_reservation,
            hold_row.grants,
        )
        lock.add(hold)
        if hold.expires_ms or hold.reap_ms:
            table.schedule(hold)
    lock.conversions = _rebuild_queue(machine, lock, row.conversions)
    lock.queue = _rebuild_queue(machine, lock, row.queue)
    if lock.free_from_ms:
        lock.due_ms = lock.free_from_ms
        table.delays.schedule(lock)
    return lock


def _rebuild_queue(
    machine: LockMachine, lock: Lock, waiter_ids: list[int]
) -> OrderedDict[int, WaitQueueEntry] | None:
    entries: OrderedDict[int, WaitQueueEntry] = OrderedDict()
    for waiter_id in waiter_ids:
        waiter = machine.table.waiters[waiter_id]
        requests_by_name = {request.lock_name: request for request in waiter.lock_requests}
        entries[waiter_id] = WaitQueueEntry(waiter, weight_of(requests_by_name[lock.name]))
    return entries or None
