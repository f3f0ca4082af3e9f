"""The wire format of `/stream`, in which a frame is a JSON array of items or a single item.

A request item has an `op`, the fields of the HTTP route with that name, and a correlation ID `cid`
that the client chooses. The response is `{"cid", "status", "body"}`, with the same status and body
as over HTTP. An item without a `cid` gets a response only if it fails, with `"cid":null`.
"""

from collections.abc import Sequence
from typing import Annotated, Final, final

import msgspec
from msgspec import Meta
from websockets.typing import Subprotocol

from message_queue.api.schemas import (
    AckFields,
    Delay,
    ExtendBody,
    IdText,
    NackBody,
    ProduceBody,
    PublishBody,
    ReceiptText,
    Visibility,
    decode_json,
)
from message_queue.core.operations import MAX_BATCH, Name, Response
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.json_body import is_too_deep

SUBPROTOCOL: Final = Subprotocol("message-queue.2")
MAX_ITEMS: Final = 1000
"""Maximum number of items in one frame."""
MAX_CREDIT: Final = MAX_BATCH
"""Maximum credit of a subscription: the number of further messages that the server may send."""

type Cid = Annotated[str, Meta(max_length=64)] | Annotated[int, Meta(ge=0, le=2**53)]
"""A correlation ID, which matches a response to its request."""
type Credit = Annotated[int, Meta(ge=0, le=MAX_CREDIT)]
type ConsumerId = Annotated[int, Meta(ge=1, le=2**53)]
type DeliveryReceipt = Annotated[str, Meta(max_length=6400)]


STREAM_PROTOCOL: Final = """\
Each frame is JSON text that holds an array of items. A client may also send a single item. A
request item has an `op`, a correlation ID `cid` (a string or a number), and the fields of the HTTP
route with that name. The response is `{"cid", "status", "body"}` with that route's status and body,
and `retry_after_s` where it applies. An item without a `cid` gets a response only if it fails, with
`"cid":null`.

* `produce`, `publish`, `nack` and `extend` work like the HTTP routes.
* `ack` works like POST /ack, without `next`. With `"more":true`, the node waits up to 3 ms for an
  ack without it, and stores them all in one commit.
* `release` (`message_id`, `receipt`, `delay_ms?`) returns an unprocessed message without counting
  an attempt. With a delay, the status is 501 if the request would have to pass a node of 0.8.0.
* `subscribe` (`cid`, `queue`, `credit`, `visibility_ms?`, `prefetch?`, `consumer?`) starts a
  subscription. Deliveries arrive as `{"subscription": cid, "messages": […]}`, with messages in the
  format of GET /consume. Each message uses one credit.
* `credit` (`subscription`, `credit`) adds credit to a subscription.
* `unsubscribe` (`subscription`) ends a subscription.
* `revoke` (`queue`, `consumer`, `received`) releases the deliveries that were lost with a
  connection, without counting an attempt. `consumer` is the random number that the client gave to
  `subscribe`, and `received` is the number of deliveries that arrived. The old subscription ends
  with 409, so use a new number for the next one. Any node accepts this item.

With `prefetch`, the client may buffer messages. An expired lease then counts as an attempt only if
the client has sent an `extend` with `"begun":true`. If such a subscription has no `visibility_ms`,
each delivery includes the queue's value, which is raised to at least 100.

A delivery of several messages usually has a `receipt` next to `messages`. The item
`{"op":"ack", "delivery": receipt}` acknowledges them all, on any connection. Its response is the
same as for a single ack. If some messages have since been delivered again, the status is 409 and
`overtaken` lists their IDs. The other messages are still acknowledged.

A subscription continues when the queue's owner changes. Messages that were delivered before a
connection closed stay leased, and the client can settle them on any other connection.

**TRY** cannot open a WebSocket, so it gets 426. On a node without tokens, run this in the browser's
console instead:

```js
const socket = new WebSocket("stream");
socket.onmessage = (event) => console.log(event.data);
socket.onopen = () => socket.send('{"op": "produce", "cid": 1, "queue": "jobs", "body": "hi"}');
```

While a node cannot reach a queue's owner, the queue's subscriptions receive
`{"subscription", "status", "body"}` with the error. Deliveries resume automatically, but another
node may be able to serve them sooner.

The node pings an idle connection every second, and closes it after 30 seconds of silence.

If the client requests the WebSocket subprotocol `message-queue.2`, the first item that it receives
is `{"node", "owners", "max_frame_bytes", "gathers_acks"}`: the node's address, the address of each
partition's owner or null, the limit on a client's frame, and whether `ack` accepts `more`. The item
is repeated whenever an owner changes. Sending requests to the owner saves a network hop.

The limits are 1000 items per frame, 4096 items in flight (429), 1024 subscriptions, and 1000 credit
per subscription. Responses can arrive in any order.

The close code is 1001 if the node is stopping (reconnect to another node), 1003 for a binary frame,
1008 if the token's rights have changed, and 1009 for a frame larger than `--max_body_bytes`. A
stream closes within a few seconds if its token is revoked or its rights change.
"""


