"""Tests that verification of the audit chain detects and classifies every kind of tampering."""

from __future__ import annotations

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


def entry(seq: int, who: str) -> AuditEntry:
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


def chain(count: int, key: bytes = KEY, who: str = "demo:admin") -> list[bytes]:
    lines: list[bytes] = []
    mac = FIRST_MAC
    for seq in range(1, count + 1):
        line, mac = LineEncoder(key).encode(mac, entry(seq, who))
        lines.append(line)
    return lines


def head(lines: list[bytes], seq: int) -> Checkpoint:
    parsed = parse_line(lines[seq - 1])
    assert parsed is not None
    return Checkpoint("log", parsed[0].mac, "nodeA", seq)


def judge(lines: list[bytes], *heads: Checkpoint) -> VerifyResult:
    return verify(lines, KEY, heads)


def test_an_untouched_log_is_ok_and_the_unanchored_tail_is_counted() -> None:
    lines = chain(10)
    assert judge(lines) == VerifyResult(VerifyCode.OK, 0, "", 10, 10)
    assert judge(lines, head(lines, 4), head(lines, 7)) == VerifyResult(VerifyCode.OK, 0, "", 10, 3)
    assert judge([]).code is VerifyCode.OK


def test_an_edited_line_is_an_edit() -> None:
    lines = chain(10)
    lines[4] = lines[4].replace(b'"status":200', b'"status":403')
    verdict = judge(lines)
    assert (verdict.code, verdict.seq) == (VerifyCode.EDIT, 5)


def test_a_removed_line_is_a_deletion_also_at_the_beginning() -> None:
    for gone in (1, 5, 9):
        lines = chain(10)
        del lines[gone - 1]
        verdict = judge(lines)
        assert (verdict.code, verdict.seq) == (VerifyCode.DELETE, gone)


def test_swapped_lines_are_a_reordering() -> None:
    lines = chain(10)
    lines[3], lines[6] = lines[6], lines[3]
    verdict = judge(lines)
    assert (verdict.code, verdict.seq) == (VerifyCode.REORDER, 4)
    repeated = chain(5)
    repeated.insert(3, repeated[1])
    assert judge(repeated).code is VerifyCode.REORDER


def test_a_missing_tail_is_a_cut_if_a_head_beyond_it_is_known() -> None:
    lines = chain(10)
    verdict = judge(lines[:6], head(lines, 8))
    assert (verdict.code, verdict.seq) == (VerifyCode.CUT, 7)
    assert judge([], head(lines, 8)).code is VerifyCode.CUT
    assert judge(lines[:6]).code is VerifyCode.OK, "truncation is undetectable without an anchor"


def test_a_log_made_anew_with_the_key_is_a_rewrite() -> None:
    lines = chain(10)
    forged = chain(10, who="nobody")
    verdict = judge(forged, head(lines, 3), head(lines, 8))
    assert (verdict.code, verdict.seq) == (VerifyCode.REWRITE, 3)


def test_changing_one_entry_with_the_key_moves_every_later_head() -> None:
    lines = chain(10)
    forged = [*lines[:1]]
    mac = bytes.fromhex(parse_line(lines[0])[0].mac)
    for seq in range(2, 11):
        who = "nobody" if seq == 2 else "demo:admin"
        line, mac = LineEncoder(KEY).encode(mac, entry(seq, who))
        forged.append(line)
    assert judge(forged).code is VerifyCode.OK
    assert judge(forged, head(lines, 8)).code is VerifyCode.REWRITE


def test_two_signed_heads_of_one_entry_are_a_fork() -> None:
    lines, other = chain(10), chain(10, who="nobody")
    verdict = judge(lines, head(lines, 4), head(lines, 8), head(other, 8))
    assert (verdict.code, verdict.seq) == (VerifyCode.FORK, 8)


def test_half_a_line_at_the_end_is_torn_and_anchors_come_first() -> None:
    lines = chain(10)
    torn = [*lines[:9], lines[9][:40]]
    assert (judge(torn).code, judge(torn).seq) == (VerifyCode.TORN, 10)
    assert judge(torn, head(lines, 9)).code is VerifyCode.TORN
    assert judge(torn, head(lines, 10)).code is VerifyCode.CUT


def test_the_chain_rests_on_recomputed_macs_and_not_on_stored_ones() -> None:
    """Forge one MAC with a wrong key, and chain the next line correctly to the forged MAC."""
    lines = chain(6)
    parsed = [parse_line(line) for line in lines]
    body = parsed[2][1].replace(b"key-3", b"key-X")
    forged = compute_mac(b"wrong", bytes.fromhex(parsed[1][0].mac), body)
    lines[2] = body[:-1] + b',"mac":"' + forged.hex().encode() + b'"}\n'
    body4 = parsed[3][1]
    mac4 = compute_mac(KEY, forged, body4)
    lines[3] = body4[:-1] + b',"mac":"' + mac4.hex().encode() + b'"}\n'
    assert judge(lines).code is VerifyCode.EDIT
    assert judge(lines).seq == 3


def test_without_the_key_nothing_verifies() -> None:
    assert verify(chain(3), b"other" * 6, ()).code is VerifyCode.EDIT


def test_every_flipped_byte_is_found() -> None:
    raw = b"".join(chain(4))
    rng = random.Random(7)
    for at in range(len(raw)):
        flipped = bytearray(raw)
        flipped[at] ^= 1 << rng.randrange(8)
        verdict = judge(bytes(flipped).splitlines(keepends=True))
        assert verdict.code is not VerifyCode.OK, f"byte {at}"


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.integers(1, 12), st.data())
def test_any_rearrangement_but_a_cut_is_found_without_anchors(count: int, data) -> None:
    lines = chain(count)
    picked = data.draw(st.lists(st.sampled_from(range(count)), max_size=count + 2))
    verdict = judge([lines[i] for i in picked])
    assert (verdict.code is VerifyCode.OK) is (picked == list(range(len(picked))))


@pytest.mark.parametrize(
    "text",
    [b"{}\n", b"not json\n", b"\xff\n", b'{"seq":1}\n', chain(1)[0].replace(b",", b", ", 1)],
)
def test_only_the_canonical_form_of_a_line_is_a_line(text: bytes) -> None:
    assert parse_line(text) is None


@given(st.binary(max_size=100), st.binary(max_size=32), st.text(max_size=20))
def test_a_kept_key_state_gives_the_same_mac_as_hmac(key: bytes, previous: bytes, who: str) -> None:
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
