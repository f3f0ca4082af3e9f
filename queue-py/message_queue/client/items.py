"""The items that the client exchanges with a node, and the combining of concurrent produces.

An *item* is one JSON object, such as a request or a response. A response is matched to its request
by a correlation ID, `cid`.

A node spends about half as much CPU time on a message in a batch as on a separate request. Produces
for one queue that leave in the same frame are therefore sent as one batch. A batch succeeds or
fails as a whole. Only messages without options are combined, because an option may be invalid.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from message_queue.vendor.nodekit.formats.json_codec import encode

MAX_COMBINED_MESSAGES: Final = 500
MAX_COMBINED_BYTES: Final = 256 * 1024
_PLAIN_PRODUCE_FIELDS: Final = frozenset({"op", "cid", "queue", "body", "dedupe_id"})


class Reply(msgspec.Struct, gc=False):
    """An item from the node: a response, a delivery, a subscription's error, or the owners.

    A response has the status and body of the corresponding HTTP route.
    """

    status: int = 0
    body: dict[str, Any] = {}
    again: bool = False
    """Whether the request was resent, in which case an earlier attempt may have succeeded."""
    cid: int | None = None
    subscription: int | None = None
    messages: list[msgspec.Raw] | None = None
    receipt: str | None = None
    """A receipt for all the messages of a delivery."""
    visibility_ms: int | None = None
    """The queue's lease duration, present if the subscription did not specify one."""
    node: str | None = None
    owners: list[str | None] | None = None
    retry_after_s: float = 1
    """How long the node expects a temporary error to last."""

    @property
    def definite(self) -> bool:
        """Whether this error response guarantees that the request had no effect."""
        return self.body.get("definite") is not False


decode_frame = msgspec.json.Decoder(list[Reply]).decode


class PendingRequest(msgspec.Struct, eq=False):
    """One attempt of a request. `future` receives None if the attempt ends without a response."""

    cid: int
    fields: dict[str, Any]
    item: bytes
    """The encoded form of `fields`."""
    partition: int
    repeatable: bool
    deadline_s: float
    future: asyncio.Future[Reply | None]
    sends: int = 0
    """The number of links that the request was given to."""


def group_produces(
    outgoing: Sequence[bytes | PendingRequest],
) -> list[bytes | list[PendingRequest]]:
    """Return the encoded items, with each group of produces that can be combined as a list.

    No produce moves past another kind of item, so the order within each queue stays the same.
    """
    entries: list[bytes | list[PendingRequest]] = []
    open_groups: dict[str, list[PendingRequest]] = {}
    size = 0
    for request in outgoing:
        if isinstance(request, bytes):
            entries.append(request)
            continue
        fields = request.fields
        is_plain = (
            fields["op"] == "produce"
            and "body" in fields
            and fields.keys() <= _PLAIN_PRODUCE_FIELDS
        )
        size += len(request.item)
        if not is_plain or size > MAX_COMBINED_BYTES:
            open_groups.clear()
            size = len(request.item)
        if not is_plain:
            entries.append(request.item)
            continue
        group = open_groups.get(fields["queue"])
        if group is None or len(group) == MAX_COMBINED_MESSAGES:
            group = open_groups[fields["queue"]] = []
            entries.append(group)
        group.append(request)
    return entries


def encode_combined(cid: int, group: Sequence[PendingRequest]) -> bytes:
    """Encode a group of produces as one batch."""
    messages = [
        {"body": request.fields["body"], "dedupe_id": request.fields.get("dedupe_id")}
        for request in group
    ]
    return encode(
        {"op": "produce", "cid": cid, "queue": group[0].fields["queue"], "messages": messages}
    )


def split_reply(reply: Reply, group: Sequence[PendingRequest]) -> list[Reply] | None:
    """Return the response to each produce in a batch, or None if they must be sent separately.

    A rejected batch has had no effect. Some of its messages may succeed on their own, for example
    if the queue has room for only a few.
    """
    if reply.status >= 500:
        return [msgspec.structs.replace(reply, cid=request.cid) for request in group]
    if reply.status >= 400:
        return None
    replies = [
        Reply(201, {"id": message_id}, cid=request.cid)
        for request, message_id in zip(group, reply.body["ids"], strict=True)
    ]
    for index in reply.body.get("duplicates", ()):
        replies[index].body["duplicate"] = True
    return replies
