"""Tests that verification of the audit chain detects and classifies every kind of tampering.

Each entry's MAC also covers the previous entry's MAC. An anchor is a checkpoint (a sequence number
and its MAC) that is stored outside the log. A torn line is an incomplete last line.
"""

import random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from secure_store.core.audit import (
    FIRST_MAC,
    AuditEntry,
    Checkpoint,
    LineEncoder,
    VerifyCode,
    VerifyResult,
    compute_mac,
    parse_line,
    verify,
)

KEY = b"k" * 32


def make_entry(seq: int, who: str) -> AuditEntry:
    return AuditEntry(
        action="set",
        addr="127.0.0.1",
        key=f"key-{seq}",
        node="nodeA",
        outcome="allowed",
        request_id=f"r{seq}",
        seq=seq,
        status=200,
        ts="2026-11-22T22:43:00.000Z",
        who=who,
    )


def make_chain(count: int, key: bytes = KEY, who: str = "demo:admin") -> list[bytes]:
    lines: list[bytes] = []
    mac = FIRST_MAC
    for seq in range(1, count + 1):
        line, mac = LineEncoder(key).encode(mac, make_entry(seq, who))
        lines.append(line)
    return lines


def checkpoint_at(lines: list[bytes], seq: int) -> Checkpoint:
    parsed = parse_line(lines[seq - 1])
    assert parsed is not None
    return Checkpoint("log", parsed[0].mac, "nodeA", seq)


def verify_lines(lines: list[bytes], *checkpoints: Checkpoint) -> VerifyResult:
    return verify(lines, KEY, checkpoints)


def test_intact_log_verifies_and_counts_unanchored_entries() -> None:
    lines = make_chain(10)
    assert verify_lines(lines) == VerifyResult(VerifyCode.OK, 0, "", 10, 10)
    assert verify_lines(lines, checkpoint_at(lines, 4), checkpoint_at(lines, 7)) == VerifyResult(
        VerifyCode.OK, 0, "", 10, 3
    )
    assert verify_lines([]).code is VerifyCode.OK


def test_edited_line_is_reported_as_edit() -> None:
    lines = make_chain(10)
    lines[4] = lines[4].replace(b'"status":200', b'"status":403')
    result = verify_lines(lines)
    assert (result.code, result.seq) == (VerifyCode.EDIT, 5)


def test_line_from_another_log_with_the_same_key_is_reported_as_edit() -> None:
    lines = make_chain(6)
    lines[2] = make_chain(6, who="demo:user")[2]
    result = verify_lines(lines)
    assert (result.code, result.seq) == (VerifyCode.EDIT, 3)


def test_removed_line_is_reported_as_deletion() -> None:
    for removed_seq in (1, 5, 9):
        lines = make_chain(10)
        del lines[removed_seq - 1]
        result = verify_lines(lines)
        assert (result.code, result.seq) == (VerifyCode.DELETE, removed_seq)


def test_swapped_lines_are_reported_as_reordering() -> None:
    lines = make_chain(10)
    lines[3], lines[6] = lines[6], lines[3]
    result = verify_lines(lines)
    assert (result.code, result.seq) == (VerifyCode.REORDER, 4)
    repeated = make_chain(5)
    repeated.insert(3, repeated[1])
    assert verify_lines(repeated).code is VerifyCode.REORDER


def test_truncation_is_detected_with_later_anchor() -> None:
    lines = make_chain(10)
    result = verify_lines(lines[:6], checkpoint_at(lines, 8))
    assert (result.code, result.seq) == (VerifyCode.CUT, 7)
    assert verify_lines([], checkpoint_at(lines, 8)).code is VerifyCode.CUT
    assert verify_lines(lines[:6]).code is VerifyCode.OK, (
        "truncation is undetectable without an anchor"
    )


def test_log_regenerated_with_key_is_reported_as_rewrite() -> None:
    lines = make_chain(10)
    forged = make_chain(10, who="nobody")
    result = verify_lines(forged, checkpoint_at(lines, 3), checkpoint_at(lines, 8))
    assert (result.code, result.seq) == (VerifyCode.REWRITE, 3)