@final
class ProduceItem(
    ProduceBody, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="produce"
):
    """A produce request, with the fields of `POST /produce`."""

    cid: Cid | None = None


@final
class PublishItem(
    PublishBody, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="publish"
):
    """A publish request, with the fields of `POST /publish`."""

    cid: Cid | None = None


@final
class AckItem(AckFields, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="ack"):
    """An ack request, with the fields of `POST /ack` other than `next`."""

    delivery: DeliveryReceipt | None = None
    """The receipt of a whole delivery. It replaces the IDs and their receipts."""
    more: bool = False
    """Whether the client continues to work, so that this ack may wait briefly for the next ones."""
    cid: Cid | None = None


class NackItem(NackBody, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="nack"):
    """A nack request, with the fields of `POST /nack`."""

    cid: Cid | None = None


class ExtendItem(ExtendBody, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="extend"):
    """An extend request, with the fields of `POST /extend`.

    `begun` reports that the client has started to process a prefetched message.
    """

    begun: bool = False
    cid: Cid | None = None


class ReleaseItem(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="release"
):
    """A request to return an unprocessed message without counting an attempt."""

    message_id: IdText
    receipt: ReceiptText
    delay_ms: Delay = 0
    cid: Cid | None = None


class SubscribeItem(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="subscribe"
):
    """A request to start a subscription, which is identified by the item's `cid`.

    With `prefetch`, the client may buffer messages. An expired lease then counts as an attempt only
    if the client has extended it with `begun`.
    """

    cid: Cid
    queue: Name
    credit: Credit = 0
    visibility_ms: Visibility | None = None
    prefetch: bool = False
    consumer: ConsumerId | None = None
    """The number by which a later `revoke` identifies this subscription."""


class RevokeItem(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="revoke"
):
    """A request to release a subscription's deliveries after the first `received`."""

    queue: Name
    consumer: ConsumerId
    received: Annotated[int, Meta(ge=0, le=2**53)]
    cid: Cid | None = None


@final
class CreditItem(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="credit"
):
    """A request that allows a subscription to deliver `credit` more messages."""

    subscription: Cid
    credit: Credit
    cid: Cid | None = None


class UnsubscribeItem(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="unsubscribe"
):
    """A request to end a subscription."""

    subscription: Cid
    cid: Cid | None = None


type Item = (
    ProduceItem
    | PublishItem
    | AckItem
    | NackItem
    | ExtendItem
    | ReleaseItem
    | SubscribeItem
    | RevokeItem
    | CreditItem
    | UnsubscribeItem
)


@final
class InvalidItem(msgspec.Struct, frozen=True):
    """An item that could not be decoded. If the whole frame is invalid, `cid` is None."""

    cid: Cid | None
    error: ApiError


class _CidOnly(msgspec.Struct, frozen=True):
    cid: Cid | None = None


