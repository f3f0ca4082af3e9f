"""The format of the audit log's HMAC chain, and its verification.

Each line contains an entry as compact JSON with sorted keys, followed by `mac`:

    {"action":"set",...,"who":"...","mac":"<64 hex digits>"}
    mac = HMAC-SHA256(audit key, previous MAC (32 bytes) + the JSON without `mac`)

A line cannot be forged or modified without the key. An attacker who controls the node has the key,
and could rewrite the whole file. To detect that, the node signs checkpoints of the chain with
Ed25519, and its peer stores them as *anchors*. An anchor that does not match the file proves that
the log was truncated, rewritten or forked.

`verify` computes each MAC from the MAC that it computed for the previous line. It does not trust
the stored one.

An incomplete last line counts as truncation if it was already anchored.
"""

import hashlib
import hmac
import re
from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

import msgspec

from secure_store.core.keyed_hash import Hmac

FIRST_MAC = bytes(32)
BOM = b"\xef\xbb\xbf"


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One audited request or event.

    The fields are declared in alphabetical order, which makes the JSON encoding canonical.
    """

    action: str
    addr: str
    detail: str = ""
    epoch: int = 0  # The epoch of `record`.
    key: str = ""
    name: str = ""  # The name that the caller's token was given when it was created.
    node: str
    outcome: str
    record: int = 0  # For a write, the sequence number of its log record.
    request_id: str
    roles: str = ""  # The caller's roles, separated by commas.
    seq: int
    status: int
    ts: str  # UTC, in RFC 3339 format with milliseconds.
    who: str


class AuditLine(
    AuditEntry, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """An entry together with its MAC, as stored in the file."""

    mac: str


class Checkpoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The last MAC of a chain at some point in time, signed by the node that wrote the chain."""

    log_id: str
    mac: str
    node: str
    seq: int
    signature: str = ""

    def signed_text(self) -> bytes:
        """Return the bytes that the signature covers."""
        return b"secure-store/head/1\0" + b"\0".join(
            part.encode() for part in (self.log_id, self.mac, self.node, str(self.seq))
        )


