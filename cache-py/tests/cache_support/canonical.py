"""Canonical fingerprints of model states, so that equivalent states are explored only once.

Sequence numbers, request IDs, operation IDs and tokens are only compared with others of the same
kind from the same node, so each is replaced by its rank. Times are made relative to the current
time. Nodes with the same role are interchangeable, so the caller takes the smallest fingerprint
over their permutations.

A *machine* is the protocol state of one node. It consists of a cache, whose *lines* are copies of
keys, and a directory for the keys of which the node is the *home* (the node that stores them).
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from mesi_cache.core.cache.line import ClientCall, HomeRequest, Line, PendingWrite, Session
from mesi_cache.core.cache.table import PUTTING, Event
from mesi_cache.core.directory.entry import Copy, DirectoryEntry, QueuedRequest
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import GetM, GetS, Renew, RenewAck
from mesi_cache.core.sequence import EPOCH_SHIFT

# An identifier is tagged with 4 bits for its kind and 4 bits for its node, above its own bits.
_KIND_SHIFT, _NODE_SHIFT = 72, 68
_SEQUENCE, _REQUEST, _OPERATION, _TOKEN = 1, 2, 3, 4
_RANK_GROUP_SHIFT = EPOCH_SHIFT  # Identifiers from different epochs are ranked separately.

type FlatState = list[Any]


class Flattener:
    """A builder that flattens one machine or message into a list, under a renaming of nodes."""

    def __init__(self, names: list[str], renaming: dict[str, str], now_ms: float) -> None:
        self.out: FlatState = []
        self._renaming = renaming
        self._node_index = {name: index for index, name in enumerate(names)}
        self._now_ms = now_ms

    # --- Identifiers and times ---

    def _tag(self, kind: int, node: str, identifier: float) -> Any:
        """Combine an identifier with its kind and node, so that `fingerprint` can rank it.

        Zero and infinity are not real identifiers, so they are returned unchanged.
        """
        if not identifier or identifier == float("inf"):
            return identifier
        return (
            kind << _KIND_SHIFT
            | self._node_index[self._renaming[node]] << _NODE_SHIFT
            | int(identifier)
        )

    def _time_left(self, at_ms: float) -> float:
        """Return the time until `at_ms`, or -1 if it has passed. All past times are equivalent."""
        return at_ms - self._now_ms if at_ms > self._now_ms else -1.0

    def _offset(self, at_ms: float) -> float:
        """Return `at_ms` relative to the current time, keeping past times distinct."""
        return at_ms - self._now_ms

    def _add_unknown_fields(self, obj: Any, known: frozenset[str]) -> None:
        """Append any fields that are not in `known`, without normalizing them."""
        for name in type(obj).__slots__:
            if name not in known:
                self.out.append(repr(getattr(obj, name)))

    # --- Machine and cache ---

    def machine(self, machine: Machine) -> FlatState:
        """Flatten the cache, directory and membership state of `machine`."""
        me, cache, home = machine.settings.me, machine.cache, machine.directory
        self.out += [self._renaming[me], machine.epoch]
        for name, epoch in sorted(
            (self._renaming[n], epoch) for n, epoch in machine.epochs.items()
        ):
            self.out += [name, epoch]
        self.out += ["lines", *cache.lines, "table"]
        for key in sorted(cache.table):
            self._add_line(me, cache.table[key])
        self.out.append("sessions")
        for name in sorted(cache.sessions, key=self._renaming.__getitem__):
            self._add_session(me, name, cache.sessions[name])
        self.out.append("unresolved")
        for call in cache._unresolved.values():
            self._add_call(me, call)
        self.out.append("resends")
        for at_ms, key, event, message_id in cache._resends:
            line = cache.table.get(key)
            if line is not None and _timer_is_live(line, event, message_id):
                self.out += [self._time_left(at_ms), key, event]
        self._add_directory(me, home)
        self._add_membership(machine.membership)
        return self.out

    def _add_membership(self, membership: Any) -> None:
        self.out += [
            "members",
            membership.members.version,
            self._time_left(membership._retry_at_ms),
        ]
        self.out += [str(cursor) for cursor in sorted(membership._cursors.items())]
        self.out += [*sorted(membership._storing), *sorted(membership._fetching)]
        self.out += sorted(map(self._renaming.__getitem__, membership._complete))

    def _add_line(self, me: str, line: Line) -> None:
        record = line.record
        self.out += [
            line.key,
            line.state,
            record.value,
            record.version,
            record.expires_ms,
            self._tag(_SEQUENCE, line.home, line.sequence),
            self._time_left(line.until_ms),
            self._time_left(line.ttl_deadline_ms),
            self._time_left(line.put_until_ms),
            line.session.epoch,
        ]
        for write in line.pending_writes:
            self._add_pending_write(me, write)
        if line.request is not None:
            self._add_request(me, line.home, line.request)
        self.out.append("waiting")
        for call in line.waiting:
            self._add_call(me, call)

    def _add_pending_write(self, me: str, write: PendingWrite) -> None:
        self.out += [
            "pending_write",
            repr(write.outcome),
            repr(write.record),
            self._time_left(write.ttl_deadline_ms),
        ]
        self._add_call(me, write.call)
        for call, outcome in write.dependents:
            self._add_call(me, call)
            self.out.append(repr(outcome))

    def _add_request(self, me: str, home: str, request: HomeRequest) -> None:
        self.out += [
            "request",
            self._tag(_REQUEST, me, request.id),
            self._offset(request.first_sent_ms),
            self._tag(_TOKEN, me, request.first_token),
            self._tag(_SEQUENCE, home, request.invalidated_sequence),
            self._tag(_TOKEN, me, request.cutoff_token),
        ]
        if request.call is not None:
            self._add_call(me, request.call)

    def _add_call(self, me: str, call: ClientCall) -> None:
        self.out += [
            self._tag(_TOKEN, me, call.token),
            call.key,
            repr(call.operation),
            self._tag(_OPERATION, me, call.operation_id),
            self._offset(call.submitted_ms),
            call.missed,
            call.sent,
            call.done,
            repr(call.idempotency_key),
        ]

    def _add_session(self, me: str, home: str, session: Session) -> None:
        self.out += [
            self._renaming[home],
            session.epoch,
            session.line_count,
            self._time_left(session.until_ms),
        ]
        self.out += [self._offset(session.renew_sent_ms), "renewals_in_flight"]
        for request, sent_ms in session.renewals_in_flight.items():
            self.out += [self._tag(_REQUEST, me, request), self._offset(sent_ms)]
        self.out += ["waiting", *session.waiting]

    # --- Directory ---

    def _add_directory(self, me: str, directory: Any) -> None:
        self.out += ["home", self._time_left(directory.grants_from_ms)]
        if directory._possible_holders:
            self.out += [*sorted(map(self._renaming.__getitem__, directory._possible_holders))]
            self.out.append(self._time_left(directory._recall_at_ms))
        for key in sorted(directory.entries):
            self._add_entry(me, directory.entries[key])
        for source in sorted(directory._session_until, key=self._renaming.__getitem__):
            self.out += [self._renaming[source], self._time_left(directory._session_until[source])]
        self.out.append("unacked")
        for source in sorted(directory.unacked, key=self._renaming.__getitem__):
            for key, message in sorted(directory.unacked[source].items()):
                self.out += [self._renaming[source], key]
                self._add_message(me, source, message)
        self.out.append("deferred")
        for request in directory._deferred.values():
            self._add_queued_request(request)
        self.out.append("timers")
        for at_ms, sequence, key in sorted(directory._timers):
            entry = directory.entries.get(key)
            if entry is not None and entry.sequence == sequence:
                self.out += [self._time_left(at_ms), key]
        self._add_applied(directory.applied)
        self.out.append("idempotency")
        for name, _, until_ms, outcome in directory.idempotency.rows():
            self.out += [name, until_ms, repr(outcome)]

    def _add_entry(self, me: str, entry: DirectoryEntry) -> None:
        record = entry.record
        self.out += [
            entry.key,
            entry.state,
            record.value,
            record.version,
            record.expires_ms,
            self._tag(_SEQUENCE, me, entry.sequence),
            "copies",
        ]
        for source in sorted(entry.copies, key=self._renaming.__getitem__):
            self._add_copy(me, source, entry.copies[source])
        if entry.current is not None:
            self.out.append("current")
            self._add_queued_request(entry.current)
        self.out.append("queue")
        for request in entry.queue.values():
            self._add_queued_request(request)
        self.out.append("awaiting_ack")
        for source in sorted(entry.awaiting_ack, key=self._renaming.__getitem__):
            self.out += [self._renaming[source], self._time_left(entry.awaiting_ack[source])]
        self._add_unknown_fields(entry, _ENTRY_FIELDS)

    def _add_copy(self, me: str, source: str, copy: Copy) -> None:
        self.out += [
            self._renaming[source],
            self._tag(_SEQUENCE, me, copy.sequence),
            self._time_left(copy.until_ms),
            copy.epoch,
            self._tag(_REQUEST, source, copy.request_id),
            copy.state,
        ]
        self._add_unknown_fields(copy, _COPY_FIELDS)

    def _add_queued_request(self, request: QueuedRequest) -> None:
        self.out += [self._renaming[request.source], request.epoch, repr(request.result)]
        self._add_message(request.source, "", request.message)
        self._add_unknown_fields(request, _QUEUED_REQUEST_FIELDS)

    def _add_applied(self, applied: Any) -> None:
        self.out.append("applied")
        for source in sorted(applied._floors, key=self._renaming.__getitem__):
            self.out += [
                self._renaming[source],
                self._tag(_OPERATION, source, applied._floors[source]),
            ]
        for source in sorted(applied._outcomes, key=self._renaming.__getitem__):
            for operation_id, outcome in sorted(applied._outcomes[source].items()):
                self.out += [self._tag(_OPERATION, source, operation_id), repr(outcome)]

    # --- Messages ---

    def envelope(self, home: str, source: str, target: str, epoch: int, message: Any) -> FlatState:
        """Flatten a message in flight. `home` is the home of the message's key."""
        self.out += [self._renaming[source], self._renaming[target], epoch]
        self._add_message(source, target, message, home)
        return self.out

    def _add_message(self, source: str, target: str, message: Any, home: str = "") -> None:
        """Flatten a message. A field name has the same meaning in all message types.

        An empty `home` means that `source` is the home.
        """
        home = home or source
        cache = target if home == source else source
        if isinstance(message, GetS | GetM | Renew):
            cache = source
        elif isinstance(message, RenewAck):
            cache = target
        self.out.append(type(message).__name__)
        for name in message.__struct_fields__:
            value = getattr(message, name)
            match name:
                case "sequence":
                    self.out.append(self._tag(_SEQUENCE, home, value))
                case "request_id":
                    self.out.append(self._tag(_REQUEST, cache, value))
                case "operation_id" | "floor":
                    self.out.append(self._tag(_OPERATION, cache, value))
                case "caused_by":
                    pass  # Used only for logging.
                case "pending":
                    for pending in value:
                        self._add_message(home, cache, pending, home)
                case _:
                    is_struct = isinstance(value, msgspec.Struct)
                    self.out.append(repr(value) if is_struct else value)


