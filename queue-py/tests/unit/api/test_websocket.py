"""Tests of the WebSocket frame parser, with fragmented and invalid input."""

import random

import pytest
from aiohttp import WSCloseCode

from message_queue.api.websocket import (
    BINARY,
    CLOSE,
    CONTINUATION,
    PING,
    TEXT,
    FrameReader,
    ProtocolError,
    encode_frame,
)


def masked_frame(
    payload: bytes, opcode: int, mask: bytes = b"\x01\xfe\x00\x99", last: bool = True
) -> bytes:
    """Encode a masked frame, as a client sends it. If `last` is false, the FIN bit is cleared."""
    unmasked_frame = encode_frame(payload, opcode)
    header = unmasked_frame[: len(unmasked_frame) - len(payload)]
    first_byte = header[0] if last else header[0] & 0x7F
    masked_payload = bytes(byte ^ mask[offset % 4] for offset, byte in enumerate(payload))
    return bytes((first_byte, header[1] | 0x80)) + header[2:] + mask + masked_payload


def test_frames_are_parsed_from_arbitrary_chunks() -> None:
    rng = random.Random(7)
    sent = []
    for size in (0, 1, 2, 125, 126, 127, 300, 65_535, 65_536, 70_001):
        mask = rng.choice((b"\0\0\0\0", rng.randbytes(4)))
        sent.append((rng.choice((TEXT, BINARY)), rng.randbytes(size), mask))
    stream = b"".join(masked_frame(payload, opcode, mask) for opcode, payload, mask in sent)
    for max_chunk in (1, 3, 7, 1000, 1 << 20):
        reader, received, offset = FrameReader(1 << 20), [], 0
        while offset < len(stream):
            chunk_size = rng.randint(1, max_chunk) if max_chunk > 1 or offset < 3000 else 5000
            received += reader.feed(stream[offset : offset + chunk_size])
            offset += chunk_size
        assert received == [(opcode, payload) for opcode, payload, _ in sent]


def test_fragmented_message_is_reassembled_around_ping() -> None:
    reader = FrameReader(10)
    assert reader.feed(masked_frame(b"abc", TEXT, last=False)) == []
    assert reader.feed(masked_frame(b"now", PING)) == [(PING, b"now")]
    assert reader.feed(masked_frame(b"", CONTINUATION, last=False)) == []
    assert reader.feed(masked_frame(b"def", CONTINUATION) + masked_frame(b"x", BINARY)) == [
        (TEXT, b"abcdef"),
        (BINARY, b"x"),
    ]


def test_valid_close_payloads_are_accepted() -> None:
    for payload in (b"", b"\x03\xe8", b"\x0f\xa1" + "é".encode()):
        reader = FrameReader(10)
        assert reader.feed(masked_frame(payload, CLOSE)) == [(CLOSE, payload)]


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (encode_frame(b"plain", TEXT) + b"....", WSCloseCode.PROTOCOL_ERROR),  # Not masked.
        (b"\xc1\x80....", WSCloseCode.PROTOCOL_ERROR),  # A reserved bit is set.
        (b"\x83\x80....", WSCloseCode.PROTOCOL_ERROR),  # A reserved opcode.
        (masked_frame(b"x" * 126, PING), WSCloseCode.PROTOCOL_ERROR),
        (masked_frame(b"", CLOSE, last=False), WSCloseCode.PROTOCOL_ERROR),
        (masked_frame(b"\x03", CLOSE), WSCloseCode.PROTOCOL_ERROR),
        *(
            (masked_frame(code.to_bytes(2, "big"), CLOSE), WSCloseCode.PROTOCOL_ERROR)
            for code in (0, 999, 1004, 1005, 1006, 1015, 2999, 5000)
        ),
        (masked_frame(b"\x03\xe8\xff", CLOSE), WSCloseCode.INVALID_TEXT),
        (masked_frame(b"", CONTINUATION), WSCloseCode.PROTOCOL_ERROR),
        (
            masked_frame(b"a", TEXT, last=False) + masked_frame(b"b", TEXT),
            WSCloseCode.PROTOCOL_ERROR,
        ),
        (masked_frame(b"x" * 101, TEXT), WSCloseCode.MESSAGE_TOO_BIG),
        (b"\x81\xff" + b"\x7f" * 12, WSCloseCode.MESSAGE_TOO_BIG),  # A huge 64-bit length.
        (
            masked_frame(b"x" * 60, TEXT, last=False) + masked_frame(b"x" * 60, CONTINUATION),
            WSCloseCode.MESSAGE_TOO_BIG,
        ),
    ],
)
def test_protocol_violation_raises_with_close_code(data: bytes, code: int) -> None:
    reader = FrameReader(100)
    with pytest.raises(ProtocolError) as exc_info:
        reader.feed(data)
    assert exc_info.value.code == code