class StartMarker(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An authenticated statement of where a log starts after older entries were archived.

    The MAC of the first remaining line cannot be verified, because it depends on an archived line.
    The marker vouches for that line instead. `mac` is an HMAC of the other fields.
    """

    seq: int
    line_sha256: str
    reason: str = msgspec.field(name="why")
    mac: str = msgspec.field(default="", name="seal")

    def with_mac(self, key: bytes) -> StartMarker:
        """Return a copy whose `mac` field contains the HMAC under `key`."""
        message = msgspec.json.encode((b"begin", self.seq, self.line_sha256, self.reason))
        mac = hmac.digest(key, b"secure-store/begin/1\0" + message, "sha256").hex()
        return msgspec.structs.replace(self, mac=mac)


class AuditWatermark(msgspec.Struct, frozen=True, array_like=True):
    """How far the audit log has caught up with decided writes (see `node/audit_outbox.py`).

    Attributes:
        record: Every committed record up to this sequence number has a durable audit entry.
        line: The entries of later records come after the entry with this sequence number.
    """

    record: int = 0
    line: int = 0


_decode = msgspec.json.Decoder(AuditLine).decode


def compute_mac(key: bytes, previous: bytes, body: bytes) -> bytes:
    """Return the MAC of a line, given the previous line's MAC and the JSON without `mac`."""
    return hmac.digest(key, previous + body, "sha256")


class LineEncoder:
    """An encoder that turns entries into chained lines, with the same MAC as `compute_mac`."""

    def __init__(self, key: bytes) -> None:
        self._hmac = Hmac(key)

    def encode(self, previous: bytes, entry: AuditEntry) -> tuple[bytes, bytes]:
        """Return the encoded line, including the newline, and its MAC."""
        body = msgspec.json.encode(entry)
        mac = self._hmac.digest(previous + body)
        return b'%s,"mac":"%s"}\n' % (body[:-1], mac.hex().encode()), mac


def normalize_line(raw: bytes) -> bytes:
    """Remove the carriage return and byte order mark that a text editor may have added."""
    return raw[:-2].removeprefix(BOM) + b"\n" if raw.endswith(b"\r\n") else raw.removeprefix(BOM)


class ParsedLine(NamedTuple):
    """A decoded line, and the JSON text that its MAC covers."""

    line: AuditLine
    body: bytes


def parse_line(raw: bytes) -> ParsedLine | None:
    """Parse a line, including its newline.

    Returns:
        The parsed line, or None if it is not in canonical form after `normalize_line`.
    """
    raw = normalize_line(raw)
    try:
        line = _decode(raw)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    fields = msgspec.structs.asdict(line)
    mac = fields.pop("mac")
    if not re.fullmatch("(?:[0-9a-fA-F]{2})*", mac):  # Callers decode it with `bytes.fromhex`.
        return None
    body = msgspec.json.encode(AuditEntry(**fields))
    if raw != b'%s,"mac":"%s"}\n' % (body[:-1], mac.encode()):
        return None
    return ParsedLine(line, body)


class VerifyCode(IntEnum):
    """The outcome of a verification. The values are the exit codes of `audit verify`."""

    OK = 0
    EDIT = 10
    DELETE = 11
    REORDER = 12
    CUT = 13
    REWRITE = 14
    FORK = 15
    TORN = 16


class VerifyResult(msgspec.Struct, frozen=True):
    """The result of verifying an audit log.

    Attributes:
        code: The outcome.
        seq: Sequence number of the first invalid entry, or 0.
        reason: A description of the problem.
        entries: Sequence number of the last valid entry.
        unanchored: Number of entries after the last anchor, or 0 if the log is invalid.
        first: Sequence number of the first entry in the log.
        was_reformatted: Whether an editor has changed line endings or added a byte order mark.
    """

    code: VerifyCode
    seq: int
    reason: str
    entries: int
    unanchored: int = 0
    first: int = 1
    was_reformatted: bool = False


def verify(
    raw_lines: Iterable[bytes],
    key: bytes,
    checkpoints: Iterable[Checkpoint] = (),
    start: StartMarker | None = None,
) -> VerifyResult:
    """Verify a complete audit log.

    `audit archive --accept` copies a failure's reason into the authenticated start marker, so those
    reasons keep their released wording. A *torn* line is one whose write was interrupted.

    Args:
        raw_lines: The lines of the log, oldest first, including newlines.
        key: The audit MAC key.
        checkpoints: Anchors of this log. The caller must have verified their signatures.
        start: The start marker, if older entries were archived.
    """
    anchors: dict[int, set[str]] = {}
    for checkpoint in checkpoints:
        anchors.setdefault(checkpoint.seq, set()).add(checkpoint.mac)
    lines = iter(raw_lines)
    previous_mac = FIRST_MAC
    last_seq = 0
    first_seq = 1
    was_reformatted = False
    rewritten_seq: int | None = None
    for raw in lines:
        if not raw.endswith(b"\n"):
            if next(lines, None) is not None:
                return VerifyResult(
                    VerifyCode.EDIT,
                    last_seq + 1,
                    "A line is torn, and others follow it",
                    last_seq,
                )
            torn = VerifyResult(
                VerifyCode.TORN, last_seq + 1, "The last line is incomplete", last_seq
            )
            return _compare_with_anchors(last_seq, rewritten_seq, anchors, torn)
        expected_seq = last_seq + 1
        parsed = parse_line(raw)
        if parsed is None:
            return VerifyResult(VerifyCode.EDIT, expected_seq, "Not a canonical line", last_seq)
        was_reformatted = was_reformatted or normalize_line(raw) != raw
        line, body = parsed
        if last_seq == 0 and start is not None and _matches_start_marker(start, line, raw, key):
            previous_mac, last_seq, first_seq = bytes.fromhex(line.mac), line.seq, line.seq
            continue
        if line.seq != expected_seq:
            return _classify_gap(line.seq, expected_seq, lines, last_seq)
        mac = compute_mac(key, previous_mac, body)
        if not hmac.compare_digest(mac.hex(), line.mac):
            return VerifyResult(
                VerifyCode.EDIT, expected_seq, "The line does not fit its MAC", last_seq
            )
        previous_mac = mac
        last_seq = expected_seq
        if rewritten_seq is None and last_seq in anchors and mac.hex() not in anchors[last_seq]:
            rewritten_seq = last_seq
    result = _compare_with_anchors(last_seq, rewritten_seq, anchors, None)
    return msgspec.structs.replace(result, first=first_seq, was_reformatted=was_reformatted)


def _matches_start_marker(start: StartMarker, line: AuditLine, raw: bytes, key: bytes) -> bool:
    digest = hashlib.sha256(normalize_line(raw)).hexdigest()
    is_authentic = hmac.compare_digest(start.with_mac(key).mac, start.mac)
    return is_authentic and (line.seq, digest) == (start.seq, start.line_sha256)


def _classify_gap(
    actual: int, expected: int, remaining_lines: Iterable[bytes], last_seq: int
) -> VerifyResult:
    """Report a gap as a reordering if the expected entry appears later, or else as a deletion."""
    if actual < expected:
        return VerifyResult(
            VerifyCode.REORDER, expected, f"Entry {actual} stands in its place", last_seq
        )
    for raw in remaining_lines:
        parsed = parse_line(raw)
        if parsed is not None and parsed.line.seq == expected:
            return VerifyResult(
                VerifyCode.REORDER, expected, f"Entry {actual} stands before it", last_seq
            )
    return VerifyResult(VerifyCode.DELETE, expected, f"Missing; entry {actual} follows", last_seq)


def _compare_with_anchors(
    last_seq: int,
    rewritten_seq: int | None,
    anchors: dict[int, set[str]],
    torn_result: VerifyResult | None,
) -> VerifyResult:
    last_anchor_seq = max(anchors, default=0)
    for seq in sorted(anchors):
        if len(anchors[seq]) > 1:
            return VerifyResult(
                VerifyCode.FORK,
                seq,
                "Two different checkpoints were signed for this entry",
                last_seq,
            )
    if rewritten_seq is not None:
        return VerifyResult(
            VerifyCode.REWRITE, rewritten_seq, "The chain does not match its anchor", last_seq
        )
    if last_anchor_seq > last_seq:
        return VerifyResult(
            VerifyCode.CUT,
            last_seq + 1,
            f"An anchor shows that the log had at least {last_anchor_seq} entries",
            last_seq,
        )
    if torn_result is not None:
        return torn_result
    return VerifyResult(
        VerifyCode.OK, 0, "", last_seq, last_seq - last_anchor_seq if anchors else last_seq
    )
