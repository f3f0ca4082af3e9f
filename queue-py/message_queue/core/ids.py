"""Encoding and parsing of message IDs and batch receipts.

The ID `3f-1c2-7-9ad1` consists of partition 0x3f, epoch 0x1c2, sequence number 7 and a checksum.
Because the ID contains the partition, any node can route a request for it. The checksum
distinguishes an issued ID from an invented or mistyped one. The replicated state alone cannot,
because the set of LSNs ever stored (its `context`) also includes records that are not messages.

An LSN is unique only within one history of a cluster. A cluster that is restored from a copy or
bootstrapped again reaches the same epochs a second time. Each leader therefore chooses a random
*tag* for its epoch, which IDs carry in the upper bits of the epoch field (see `tag_lsn`). The
functions that build and parse IDs work with these tagged LSNs. IDs of earlier releases have tag 0.

An LSN has no upper limit, and exceeds 64 bits after 16,384 elections. A tagged LSN contains only
its low 64 bits, and the leader recovers the rest from the tag (see `EpochTags.resolve`). Deriving
epochs from the clock would make tags unnecessary, but every LSN would then exceed 64 bits. Such an
LSN is sent and stored as a byte string.

SQS clients see the same information in the form of a UUID (see `message_uuid`).
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Annotated, Final, NamedTuple
from zlib import crc32

from msgspec import Meta

GENERATED_ID_PREFIX: Final = "~~"
"""The start of the dedupe IDs that the client generates for its own retries."""
SEQ_BITS = 40
_SEQ_MASK = (1 << SEQ_BITS) - 1
MAX_EPOCH = 1 << 53
TAG_SHIFT: Final = 64
"""The position of the tag in a tagged LSN. The bits below it fit a MessagePack integer."""
TAG_BITS: Final = 29
LSN_MASK: Final = (1 << TAG_SHIFT) - 1
_ID: Final = re.compile(
    r"(0|[1-9a-f][0-9a-f]{0,2})-([1-9a-f][0-9a-f]{0,13})-([1-9a-f][0-9a-f]{0,9})-([0-9a-f]{4})"
)
"""Each message has exactly one valid ID: lowercase, without leading zeros."""
_UUID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-8[0-9a-f]{3}-[0-9a-f]{12}")
_UUID_PAYLOAD_BITS: Final = 100
"""The bits of a UUID that hold the partition (7) and the tagged LSN (93)."""

type WireLsn = Annotated[int, Meta(ge=0)] | Annotated[bytes, Meta(max_length=12)]
"""An untagged LSN in a form that MessagePack can encode. See `lsn_to_wire`."""


class ParsedId(NamedTuple):
    """The partition and the log sequence number (LSN) that a message ID encodes."""

    partition: int
    lsn: int


def pack_lsn(epoch: int, seq: int) -> int:
    """Pack an LSN into one integer that sorts like (epoch, seq).

    An epoch has fewer than 2**40 records.
    """
    return epoch << SEQ_BITS | seq


def unpack_lsn(lsn: int) -> tuple[int, int]:
    """Return the (epoch, seq) of a packed LSN."""
    return lsn >> SEQ_BITS, lsn & _SEQ_MASK


def lsn_to_wire(lsn: int) -> WireLsn:
    """Return an LSN unchanged, as earlier releases expect, or as bytes if it exceeds 64 bits."""
    return lsn if lsn <= LSN_MASK else lsn.to_bytes(12)


def lsn_from_wire(value: WireLsn) -> int:
    """Reverse `lsn_to_wire`."""
    return value if isinstance(value, int) else int.from_bytes(value)


def tag_lsn(lsn: int, tag: int) -> int:
    """Combine the low 64 bits of an LSN with the tag of its epoch."""
    return tag << TAG_SHIFT | lsn & LSN_MASK


def untag_lsn(tagged_lsn: int) -> tuple[int, int]:
    """Return the (LSN, tag) of a tagged LSN."""
    return tagged_lsn & LSN_MASK, tagged_lsn >> TAG_SHIFT


@lru_cache(maxsize=1024)
def _prefix(partition: int, epoch: int) -> tuple[bytes, int]:
    """Return the prefix that all IDs of a partition and epoch share, and its CRC."""
    prefix = b"%x-%x-" % (partition, epoch)
    return prefix, crc32(prefix)


_HEX_PAIRS: Final = [b"%02x" % low for low in range(256)]
_CHECKSUM_DELTAS: Final = int.from_bytes(
    b"".join([((crc32(pair) ^ crc32(b"00")) & 0xFFFF).to_bytes(2) for pair in _HEX_PAIRS])
)
"""For each ID in a block of 256 consecutive IDs, its checksum XOR that of the first ID.

