"""The consumer leases that a leader shares with its followers, so that a successor honors them.

Each message to the followers replaces the previous one, and so lists all leases and delays. Most of
them have not changed. The leader therefore keeps each one encoded, and only concatenates them.
"""

from collections.abc import Iterable
from itertools import accumulate, chain, islice
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from message_queue.core.delivery.in_flight import InFlightBatch
from message_queue.core.delivery.message import DELAYED, LEASED, MessageEntry
from message_queue.core.ids import LSN_MASK
from message_queue.core.operations import Ticket

MAX_LEASES = 20_000
"""The maximum number of messages whose leases are shared with followers.

Any others are redelivered early after a failover, which is cheaper than sharing them.
"""
SHARED_LEASE_BYTES = 150
"""The memory that the encoding of one entry's lease takes."""
_ARRAY_32 = b"\xdd"
"""The MessagePack type of an array whose length follows in four bytes."""


class Lease(Struct, frozen=True, array_like=True, gc=False):
    """The latest delivery of a held message, or of consecutive messages delivered together.

    The leader sends these to its followers so that a failover causes few redeliveries. They are
    never stored and may be lost or late. A successor honors the leases and attempt counts that it
    has received, and treats all other messages as never delivered. Times are in cluster time.
    """

    lsn: int
    """The LSN of the first message."""
    epoch: int
    """The epoch of the delivery. Together with `attempt`, it forms the receipt."""
    attempt: int
    """The number of deliveries so far, including the `unseen` ones."""
    due_ms: int
    """When the lease expires, or 0 if it has already ended."""
    leased_ms: int
    """When the lease began."""
    unseen: int = 0
    """The number of deliveries in which no work began. It never exceeds `attempt`."""
    count: Annotated[int, Meta(ge=1, le=1024)] = 1
    """The number of consecutive messages that the lease covers."""
    prefetched: bool = False
    """Whether the consumer has not reported starting work (see `MessageEntry.prefetched`)."""
    ticket: Ticket | None = None
    """The label by which the delivery can be revoked, or None if it has none."""
    high_bits: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """In the encoded form, the bits of `lsn` that do not fit a MessagePack integer."""
    delayed_until_ms: int = 0
    """When the delay of a nack or a postponement ends, or 0 if the message is not delayed."""
    postponements: int = 0
    """As in `MessageEntry`."""
    extended_ms: int = 0
    """As in `MessageEntry`."""


_decoder = msgspec.msgpack.Decoder(list[Lease])


class SharedLeases:
    """The encoded lease of each entry of a partition that was delivered at least once."""

    def __init__(self) -> None:
        self.has_changed = False
        """Whether an entry or an in-flight batch has changed since the last `encode`."""
        self._stale: dict[int, MessageEntry] = {}
        """The entries that the next `encode` must encode, by LSN."""
        self._leased: dict[int, bytes] = {}
        """The encodings of the entries that were LEASED, by LSN."""
        self._returned: dict[int, bytes] = {}
        """The encodings of the other entries, which carry attempt counts and delays."""

    def update(self, entry: MessageEntry) -> None:
        """Record that an entry changes in this step."""
        self._stale[entry.lsn] = entry
        self.has_changed = True

    def remove(self, lsn: int) -> None:
        """Forget an entry that is no longer held."""
        for entries in (self._stale, self._leased, self._returned):
            entries.pop(lsn, None)
        self.has_changed = True

    def possibly_leased(self) -> list[int]:
        """Return the LSNs of all LEASED entries, and of those that have changed recently."""
        return [*self._leased | self._stale]

    def encode(self, batches: Iterable[InFlightBatch]) -> bytes:
        """Encode the leases of `batches` and of the entries, for at most `MAX_LEASES` messages."""
        for lsn, entry in self._stale.items():
            is_leased = entry.state is LEASED
            (self._returned if is_leased else self._leased).pop(lsn, None)
            (self._leased if is_leased else self._returned)[lsn] = _encode(_entry_lease(entry))
        self._stale, self.has_changed = {}, False
        leases: list[bytes] = []
        remaining = MAX_LEASES
        for batch in batches:
            if (remaining := remaining - batch.count) < 0:
                break
            leases.append(_encode(_batch_lease(batch)))
        # A successor that lacks a lease gives a running job to a second consumer, which is worse
        # than ending a delay early.
        leases += islice(chain(self._leased.values(), self._returned.values()), max(0, remaining))
        return b"".join([_ARRAY_32, len(leases).to_bytes(4), *leases])


def _batch_lease(batch: InFlightBatch) -> Lease:
    return Lease(
        batch.first,
        batch.epoch,
        attempt=1,
        due_ms=0 if batch.settling else batch.due_ms,
        leased_ms=batch.leased_ms,
        count=batch.count,
        prefetched=batch.prefetched,
        ticket=batch.ticket,
    )


def _entry_lease(entry: MessageEntry) -> Lease:
    return Lease(
        entry.lsn,
        entry.epoch,
        entry.attempt,
        due_ms=entry.due_ms if entry.state is LEASED else 0,
        leased_ms=entry.leased_ms,
        unseen=entry.unseen,
        prefetched=entry.prefetched,
        ticket=entry.ticket,
        delayed_until_ms=entry.due_ms if entry.state is DELAYED else 0,
        postponements=entry.postponements,
        extended_ms=entry.extended_ms,
    )


def _encode(lease: Lease) -> bytes:
    if lease.lsn > LSN_MASK:
        lease = replace(lease, lsn=lease.lsn & LSN_MASK, high_bits=lease.lsn >> 64)
    return msgspec.msgpack.encode(lease)


def decode_leases(raw: bytes) -> list[Lease]:
    """Decode the output of `SharedLeases.encode`, for at most `MAX_LEASES` messages.

    Invalid input yields no leases, so the messages are merely redelivered early.
    """
    if not raw:
        return []
    try:
        leases = _decoder.decode(raw)
    except msgspec.MsgspecError:
        return []
    running_totals = accumulate([lease.count for lease in leases])
    return [
        replace(lease, lsn=lease.high_bits << 64 | lease.lsn) if lease.high_bits else lease
        for lease, total in zip(leases, running_totals, strict=True)
        if total <= MAX_LEASES
    ]