def test_rewriting_one_entry_invalidates_later_anchors() -> None:
    lines = make_chain(10)
    forged = [*lines[:1]]
    mac = bytes.fromhex(parse_line(lines[0])[0].mac)
    for seq in range(2, 11):
        who = "nobody" if seq == 2 else "demo:admin"
        line, mac = LineEncoder(KEY).encode(mac, make_entry(seq, who))
        forged.append(line)
    assert verify_lines(forged).code is VerifyCode.OK
    assert verify_lines(forged, checkpoint_at(lines, 8)).code is VerifyCode.REWRITE


def test_conflicting_checkpoints_are_reported_as_fork() -> None:
    lines, forked_lines = make_chain(10), make_chain(10, who="nobody")
    result = verify_lines(
        lines, checkpoint_at(lines, 4), checkpoint_at(lines, 8), checkpoint_at(forked_lines, 8)
    )
    assert (result.code, result.seq) == (VerifyCode.FORK, 8)


def test_incomplete_last_line_is_torn_unless_anchored() -> None:
    lines = make_chain(10)
    torn = [*lines[:9], lines[9][:40]]
    assert (verify_lines(torn).code, verify_lines(torn).seq) == (VerifyCode.TORN, 10)
    assert verify_lines(torn, checkpoint_at(lines, 9)).code is VerifyCode.TORN
    assert verify_lines(torn, checkpoint_at(lines, 10)).code is VerifyCode.CUT


def test_verification_recomputes_macs() -> None:
    """Forge one MAC with a wrong key, and chain the next line correctly to the forged MAC."""
    lines = make_chain(6)
    parsed = [parse_line(line) for line in lines]
    body = parsed[2][1].replace(b"key-3", b"key-X")
    forged_mac = compute_mac(b"wrong", bytes.fromhex(parsed[1][0].mac), body)
    lines[2] = body[:-1] + b',"mac":"' + forged_mac.hex().encode() + b'"}\n'
    next_body = parsed[3][1]
    next_mac = compute_mac(KEY, forged_mac, next_body)
    lines[3] = next_body[:-1] + b',"mac":"' + next_mac.hex().encode() + b'"}\n'
    assert verify_lines(lines).code is VerifyCode.EDIT
    assert verify_lines(lines).seq == 3


def test_wrong_key_fails_verification() -> None:
    assert verify(make_chain(3), b"other" * 6, ()).code is VerifyCode.EDIT


def test_every_flipped_byte_is_detected() -> None:
    raw = b"".join(make_chain(4))
    rng = random.Random(7)
    for index in range(len(raw)):
        flipped = bytearray(raw)
        flipped[index] ^= 1 << rng.randrange(8)
        result = verify_lines(bytes(flipped).splitlines(keepends=True))
        assert result.code is not VerifyCode.OK, f"byte {index}"


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.integers(1, 12), st.data())
def test_any_rearrangement_except_truncation_is_detected(count: int, data) -> None:
    lines = make_chain(count)
    line_indexes = data.draw(st.lists(st.sampled_from(range(count)), max_size=count + 2))
    result = verify_lines([lines[i] for i in line_indexes])
    assert (result.code is VerifyCode.OK) is (line_indexes == list(range(len(line_indexes))))


@pytest.mark.parametrize(
    "text",
    [b"{}\n", b"not json\n", b"\xff\n", b'{"seq":1}\n', make_chain(1)[0].replace(b",", b", ", 1)],
)
def test_noncanonical_line_is_rejected(text: bytes) -> None:
    assert parse_line(text) is None


@given(st.binary(max_size=100), st.binary(max_size=32), st.text(max_size=20))
def test_line_encoder_matches_standard_hmac(key: bytes, previous: bytes, who: str) -> None:
    entry = AuditEntry(
        action="get",
        addr="",
        node="n",
        outcome="allowed",
        request_id="r",
        seq=1,
        status=200,
        ts="",
        who=who,
    )
    line, mac = LineEncoder(key).encode(previous, entry)
    parsed = parse_line(line)
    assert parsed is not None
    assert mac == compute_mac(key, previous, parsed[1]) == bytes.fromhex(parsed[0].mac)
