"""Tests of the server side of a WebSocket, with fragmented and invalid input."""

import asyncio
import json
import random

import pytest
from websockets.frames import CloseCode, Frame, Opcode
from websockets.protocol import Protocol, Side

from message_queue.api.frames import SUBPROTOCOL
from message_queue.api.websocket import WebSocket
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.routes import COMMON_HEADERS
from testkit.fuzz.harness import upgrade_request

CONT, TEXT, BINARY, CLOSE, PING, PONG = Opcode
HANDSHAKE = {
    "Upgrade": "websocket",
    "Connection": "keep-alive, Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",  # From RFC 6455, 1.3.
}


class Connection:
    """A `WebSocket` on a transport in memory."""

    def __init__(self, max_bytes: int = 100, headers: dict[str, str] = HANDSHAKE) -> None:
        request, self.transport = upgrade_request(headers)
        request[COMMON_HEADERS] = (("X-Request-Id", "r1"),)
        self.messages: list[bytes] = []
        self.server = WebSocket(
            request,
            self.messages.append,
            lambda: None,
            max_bytes=max_bytes,
            heartbeat_s=60,
            subprotocol=SUBPROTOCOL,
        )
        self.response = self._take_output()
        self.client = Protocol(Side.CLIENT)

    def _take_output(self):
        output = bytes(self.transport.output)
        self.transport.output.clear()
        return output

    def exchange(self, data: bytes) -> list[Frame]:
        """Pass bytes to the server, and return the frames that it has written."""
        self.server.data_received(data)
        self.client.receive_data(self._take_output())
        return self.client.events_received()


def masked_frame(payload: bytes, opcode: int, last: bool = True) -> bytes:
    """Encode a client's frame, even an invalid one. If `last` is false, the FIN bit is cleared."""
    frame = Frame(BINARY, payload).serialize(mask=True)
    return bytes([opcode | 0x80 if last else opcode]) + frame[1:]


async def test_handshake_selects_subprotocol_and_no_extension() -> None:
    offers = {
        "Sec-WebSocket-Protocol": f"other, {SUBPROTOCOL}",
        "Sec-WebSocket-Extensions": "permessage-deflate",
        "X-Consumer": "w\udcffrker",  # aiohttp decodes an invalid byte in this way.
    }
    response = Connection(headers=HANDSHAKE | offers).response
    assert response.startswith(b"HTTP/1.1 101 ")
    assert b"\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n" in response
    assert b"\r\nSec-WebSocket-Protocol: message-queue.2\r\n" in response
    assert b"\r\nX-Request-Id: r1\r\n" in response
    assert b"Extensions" not in response
    assert b"Sec-WebSocket-Protocol" not in Connection().response


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        ({"Connection": "close"}, "Expected Connection: Upgrade"),
        ({"Sec-WebSocket-Version": "8"}, "Unsupported WebSocket version"),
        ({"Sec-WebSocket-Key": "c2hvcnQ="}, "Bad Sec-WebSocket-Key"),
        ({"Sec-WebSocket-Key": "\udcff"}, "Bad Sec-WebSocket-Key"),
        ({"Sec-WebSocket-Protocol": "a b"}, "Invalid WebSocket handshake"),
    ],
)
async def test_invalid_handshake_is_rejected(headers: dict[str, str], error: str) -> None:
    with pytest.raises(ApiError) as exc_info:
        Connection(headers=HANDSHAKE | headers)
    body = json.loads(exc_info.value.to_json())
    assert (exc_info.value.status, body["error"]) == (400, error)
    assert next(iter(headers)) in body["detail"]


async def test_messages_are_parsed_from_arbitrary_chunks() -> None:
    rng = random.Random(7)
    sent = [rng.randbytes(size) for size in (0, 1, 2, 125, 126, 127, 300, 65_535, 65_536, 70_001)]
    stream = b"".join(masked_frame(payload, TEXT) for payload in sent)
    for max_chunk in (1, 7, 1000, 1 << 20):
        connection, offset = Connection(70_001), 0
        while offset < len(stream):
            chunk_size = rng.randint(1, max_chunk) if offset < 3000 else 5000
            connection.exchange(stream[offset : offset + chunk_size])
            offset += chunk_size
        assert connection.messages == sent