_item_decoder: Final[msgspec.json.Decoder[Item]] = msgspec.json.Decoder(Item)
_items_decoder: Final[msgspec.json.Decoder[list[Item]]] = msgspec.json.Decoder(list[Item])
_raw_items_decoder: Final = msgspec.json.Decoder(list[msgspec.Raw])
_cid_decoder: Final = msgspec.json.Decoder(_CidOnly)


def parse(frame: bytes) -> Sequence[Item | InvalidItem]:
    """Decode the items of a frame, in order.

    This never raises. An invalid item is returned as an `InvalidItem` in its place.
    """
    try:
        if not frame.isascii():
            frame.decode()  # Check the encoding, because `msgspec.Raw` does not validate it.
        if frame.lstrip()[:1] != b"[":
            return [_parse_item(frame)]
        items = _items_decoder.decode(frame)
        if len(items) <= MAX_ITEMS and not is_too_deep(frame):
            return items
        raw_items = _raw_items_decoder.decode(frame)
    except msgspec.ValidationError:
        # Decode the items one by one, so that an invalid item does not fail the valid ones.
        try:
            raw_items = _raw_items_decoder.decode(frame)
        except msgspec.DecodeError, RecursionError:
            return [InvalidItem(None, ApiError(400, "Invalid JSON"))]
    except msgspec.DecodeError, UnicodeDecodeError:
        return [InvalidItem(None, ApiError(400, "Invalid JSON"))]
    except RecursionError:
        return [InvalidItem(None, ApiError(400, "JSON nested too deeply"))]
    if len(raw_items) > MAX_ITEMS:
        return [InvalidItem(None, ApiError(400, "Too many items in a frame", limit=MAX_ITEMS))]
    return [_parse_item(bytes(raw)) for raw in raw_items]


def _parse_item(text: bytes) -> Item | InvalidItem:
    try:
        return decode_json(text, _item_decoder)
    except ApiError as error:
        return InvalidItem(_extract_cid(text), error)


def _extract_cid(text: bytes) -> Cid | None:
    """Return the `cid` of an invalid item, or None if it is absent or cannot be decoded."""
    try:
        return _cid_decoder.decode(text).cid
    except msgspec.MsgspecError, RecursionError:
        return None


def encode_response(cid: Cid | None, response: Response) -> bytes:
    """Encode the response to the item with the given `cid`."""
    encoded_cid = msgspec.json.encode(cid)
    if response.retry_after_s:
        return b'{"cid":%b,"status":%d,"retry_after_s":%d,"body":%b}' % (
            encoded_cid,
            response.status,
            response.retry_after_s,
            response.body or b"{}",
        )
    return b'{"cid":%b,"status":%d,"body":%b}' % (
        encoded_cid,
        response.status,
        response.body or b"{}",
    )


def error_response(error: ApiError) -> Response:
    """Convert an `ApiError` into a response."""
    return Response(error.status, msgspec.json.encode({"error": error.error, **error.details}))


def encode_delivery(subscription: Cid, response: Response) -> bytes:
    """Encode a delivery for a subscription from a consume's `{"messages":[…]}` response."""
    encoded_cid = msgspec.json.encode(subscription)
    if response.receipt:
        encoded_cid += b',"receipt":"%b"' % response.receipt.encode()
    # Drop the body's opening brace, so that its fields continue the item's object.
    return b'{"subscription":%b,%b' % (encoded_cid, response.body[1:])


def encode_owners(node: str, owners: Sequence[str | None], max_frame_bytes: int) -> bytes:
    """Encode the item that reports this node's address and the owner of each partition."""
    # Clients of 0.8.0 send `more` in an ack only if they have received `gathers_acks`.
    return msgspec.json.encode(
        {"node": node, "owners": owners, "max_frame_bytes": max_frame_bytes, "gathers_acks": True}
    )


def encode_subscription_error(subscription: Cid, response: Response) -> bytes:
    """Encode a temporary error that keeps a subscription from receiving messages."""
    return b'{"subscription":%b,"status":%d,"body":%b}' % (
        msgspec.json.encode(subscription),
        response.status,
        response.body,
    )