_ENTRY_FIELDS = frozenset(DirectoryEntry.__slots__)
_COPY_FIELDS = frozenset(Copy.__slots__)
_QUEUED_REQUEST_FIELDS = frozenset(QueuedRequest.__slots__)


def _timer_is_live(line: Line, event: Event, message_id: int) -> bool:
    """Return whether this resend timer would still have an effect."""
    match event:
        case Event.LOAD:
            return line.request is not None and line.request.id == message_id
        case Event.EVICT:
            return line.state in PUTTING and line.sequence == message_id
        case _:
            return bool(line.pending_writes)


def fingerprint(
    machines: Iterable[FlatState], messages: Iterable[FlatState], extra: FlatState
) -> int:
    """Hash a state, with identifiers replaced by their ranks and message order ignored."""
    machines, messages = list(machines), list(messages)
    min_tagged = 1 << _KIND_SHIFT
    identifiers = {
        leaf
        for flat in (*machines, *messages, extra)
        for leaf in flat
        if type(leaf) is int and leaf >= min_tagged
    }
    # Ranks start at 1 in each group of identifiers with the same kind, node and epoch.
    ranks: dict[int, int] = {}
    group, rank = -1, 0
    for identifier in sorted(identifiers):
        rank = rank + 1 if identifier >> _RANK_GROUP_SHIFT == group else 1
        group = identifier >> _RANK_GROUP_SHIFT
        ranks[identifier] = (group << 8) + rank
    rank_of = ranks.get

    def by_rank(flat: FlatState) -> tuple[Any, ...]:
        return tuple([rank_of(x, x) if type(x) is int else x for x in flat])

    unordered = sorted(map(repr, map(by_rank, messages)))
    return hash((tuple(map(by_rank, machines)), tuple(unordered), by_rank(extra)))