The 256 values, of two bytes each, are packed into one integer. They are the same for every block,
because a CRC is linear.
"""
_SUFFIXES: Final = [b"", *[pair + b"-.... " for pair in _HEX_PAIRS]]
"""The endings of a block's 256 IDs, with dots in place of the checksum digits."""
MIN_TABLE_IDS: Final = 8
"""The minimum number of consecutive IDs for which a table of 256 IDs is built."""
_STEM_END: Final = -len("ff-ffff")
"""The IDs in one table are identical up to this index."""
_MAX_TABLES: Final = 16


@lru_cache(maxsize=64)
def _id_table(partition: int, epoch: int, block: int) -> list[bytes]:
    """Build the IDs of the 256 sequence numbers that start at `block` * 256.

    These IDs differ only in the last two digits of the sequence number and in the checksum. For
    speed, they are built as one string, and each checksum digit is filled in with one slice
    assignment.
    """
    if not block:
        return [id_bytes(partition, pack_lsn(epoch, seq)) for seq in range(256)]
    prefix, seed = _prefix(partition, epoch)
    stem = b"%x" % block
    checksum = (crc32(stem + b"00", seed) & 0xFFFF).to_bytes(2)
    digits = (int.from_bytes(checksum * 256) ^ _CHECKSUM_DELTAS).to_bytes(512).hex().encode()
    text = bytearray((prefix + stem).join(_SUFFIXES))
    width = len(text) // 256
    for digit in range(4):
        text[width - 5 + digit :: width] = digits[digit::4]
    return bytes(text).split()


def ids_of(partition: int, first: int, count: int) -> list[bytes]:
    """Return the IDs of `count` consecutive LSNs of one epoch, as bytes."""
    if count == 1:
        return [id_bytes(partition, first)]
    if count < MIN_TABLE_IDS:
        return [id_bytes(partition, lsn) for lsn in range(first, first + count)]
    epoch, seq = unpack_lsn(first)
    ids: list[bytes] = []
    while count > 0:
        block_ids = _id_table(partition, epoch, seq >> 8)[seq & 255 : (seq & 255) + count]
        ids += block_ids
        seq += len(block_ids)
        count -= len(block_ids)
    return ids


@lru_cache(maxsize=64)
def _parse_table(partition: int, epoch: int, block: int) -> dict[str, ParsedId]:
    """Map each ID in `_id_table` to its parsed form."""
    first = pack_lsn(epoch, block << 8)
    ids = _id_table(partition, epoch, block)
    return {
        text.decode(): ParsedId(partition, first + offset)
        for offset, text in enumerate(ids)
        if block or offset  # Sequence numbers start at 1.
    }


