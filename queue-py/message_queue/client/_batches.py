"""The combining of consecutive produces or publishes into one item, and its reversal.

A node stores a batch as a whole or not at all, and spends about half as much CPU time on each of
its messages as on a separate request.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from message_queue.client._deadlines import Deadline
from message_queue.client.items import Reply
from message_queue.vendor.nodekit.formats.json_codec import encode

MAX_MESSAGES: Final = 1000
ENVELOPE_BYTES: Final = 2048
"""Room for the fields of a batch other than its messages."""
_ENVELOPE_FIELDS: Final = ("op", "queue", "topic")


class Call(msgspec.Struct, eq=False):
    """A produce or publish of one message or of several."""

    item: dict[str, Any]
    repeatable: bool
    timeout_s: float
    deadline: Deadline
    future: asyncio.Future[Reply]
    in_doubt: bool = False
    """Whether an earlier attempt may have taken effect."""

    @property
    def message_count(self) -> int:
        """The number of messages."""
        return len(self.item["messages"]) if "messages" in self.item else 1

    def encode_messages(self) -> bytes:
        """Return the call's messages as elements of a JSON array."""
        if "messages" in self.item:
            return encode(self.item["messages"])[1:-1]
        message = self.item.copy()
        for name in (*_ENVELOPE_FIELDS, "cid"):
            message.pop(name, None)
        return encode(message)


def combine(calls: Iterable[Call], max_bytes: int) -> tuple[list[Call], dict[str, Any]]:
    """Return the first calls that fit into one item, which is at least one, and that item."""
    batch: list[Call] = []
    parts: list[bytes] = []
    size, count = ENVELOPE_BYTES, 0
    for call in calls:
        part = call.encode_messages()
        size, count = size + len(part) + 1, count + call.message_count
        fits = size <= max_bytes and count <= MAX_MESSAGES
        if batch and not (fits and part and parts[0] and call.repeatable == batch[0].repeatable):
            break
        batch.append(call)
        parts.append(part)
    first = batch[0].item
    if len(batch) == 1:
        return batch, first
    item = {name: first[name] for name in _ENVELOPE_FIELDS if name in first}
    return batch, item | {"messages": msgspec.Raw(b"[%b]" % b",".join(parts))}


def split_reply(reply: Reply, batch: Sequence[Call]) -> Iterator[Reply]:
    """Yield the response that each call of an accepted batch would have received alone."""
    body, end = reply.body, 0
    duplicates, ids = set(body.get("duplicates", ())), body.get("ids")
    copies = body.get("copies_per_message")
    for call in batch:
        start, end = end, end + call.message_count
        result: dict[str, Any]
        is_duplicate = bool(duplicates) and not duplicates.isdisjoint(range(start, end))
        if ids is None and copies is not None:
            total = sum(copies[start:end])
            result = {"copies": total, "duplicate": is_duplicate and not total}
        elif "messages" in call.item:
            result = {"ids": body["ids"][start:end]}
        else:
            result = {"id": body["ids"][start], "duplicate": is_duplicate}
        yield Reply(reply.status, result, reply.again)
