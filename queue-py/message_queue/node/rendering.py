"""Rendering of messages as JSON.

The JSON is assembled from byte strings, because bodies and headers are already JSON and must be
delivered byte for byte.
"""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import lru_cache

import msgspec
from msgspec.structs import astuple

from message_queue.core.delivery.message import MessageEntry
from message_queue.core.ids import format_batch_receipt, id_bytes, ids_of
from message_queue.core.operations import MAX_RUNS
from message_queue.core.pass_through import (
    PassThrough,
)
from message_queue.transport.step_scheduler import iter_chunks

_YEAR_10000_S = 253_402_300_800  # `datetime` cannot represent this time or later ones.


@lru_cache(maxsize=1024)
def _format_second(second: int) -> bytes:
    return datetime.fromtimestamp(second, UTC).strftime("%Y-%m-%dT%H:%M:%S").encode()


@lru_cache(maxsize=1024)
def format_timestamp(wall_ms: int) -> bytes:
    """Format a time as ISO 8601 with milliseconds. An out-of-range time becomes 1970-01-01."""
    seconds, ms = divmod(wall_ms, 1000)
    if not 0 <= seconds < _YEAR_10000_S:
        return b"1970-01-01T00:00:00.000Z"
    return b"%b.%03dZ" % (_format_second(seconds), ms)


class Slice(msgspec.Struct, gc=False):
    """A run of messages with consecutive log sequence numbers that differ only in their bodies."""

    first: int
    """The log sequence number (LSN) of the first message. The leader adds its tag."""
    queue: str
    epoch: int
    attempt: int
    """The number of this delivery. It forms the receipt together with the leader's `epoch`."""
    counted_attempts: int
    """The attempt count that is shown to consumers."""
    wall_ms: int
    pass_through: PassThrough
    bodies: Sequence[bytes]
    suspect: bool = False
    group: str | None = None
    postponements: int = 0


def slice_of(entry: MessageEntry, body: bytes) -> Slice:
    """Return a slice that holds a single message."""
    return Slice(
        entry.lsn,
        entry.queue,
        entry.epoch,
        entry.attempt,
        entry.counted_attempts,
        entry.wall_ms,
        entry.pass_through,
        (body,),
        entry.suspect,
        entry.group,
        entry.postponements,
    )


def render_message(partition: int, message_slice: Slice, with_receipt: bool) -> bytes:
    """Render the first message of a slice.

    `/consume` includes the receipt, and `/peek` does not.
    """
    message_id, queue = (
        id_bytes(partition, message_slice.first),
        msgspec.json.encode(message_slice.queue),
    )
    return b'{"id":"%b","queue":%b,"body":%b%b' % (
        message_id,
        queue,
        message_slice.bodies[0],
        _render_tail(message_slice, with_receipt),
    )


def render_messages(partition: int, slices: Sequence[Slice]) -> bytes:
    """Render slices as `{"messages":[…]}`, encoding the shared fields once per slice."""
    if len(slices) == 1 and len(slices[0].bodies) == 1:
        return b'{"messages":[%b]}' % render_message(partition, slices[0], with_receipt=True)
    parts = [b'{"messages":[']
    for message_slice in slices:
        count = len(message_slice.bodies)
        if count == 1:
            parts += render_message(partition, message_slice, with_receipt=True), b","
            continue
        middle = b'","queue":%b,"body":' % msgspec.json.encode(message_slice.queue)
        tail = _render_tail(message_slice, with_receipt=True)
        # Repeat a six-piece template, then fill in all IDs and bodies by slice assignment.
        pieces = [b'{"id":"', b"", middle, b"", tail, b","] * count
        pieces[1::6] = ids_of(partition, message_slice.first, count)
        pieces[3::6] = message_slice.bodies
        parts += pieces
    if len(parts) > 1:
        parts.pop()  # Remove the trailing comma.
    parts.append(b"]}")
    return b"".join(parts)


def delivery_receipt(partition: int, slices: Sequence[Slice]) -> str:
    """Return a receipt that acknowledges all the messages in `slices` at once.

    The receipt lists *runs*: consecutive messages with the same epoch and attempt. Return an empty
    string, which means no shared receipt, if there are more than `MAX_RUNS` runs.
    """
    runs: list[tuple[int, int, int, int]] = []  # First LSN, count, epoch and attempt.
    next_lsn = 0
    for message_slice in slices:
        if (
            runs
            and message_slice.first == next_lsn
            and runs[-1][2:] == (message_slice.epoch, message_slice.attempt)
        ):
            first, count, *_ = runs[-1]
            runs[-1] = (
                first,
                count + len(message_slice.bodies),
                message_slice.epoch,
                message_slice.attempt,
            )
        else:
            if len(runs) == MAX_RUNS:
                return ""
            runs.append(
                (
                    message_slice.first,
                    len(message_slice.bodies),
                    message_slice.epoch,
                    message_slice.attempt,
                )
            )
        next_lsn = message_slice.first + len(message_slice.bodies)
    return format_batch_receipt(partition, runs)


def _render_tail(message_slice: Slice, with_receipt: bool) -> bytes:
    """Render the fields that follow a message's body."""
    headers, provenance = astuple(message_slice.pass_through)
    receipt_field = (
        b',"receipt":"%d.%d"' % (message_slice.epoch, message_slice.attempt)
        if with_receipt
        else b""
    )
    extra_fields = b',"suspect":true' if with_receipt and message_slice.suspect else b""
    if with_receipt and message_slice.postponements:
        extra_fields += b',"postponements":%d' % message_slice.postponements
    if message_slice.group is not None:
        extra_fields += b',"group_id":' + msgspec.json.encode(message_slice.group)
    if provenance is not None:
        extra_fields += b"," + provenance
    values = (
        headers or b"{}",
        message_slice.counted_attempts,
        receipt_field,
        format_timestamp(message_slice.wall_ms),
        extra_fields,
    )
    return b',"headers":%b,"attempt":%d%b,"enqueued_at":"%b"%b}' % values


async def encode_json_list(items: Iterable[object]) -> bytes:
    """Encode a list of any length as JSON, yielding to the event loop between chunks."""
    return b"[%b]" % b",".join(
        [msgspec.json.encode(chunk)[1:-1] async for chunk in iter_chunks(items)]
    )