async def test_fragmented_message_is_reassembled_around_ping() -> None:
    connection = Connection(10)
    connection.exchange(masked_frame(b"abc", TEXT, last=False))
    assert connection.exchange(masked_frame(b"now", PING)) == [Frame(PONG, b"now")]
    connection.exchange(masked_frame(b"", CONT, last=False))
    connection.exchange(masked_frame(b"def", CONT) + masked_frame(b"x", TEXT))
    assert connection.messages == [b"abcdef", b"x"]


async def test_incomplete_frame_gets_unsolicited_pong() -> None:
    assert Connection().exchange(masked_frame(b"abc", TEXT)[:-1]) == [Frame(PONG, b"")]


async def test_only_last_ping_gets_pong_while_buffer_is_full() -> None:
    connection = Connection()
    connection.server.pause_writing()
    assert connection.exchange(masked_frame(b"1", PING) + masked_frame(b"2", PING)) == []
    assert connection.exchange(b"\x81") == []
    connection.server.resume_writing()
    assert connection.transport.output == Frame(PONG, b"2").serialize(mask=False)


@pytest.mark.parametrize("payload", [b"", b"\x03\xe8", b"\x0f\xa1" + "é".encode()])
async def test_close_is_echoed_after_earlier_messages_are_handled(payload: bytes) -> None:
    connection = Connection()
    data = masked_frame(b"a", TEXT) + masked_frame(payload, CLOSE) + masked_frame(b"b", TEXT)
    assert connection.exchange(data) == [Frame(CLOSE, payload)]
    assert connection.messages == [b"a"]
    assert not connection.server.send(b"late")
    await asyncio.wait_for(connection.server.wait_closed(), 20)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (Frame(TEXT, b"plain").serialize(mask=False), CloseCode.PROTOCOL_ERROR),
        (b"\xc1\x80....", CloseCode.PROTOCOL_ERROR),  # A reserved bit is set.
        (b"\x83\x80....", CloseCode.PROTOCOL_ERROR),  # A reserved opcode.
        (masked_frame(b"x" * 126, PING), CloseCode.PROTOCOL_ERROR),
        (masked_frame(b"", CLOSE, last=False), CloseCode.PROTOCOL_ERROR),
        (masked_frame(b"\x03", CLOSE), CloseCode.PROTOCOL_ERROR),
        *(
            (masked_frame(code.to_bytes(2), CLOSE), CloseCode.PROTOCOL_ERROR)
            for code in (0, 999, 1004, 1005, 1006, 1015, 2999, 5000)
        ),
        (masked_frame(b"\x03\xe8\xff", CLOSE), CloseCode.INVALID_DATA),
        (masked_frame(b"", CONT), CloseCode.PROTOCOL_ERROR),
        (masked_frame(b"a", TEXT, last=False) + masked_frame(b"b", TEXT), CloseCode.PROTOCOL_ERROR),
        (masked_frame(b"a", BINARY), CloseCode.UNSUPPORTED_DATA),
        (
            masked_frame(b"a", BINARY, last=False) + masked_frame(b"b", CONT),
            CloseCode.UNSUPPORTED_DATA,
        ),
        (masked_frame(b"x" * 201, TEXT), CloseCode.MESSAGE_TOO_BIG),
        (b"\x81\xff" + b"\x7f" * 12, CloseCode.MESSAGE_TOO_BIG),  # A huge 64-bit length.
        (
            masked_frame(b"x" * 120, TEXT, last=False) + masked_frame(b"x" * 120, CONT),
            CloseCode.MESSAGE_TOO_BIG,
        ),
    ],
    ids=lambda value: value.name if isinstance(value, CloseCode) else "",
)
async def test_rejected_frame_closes_connection_with_code(data: bytes, code: CloseCode) -> None:
    connection = Connection(200)
    connection.exchange(data + masked_frame(b"later", TEXT))
    assert connection.client.close_rcvd.code == code
    assert connection.messages == []
    assert not connection.server.send(b"late")
