"""The fuzz target for the queue's `/stream`: its WebSocket frames, and the items in them.

The `kind` of a piece is the first byte of its frame, which has the FIN bit and the opcode.
"""

import asyncio
import json
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, cast

import msgspec
from websockets.frames import Close, Frame, Opcode
from websockets.protocol import Protocol, Side

from message_queue.api import frames
from message_queue.api.access import Access
from message_queue.api.stream import Streams
from message_queue.api.websocket import WebSocket
from message_queue.core.ids import format_batch_receipt, message_id, message_uuid, pack_lsn
from message_queue.core.operations import Operation, Produce, Response, Settle
from message_queue.metrics import Metrics
from message_queue.node.responses import definite_failure
from message_queue.node.service import NodeService
from message_queue.transport.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.http.json_body import MAX_DEPTH
from message_queue.vendor.nodekit.http.routes import COMMON_HEADERS
from testkit.fuzz.harness import (
    RAW,
    Case,
    Outcome,
    Piece,
    Splitter,
    check_same_outcome,
    run_ready_callbacks,
    unsplit,
    upgrade_request,
)

CODEC = msgspec.json
MAX_MESSAGE_BYTES = 3000  # The fuzzer's inputs can exceed this.
_FINAL = 0x80
_HEADERS = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}
_UNAVAILABLE = definite_failure("No quorum")


def seeds() -> Iterator[Case]:
    """Yield every kind of item and of frame, and input at the limits."""
    lsn, body = pack_lsn(2, 7), msgspec.Raw('{"a":[1.5,"é\\n",null]}'.encode())
    ids = [message_id(1, lsn + offset) for offset in range(9)]
    batch = {"op": "produce", "queue": "jobs", "messages": [{"body": 1, "headers": {"a": 2}}] * 2}
    items = [
        frames.ProduceItem(queue="jobs", body=body, dedupe_id="a", group_id="b", cid=1),
        frames.PublishItem(topic="news", body=body, headers={"a": msgspec.Raw(b"1")}, cid="two"),
        batch,
        frames.AckItem(message_id=message_uuid(ids[0]), receipt="2.1", more=True, cid=3),
        frames.AckItem(message_ids=ids, receipts=["2.1"] * len(ids), cid=4),
        frames.AckItem(delivery=format_batch_receipt(1, [(lsn, 3, 2, 1)]), cid=5),
        frames.NackItem(message_id=ids[0], receipt="2.1", reason="failed", cid=6),
        frames.ExtendItem(message_id=ids[0], receipt="2.1", visibility_ms=500, cid=7),
        frames.ReleaseItem(ids[0], "2.1", cid=8),
        frames.RevokeItem("jobs", consumer=5, received=1, cid=9),
        [
            frames.SubscribeItem(10, "jobs", credit=1, prefetch=True, consumer=5),
            frames.CreditItem(10, credit=2, cid=11),
            frames.UnsubscribeItem(10, cid=12),
        ],
    ]
    for depth in (MAX_DEPTH - 1, 1200):  # The second one exceeds Python's recursion limit.
        items.append([frames.ProduceItem(queue="a", body=msgspec.Raw(b"[" * depth + b"]" * depth))])
    items.append([0] * (frames.MAX_ITEMS + 1))
    for item in items:
        yield Case([Piece(_FINAL | Opcode.TEXT, CODEC.encode(item))])
    text = CODEC.encode([batch])
    conversation = [
        Piece(Opcode.TEXT, text[:9]),
        Piece(_FINAL | Opcode.PING, b"p" * 125),
        Piece(Opcode.CONT, text[9:20]),
        Piece(_FINAL | Opcode.CONT, text[20:]),
        Piece(_FINAL | Opcode.PONG, b""),
        Piece(_FINAL | Opcode.TEXT, text.ljust(200)),
        Piece(_FINAL | Opcode.CLOSE, Close(1000, "bye").serialize()),
    ]
    yield Case(conversation)
    yield Case(conversation[:-1], is_stalled=True)
    yield Case([Piece(RAW, _encode(piece)) for piece in conversation])
    longest = text.ljust(MAX_MESSAGE_BYTES)
    yield Case([Piece(_FINAL | Opcode.TEXT, longest)])
    yield Case([Piece(Opcode.TEXT, longest[:1500]), Piece(_FINAL | Opcode.CONT, longest[1500:])])
    yield Case([Piece(RAW, b"\x81\xff" + len(text).to_bytes(8) + bytes(4) + text)])


