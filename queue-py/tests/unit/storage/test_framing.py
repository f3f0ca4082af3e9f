"""Tests for scanning frames in a segment that is truncated or corrupted at every byte.

Damage is called torn if no valid frame follows it, as after an interrupted write.
"""

import pytest

from message_queue.storage.segments import (
    HEADER,
    MAX_PAYLOAD_BYTES,
    Damage,
    LogFrame,
    encode_frame,
    scan,
)

PAYLOADS = [b"first", b"x", bytes(range(256)), b"last one"]
LOG = HEADER + b"".join(encode_frame(p) for p in PAYLOADS)
FRAME_ENDS = [
    len(HEADER) + sum(len(encode_frame(p)) for p in PAYLOADS[:n]) for n in range(len(PAYLOADS) + 1)
]


def payloads(data: bytes) -> list[bytes]:
    return [item.payload for item in scan(data) if isinstance(item, LogFrame)]


def damaged_ranges(data: bytes) -> list[Damage]:
    return [item for item in scan(data) if isinstance(item, Damage)]


def test_frames_are_scanned_in_order() -> None:
    assert payloads(LOG) == PAYLOADS
    assert damaged_ranges(LOG) == []


def test_truncation_keeps_complete_frames_and_reports_torn_end() -> None:
    for size in range(len(LOG)):
        data = LOG[:size]
        complete_frames = sum(end <= size for end in FRAME_ENDS[1:])
        assert payloads(data) == PAYLOADS[:complete_frames]
        if size in FRAME_ENDS:
            assert damaged_ranges(data) == []
        else:
            start = FRAME_ENDS[complete_frames] if size >= len(HEADER) else 0
            assert damaged_ranges(data) == [Damage(start, size, torn=True)]


@pytest.mark.parametrize("mask", [0x01, 0x80, 0xFF])
def test_corrupt_byte_is_detected_and_loses_only_its_frame(mask: int) -> None:
    for offset in range(len(LOG)):
        data = bytearray(LOG)
        data[offset] ^= mask
        damaged_frame = sum(end <= offset for end in FRAME_ENDS) - 1
        expected = (
            PAYLOADS
            if damaged_frame < 0
            else PAYLOADS[:damaged_frame] + PAYLOADS[damaged_frame + 1 :]
        )
        assert payloads(bytes(data)) == expected
        [damage] = damaged_ranges(bytes(data))
        assert damage.start <= offset < damage.end
        assert damage.torn == (damaged_frame == len(PAYLOADS) - 1)


def test_frames_after_a_zeroed_range_are_kept() -> None:
    data = LOG[: FRAME_ENDS[1]] + bytes(4096) + LOG[FRAME_ENDS[1] :]
    assert payloads(data) == PAYLOADS
    assert damaged_ranges(data) == [Damage(FRAME_ENDS[1], FRAME_ENDS[1] + 4096, torn=False)]


def test_trailing_zeros_are_a_torn_end() -> None:
    assert damaged_ranges(LOG + bytes(100)) == [Damage(len(LOG), len(LOG) + 100, torn=True)]


def test_large_garbage_range_is_skipped_quickly() -> None:
    garbage = b"\xd6Q\xff\xff\x00\x00" * 100_000
    assert payloads(LOG + garbage + LOG[len(HEADER) :]) == PAYLOADS * 2


def test_empty_and_oversized_payloads_are_rejected() -> None:
    with pytest.raises(ValueError, match="bytes"):
        encode_frame(b"")
    with pytest.raises(ValueError, match="bytes"):
        encode_frame(bytes(MAX_PAYLOAD_BYTES + 1))
