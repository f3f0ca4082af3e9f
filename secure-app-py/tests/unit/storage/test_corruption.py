"""Tests that flipped bytes and truncated files cause an error, and never yield wrong data.

By default, every eleventh nonzero byte of the database is flipped. SOAK=1 flips all of them.
"""

from __future__ import annotations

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
from secure_store.core.kv import CorruptDataError
from secure_store.storage.anchors import AnchorError, AnchorFile, read_anchors
from secure_store.storage.audit_files import raw_lines
from secure_store.storage.database import Database
from secure_store.storage.keyring import Keyring
from store_support.database import make_database, read_contents

KEY = b"k" * 32
BROKEN = (
    CorruptDataError,
    ConfigError,
    sqlite3.Error,
    UnicodeDecodeError,
)  # SQLite's messages may quote corrupt names.
STRIDE = 1 if os.environ.get("SOAK") else 11


def chain(count: int) -> tuple[list[bytes], list[Checkpoint]]:
    mac, lines, heads = FIRST_MAC, [], []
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
        heads.append(Checkpoint("log", mac.hex(), "n", seq))
    return lines, heads


def judge(older: bytes | None, newer: bytes, *heads: Checkpoint) -> VerifyCode:
    """Verify a log with two segments. `older` is None if that file has been deleted."""
    return verify([*io.BytesIO(older or b""), *io.BytesIO(newer)], KEY, heads).code


def test_every_flipped_byte_of_the_audit_files_is_found_anchored_or_not(tmp_path: Path) -> None:
    lines, heads = chain(6)
    whole = [b"".join(lines[:3]), b"".join(lines[3:])]
    for name, raw in zip(("audit.log.000001", "audit.log"), whole, strict=True):
        (tmp_path / name).write_bytes(raw)
    assert list(raw_lines(tmp_path / "audit.log")) == lines
    assert judge(*whole) is judge(*whole, *heads) is VerifyCode.OK
    for which, raw in enumerate(whole):
        for at in range(len(raw)):
            for bit in (0x01, 0x80) if at % 5 else (0x20, raw[at] ^ 0x0A or 0x04):
                flipped = bytearray(raw)
                flipped[at] ^= bit
                found = list(whole)
                found[which] = bytes(flipped)
                assert judge(*found) is not VerifyCode.OK, (which, at, bit)
                assert judge(*found, heads[-1]) is not VerifyCode.OK, (which, at, bit)


def test_every_cut_of_the_audit_files_is_found_up_to_the_last_anchor() -> None:
    lines, heads = chain(6)
    first, raw = b"".join(lines[:3]), b"".join(lines[3:])
    borders = {0, len(lines[3]), len(lines[3] + lines[4])}
    for keep in range(len(raw)):
        cut = raw[:keep]
        assert judge(first, cut, heads[-1]) is VerifyCode.CUT
        # A documented limit: without a later anchor, the loss of whole lines goes undetected.
        assert judge(first, cut) is (VerifyCode.OK if keep in borders else VerifyCode.TORN)
        assert judge(first, cut, heads[2]) is (
            VerifyCode.OK if keep in borders else VerifyCode.TORN
        )
    for keep in range(len(first)):  # A truncated older segment is never just a torn line.
        assert judge(first[:keep], raw) in (VerifyCode.DELETE, VerifyCode.EDIT), keep
    assert judge(None, raw) is VerifyCode.DELETE


def test_every_flipped_byte_of_the_anchors_is_refused_or_takes_nothing_away(tmp_path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    anchors = AnchorFile(tmp_path, "n", keyring.signer.public_key().public_bytes_raw())
    for head in chain(3)[1]:
        signature = keyring.signer.sign(head.signed_text()).hex()
        anchors.store(Checkpoint(head.log_id, head.mac, head.node, head.seq, signature))
    raw = anchors.path.read_bytes()
    _, known = read_anchors(anchors.path)
    for at in range(0, len(raw) - 1, 3):  # Skip the final newline: that is a torn line.
        flipped = bytearray(raw)
        flipped[at] ^= 0x04
        anchors.path.write_bytes(bytes(flipped))
        try:
            _, found = read_anchors(anchors.path)
        except (AnchorError, ValueError):
            continue
        assert [h.seq for h in found] == [h.seq for h in known], at


def test_a_flipped_byte_of_the_database_is_an_error_or_changes_nothing(tmp_path: Path) -> None:
    database, keyring = make_database(tmp_path)
    expected = read_contents(database)
    database.close()
    raw = (tmp_path / "store.db").read_bytes()
    assert not (tmp_path / "store.db-wal").exists()
    used = [at for at, byte in enumerate(raw) if byte]
    copy = tmp_path / "copy.db"
    errors = 0
    for at in used[::STRIDE]:
        flipped = bytearray(raw)
        flipped[at] ^= 1 << at % 8
        copy.write_bytes(bytes(flipped))
        try:
            opened = Database(copy, keyring)
            try:
                found = read_contents(opened)
            finally:
                opened.close()
        except BROKEN:
            errors += 1
            continue
        assert found == expected, f"byte {at}: wrong data was read"
    assert errors > len(used[::STRIDE]) // 2


@pytest.mark.parametrize("keep", [0.2, 0.5, 0.9])
def test_a_truncated_database_is_an_error(tmp_path: Path, keep: float) -> None:
    database, keyring = make_database(tmp_path)
    database.close()
    path = tmp_path / "store.db"
    raw = path.read_bytes()
    path.write_bytes(raw[: int(len(raw) * keep)])
    with pytest.raises(BROKEN):
        read_contents(Database(path, keyring))