def parse_ids(texts: Sequence[str]) -> list[ParsedId | None]:
    """Parse many IDs, using a lookup table for those that are close together."""
    if len(texts) < MIN_TABLE_IDS:
        return list(map(parse_id, texts))
    results: list[ParsedId | None] = []
    table: dict[str, ParsedId] = {}
    # Building a table costs as much as parsing a hundred IDs. Build one only for a block that many
    # of the IDs belong to, and limit the number of tables per call.
    min_neighbors = max(MIN_TABLE_IDS, len(texts) // _MAX_TABLES)
    neighbors = Counter([text[:_STEM_END] for text in texts])
    for text in texts:
        parsed = table.get(text)
        if parsed is None:
            parsed = parse_id(text)
            if parsed is not None and neighbors[text[:_STEM_END]] >= min_neighbors:
                epoch, seq = unpack_lsn(parsed.lsn)
                table = _parse_table(parsed.partition, epoch, seq >> 8)
        results.append(parsed)
    return results


def message_id(partition: int, lsn: int) -> str:
    """Return the ID that clients see for a message."""
    return id_bytes(partition, lsn).decode()


def id_bytes(partition: int, lsn: int) -> bytes:
    """Return `message_id` as ASCII bytes, ready to be inserted into JSON."""
    prefix, seed = _prefix(partition, lsn >> SEQ_BITS)
    seq = b"%x" % (lsn & _SEQ_MASK)
    return b"%b%b-%04x" % (prefix, seq, crc32(seq, seed) & 0xFFFF)


def parse_id(text: str) -> ParsedId | None:
    """Parse a message ID or its UUID. Return None if it is malformed or its checksum is wrong."""
    match = _ID.fullmatch(text)
    if match is None:
        return _parse_uuid(text)
    partition, epoch_digits, seq, checksum = match.groups()
    epoch = int(epoch_digits, 16)
    if epoch > MAX_EPOCH or int(checksum, 16) != crc32(text[:-5].encode()) & 0xFFFF:
        return None
    return ParsedId(int(partition, 16), epoch << SEQ_BITS | int(seq, 16))


def message_uuid(native_id: str) -> str:
    """Return a message's ID as a version 4 UUID, which `parse_id` accepts too.

    Raises:
        ValueError: `native_id` is not a valid message ID.
    """
    parsed = parse_id(native_id)
    if parsed is None:
        raise ValueError(f"invalid message ID: {native_id!r}")
    return _format_uuid(parsed.partition << TAG_SHIFT + TAG_BITS | parsed.lsn)


def _format_uuid(payload: int) -> str:
    # The checksum comes first, so that the UUIDs of consecutive messages look different.
    checksum = blake2b(b"%x" % payload, digest_size=3).hexdigest()[:5]
    digits = f"{checksum}{payload:025x}"
    return f"{digits[:8]}-{digits[8:12]}-4{digits[12:15]}-8{digits[15:18]}-{digits[18:]}"


def _parse_uuid(text: str) -> ParsedId | None:
    text = text.lower()  # UUIDs are case-insensitive (RFC 9562, section 4).
    if not _UUID.fullmatch(text):
        return None
    digits = text[:8] + text[9:13] + text[15:18] + text[20:23] + text[24:]
    payload = int(digits, 16) & (1 << _UUID_PAYLOAD_BITS) - 1
    if text != _format_uuid(payload):
        return None
    return ParsedId(*divmod(payload, 1 << TAG_SHIFT + TAG_BITS))


def format_batch_receipt(partition: int, runs: Iterable[tuple[int, int, int, int]]) -> str:
    """Encode the receipt for a delivery of several messages.

    Unlike AMQP's `multiple` flag, the receipt is valid on any connection.

    Args:
        partition: The partition that holds the messages.
        runs: One (first LSN, count, leader epoch, attempt) tuple for each run of consecutive
            messages.
    """
    return ".".join([_format_run(partition, *run) for run in runs])


def _format_run(partition: int, first: int, count: int, leader_epoch: int, attempt: int) -> str:
    epoch, seq = unpack_lsn(first)
    text = b"%x-%x-%x-%x-%x-%x" % (partition, epoch, seq, count, leader_epoch, attempt)
    return f"{text.decode()}-{crc32(text) & 0xFFFF:04x}"


def parse_batch_receipt(text: str) -> tuple[int, list[tuple[int, int, int, int]]] | None:
    """Parse the output of `format_batch_receipt` into (partition, runs), or None if invalid."""
    runs: list[tuple[int, int, int, int]] = []
    partitions: set[int] = set()
    for part in text.split("."):
        fields = part.split("-")
        if len(fields) != 7 or len(part) > 96:
            return None
        try:
            partition, epoch, seq, count, leader_epoch, attempt = (
                int(field, 16) for field in fields[:6]
            )
        except ValueError:
            return None
        if not (0 <= partition < 4096 and 0 < epoch <= MAX_EPOCH and 0 < leader_epoch <= MAX_EPOCH):
            return None
        if not (seq > 0 and count > 0 and seq + count - 1 <= _SEQ_MASK and attempt > 0):
            return None
        # Accept only the canonical spelling. This also verifies the checksum.
        if part != _format_run(partition, pack_lsn(epoch, seq), count, leader_epoch, attempt):
            return None
        partitions.add(partition)
        runs.append((pack_lsn(epoch, seq), count, leader_epoch, attempt))
    return (partitions.pop(), runs) if len(partitions) == 1 else None
