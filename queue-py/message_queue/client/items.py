"""The items that the client exchanges with a node.

An *item* is one JSON object, such as a request or a response. A response is matched to its request
by a correlation ID, `cid`.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec

from message_queue.client._deadlines import Deadline
from message_queue.vendor.nodekit.formats.json_codec import encode

MAX_FRAME_BYTES = 512 * 1024  # For the client's own frames. A node may report a lower limit.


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
    node: str = ""
    owners: list[str | None] | None = None
    max_frame_bytes: int = MAX_FRAME_BYTES

    @property
    def definite(self) -> bool:
        """Whether this error response guarantees that the request had no effect."""
        return self.body.get("definite") is not False


decode_frame = msgspec.json.Decoder(list[Reply]).decode


class StaleItem(Exception):
    """A request has ended early because of `is_stale`. Its caller may send a new item instead.

    Attributes:
        in_doubt: Whether an earlier attempt may have taken effect.
    """

    def __init__(self, in_doubt: bool) -> None:
        super().__init__()
        self.in_doubt = in_doubt


class PendingRequest(msgspec.Struct, eq=False):
    """One attempt of a request. `future` receives None if the attempt ends without a response."""

    cid: int
    item: bytes
    partition: int
    repeatable: bool
    deadline: Deadline
    future: asyncio.Future[Reply | None]
    is_stale: Callable[[], bool] | None = None
    """Returns whether the item must no longer be sent."""
    top_up: Callable[[], dict[str, Any] | None] | None = None
    """Called once, just before the item is first written. It may return a larger item instead."""
    sends: int = 0
    """The number of links that the request was given to."""

    def final_item(self) -> bytes:
        """Return the item to write now."""
        top_up, self.top_up = self.top_up, None
        if top_up and self.sends == 1 and not self.future.done() and (fields := top_up()):
            self.item = encode(fields | {"cid": self.cid})
        return self.item