def _encode(piece: Piece) -> bytes:
    """Encode a client's frame. Its mask is fixed, so that a case always has the same traffic."""
    if piece.kind == RAW:
        return piece.payload
    size, mask = len(piece.payload), b"\x01\xfe\x00\x99"
    length = bytes([0x80 | size]) if size < 126 else b"\xfe" + size.to_bytes(2)
    masked = int.from_bytes(piece.payload) ^ int.from_bytes((mask * size)[:size])
    return bytes([piece.kind]) + length + mask + masked.to_bytes(size)


async def check(case: Case) -> int:
    """Serve the traffic as a stream, both in one read and in several."""
    traffic = b"".join(map(_encode, case.pieces))
    whole, whole_responses = await _serve(case, traffic, unsplit)
    split, split_responses = await _serve(case, traffic, case.split)
    check_same_outcome(whole, split)
    assert whole.is_closed or whole_responses == split_responses
    # The node reports any `RecursionError` as deep nesting, which could hide a runaway recursion.
    if any("'error': 'JSON nested too deeply'" in response for response in split_responses):
        assert any(text.count(b"[") + text.count(b"{") > MAX_DEPTH for text in _messages(traffic))
    return len(split.messages) + len(split_responses)


def _parse(traffic: bytes) -> list[Frame]:
    """Return a client's frames up to the first close frame or error."""
    protocol = Protocol(Side.SERVER, max_size=MAX_MESSAGE_BYTES)
    protocol.receive_data(traffic)
    return cast("list[Frame]", protocol.events_received())


def _messages(traffic: bytes) -> Iterator[bytes]:
    """Yield a client's messages, joining their fragments."""
    text = b""
    for frame in _parse(traffic):
        if frame.opcode < Opcode.CLOSE:
            text += frame.data
            if frame.fin:
                yield text
                text = b""


class _UnavailableNode:
    """A `NodeService` that records each operation and fails it. Its queues are empty."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def begin(self, operation: Operation, done: Callable[[Response], None], *_: bool) -> None:
        if isinstance(operation, Produce):
            for message in operation.messages:  # Consumers would receive these bytes unchanged.
                _load_json(message.body)
                _load_json(message.headers or b"{}")
        if not isinstance(operation, Settle):  # The acks of one read are combined by design.
            self.operations.append(operation)
        done(_UNAVAILABLE)

    async def execute(self, operation: Operation) -> Response:
        return _UNAVAILABLE

    async def consume(self, operation: Operation) -> None:
        await asyncio.Event().wait()

    def consume_now(self, operation: Operation) -> None:
        return None


async def _serve(case: Case, traffic: bytes, split: Splitter) -> tuple[Outcome, list[str]]:
    """Return the operations that a stream starts, and its responses in sorted order."""
    node = _UnavailableNode()
    streams = Streams(cast("NodeService", node), Metrics.zero(), MAX_MESSAGE_BYTES, StepScheduler())
    request, transport = upgrade_request(_HEADERS)
    request[COMMON_HEADERS] = ()
    handler = asyncio.create_task(streams.serve(request, Access()))
    await run_ready_callbacks()
    websocket = cast("WebSocket", transport.get_protocol())
    transport.output.clear()
    transport.is_stalled = case.is_stalled

    def check_buffers() -> None:
        unparsed = websocket._protocol.reader.buffer
        assert len(websocket._fragments) + len(unparsed) <= MAX_MESSAGE_BYTES

    await transport.receive(split(traffic), check_buffers)
    await asyncio.sleep(1.5)  # Longer than the close handshake may take.
    await transport.drain()
    outcome = Outcome(node.operations, transport.is_closing())
    transport.close()
    await handler

    client = Protocol(Side.CLIENT, max_size=None)
    client.receive_data(bytes(transport.output))
    assert client.parser_exc is None, "the node has sent an invalid frame"
    assert outcome.is_closed == (client.close_rcvd is not None), "the close frame is missing"
    sent = cast("list[Frame]", client.events_received())
    pings = [frame.data for frame in _parse(traffic) if frame.opcode is Opcode.PING]
    if pings and not outcome.is_closed:
        assert Frame(Opcode.PONG, pings[-1]) in sent, "the last ping has no response"
    responses = [
        repr(item)
        for frame in sent
        if frame.opcode is Opcode.TEXT
        for item in _load_json(bytes(frame.data))
    ]
    return outcome, sorted(responses)


def _load_json(text: bytes) -> Any:
    """Decode strict JSON with the standard library, which shares no code with msgspec."""

    def reject(constant: str) -> NoReturn:
        raise ValueError(f"{constant} is not JSON")

    return json.loads(text.decode(), parse_constant=reject)
