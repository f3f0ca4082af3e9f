"""Tests that flipped bytes and truncated files cause an error, and never yield wrong data.

An anchor is a checkpoint of the audit log that is stored outside the log. A torn line is an
incomplete last line, such as a crash leaves behind.

By default, every eleventh nonzero byte of the database is flipped. SOAK=1 flips all of them.
"""

import io
import os
import sqlite3
from pathlib import Path

import pytest

from secure_store.config import ConfigError
from secure_store.core.audit import (
    FIRST_MAC,
    AuditEntry,
    Checkpoint,
    LineEncoder,
    VerifyCode,
    verify,
)
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.audit.anchors import AnchorError, AnchorFile, read_anchors
from secure_store.storage.audit.audit_files import raw_lines
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring
from store_support.database import make_database, read_contents

KEY = b"k" * 32
# UnicodeDecodeError occurs if an error message from SQLite quotes a corrupt name.
CORRUPTION_ERRORS = (CorruptDataError, ConfigError, sqlite3.Error, UnicodeDecodeError)
STRIDE = 1 if os.environ.get("SOAK") else 11


def make_chain(count: int) -> tuple[list[bytes], list[Checkpoint]]:
    mac, lines, checkpoints = FIRST_MAC, [], []
    for seq in range(1, count + 1):
        entry = AuditEntry(
            action="set_value",
            addr="127.0.0.1",
            key=f"k{seq}",
            node="n",
            record=seq,
            outcome="allowed",
            request_id=f"r{seq}",
            seq=seq,
            status=200,
            ts="2026-01-01T00:00:00.000Z",
            who="demo:admin",
        )
        line, mac = LineEncoder(KEY).encode(mac, entry)
        lines.append(line)
        checkpoints.append(Checkpoint("log", mac.hex(), "n", seq))
    return lines, checkpoints


def verify_segments(older: bytes | None, newer: bytes, *checkpoints: Checkpoint) -> VerifyCode:
    """Verify a log with two segments. `older` is None if that file has been deleted."""
    return verify([*io.BytesIO(older or b""), *io.BytesIO(newer)], KEY, checkpoints).code


def test_flipped_audit_byte_is_detected_with_or_without_anchor(tmp_path: Path) -> None:
    lines, checkpoints = make_chain(6)
    original = [b"".join(lines[:3]), b"".join(lines[3:])]
    for name, raw in zip(("audit.log.000001", "audit.log"), original, strict=True):
        (tmp_path / name).write_bytes(raw)
    assert list(raw_lines(tmp_path / "audit.log")) == lines
    assert verify_segments(*original) is verify_segments(*original, *checkpoints) is VerifyCode.OK
    for segment_index, raw in enumerate(original):
        for offset in range(len(raw)):
            for bit in (0x01, 0x80) if offset % 5 else (0x20, raw[offset] ^ 0x0A or 0x04):
                flipped = bytearray(raw)
                flipped[offset] ^= bit
                tampered = list(original)
                tampered[segment_index] = bytes(flipped)
                assert verify_segments(*tampered) is not VerifyCode.OK, (segment_index, offset, bit)
                assert verify_segments(*tampered, checkpoints[-1]) is not VerifyCode.OK, (
                    segment_index,
                    offset,
                    bit,
                )


def test_audit_truncation_is_detected_up_to_last_anchor() -> None:
    lines, checkpoints = make_chain(6)
    older_segment, newer_segment = b"".join(lines[:3]), b"".join(lines[3:])
    line_boundaries = {0, len(lines[3]), len(lines[3] + lines[4])}
    for length in range(len(newer_segment)):
        truncated = newer_segment[:length]
        assert verify_segments(older_segment, truncated, checkpoints[-1]) is VerifyCode.CUT
        # A documented limit: without a later anchor, the loss of whole lines goes undetected.
        assert verify_segments(older_segment, truncated) is (
            VerifyCode.OK if length in line_boundaries else VerifyCode.TORN
        )
        assert verify_segments(older_segment, truncated, checkpoints[2]) is (
            VerifyCode.OK if length in line_boundaries else VerifyCode.TORN
        )
    for length in range(len(older_segment)):  # A truncated older segment is never just a torn line.
        assert verify_segments(older_segment[:length], newer_segment) in (
            VerifyCode.DELETE,
            VerifyCode.EDIT,
        ), length
    assert verify_segments(None, newer_segment) is VerifyCode.DELETE


def test_flipped_anchor_byte_is_rejected_or_harmless(tmp_path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    anchors = AnchorFile(tmp_path, "n", keyring.signer.public_key().public_bytes_raw())
    for checkpoint in make_chain(3)[1]:
        signature = keyring.signer.sign(checkpoint.signed_text()).hex()
        anchors.store(
            Checkpoint(
                checkpoint.log_id, checkpoint.mac, checkpoint.node, checkpoint.seq, signature
            )
        )
    raw = anchors.path.read_bytes()
    _, original = read_anchors(anchors.path)
    # Skip the final newline, because a line without one is ignored as torn.
    for offset in range(0, len(raw) - 1, 3):
        flipped = bytearray(raw)
        flipped[offset] ^= 0x04
        anchors.path.write_bytes(bytes(flipped))
        try:
            _, actual = read_anchors(anchors.path)
        except AnchorError, ValueError:
            continue
        assert [anchor.seq for anchor in actual] == [anchor.seq for anchor in original], offset


def test_flipped_database_byte_is_error_or_harmless(tmp_path: Path) -> None:
    database, keyring = make_database(tmp_path)
    expected = read_contents(database)
    database.close()
    raw = (tmp_path / "store.db").read_bytes()
    assert not any(wal.stat().st_size for wal in tmp_path.glob("store.db-wal"))
    nonzero_offsets = [offset for offset, byte in enumerate(raw) if byte]
    copy = tmp_path / "copy.db"
    error_count = 0
    for offset in nonzero_offsets[::STRIDE]:
        flipped = bytearray(raw)
        flipped[offset] ^= 1 << offset % 8
        copy.write_bytes(bytes(flipped))
        try:
            opened = Database(copy, keyring)
            try:
                actual = read_contents(opened)
            finally:
                opened.close()
        except CORRUPTION_ERRORS:
            error_count += 1
            continue
        assert actual == expected, f"byte {offset}: wrong data was read"
    assert error_count > len(nonzero_offsets[::STRIDE]) // 2


@pytest.mark.parametrize("remaining_fraction", [0.2, 0.5, 0.9])
def test_truncated_database_is_error(tmp_path: Path, remaining_fraction: float) -> None:
    database, keyring = make_database(tmp_path)
    database.close()
    path = tmp_path / "store.db"
    raw = path.read_bytes()
    path.write_bytes(raw[: int(len(raw) * remaining_fraction)])
    with pytest.raises(CORRUPTION_ERRORS):
        read_contents(Database(path, keyring))
