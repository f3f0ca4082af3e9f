"""Encoding and parsing of message IDs and batch receipts.

The ID `3f-1c2-7-9ad1` consists of partition 0x3f, epoch 0x1c2, sequence number 7 and a checksum.
Because the ID contains the partition, any node can route a request for it. The checksum
distinguishes an issued ID from an invented or mistyped one. The replicated state cannot do that
alone, because its context also covers records that are not messages.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from zlib import crc32

SEQ_BITS = 40
_SEQ_MASK = (1 << SEQ_BITS) - 1
MAX_EPOCH = 1 << 53
_ID: Final = re.compile(
    r"(0|[1-9a-f][0-9a-f]{0,2})-([1-9a-f][0-9a-f]{0,13})-([1-9a-f][0-9a-f]{0,9})-([0-9a-f]{4})"
)
"""Each message has exactly one valid ID: lowercase, without leading zeros."""


class MessageName(NamedTuple):
    """The partition and LSN that a message ID encodes."""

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


@lru_cache(maxsize=1024)
def _head(partition: int, epoch: int) -> tuple[bytes, int]:
    """Return the prefix that all IDs of a partition and epoch share, and its CRC."""
    head = b"%x-%x-" % (partition, epoch)
    return head, crc32(head)


_PAIRS: Final = [b"%02x" % low for low in range(256)]
_CHECKS: Final = int.from_bytes(
    b"".join([((crc32(pair) ^ crc32(b"00")) & 0xFFFF).to_bytes(2) for pair in _PAIRS])
)
"""The XOR difference between the checksums of 256 consecutive IDs and the first one's.

It is the same for every block of 256, because a CRC is linear.
"""
_TAILS: Final = [b"", *[pair + b"-.... " for pair in _PAIRS]]
RUN_AT_LEAST: Final = 8
"""The minimum number of consecutive IDs for which a table of 256 IDs is built."""
_STEM: Final = -len("ff-ffff")
"""The IDs in one table are identical up to this index."""
_MOST_TABLES: Final = 16


@lru_cache(maxsize=64)
def _ids_in(partition: int, epoch: int, number: int) -> list[bytes]:
    """Build the IDs of the 256 sequence numbers that start at `block` * 256.

    These IDs differ only in the last two digits of the sequence number and in the checksum.
    """
    if not number:
        return [id_bytes(partition, pack_lsn(epoch, seq)) for seq in range(256)]
    head, seed = _head(partition, epoch)
    stem = b"%x" % number
    check = (crc32(stem + b"00", seed) & 0xFFFF).to_bytes(2)
    digits = (int.from_bytes(check * 256) ^ _CHECKS).to_bytes(512).hex().encode()
    text = bytearray((head + stem).join(_TAILS))
    width = len(text) // 256
    for at in range(4):
        text[width - 5 + at :: width] = digits[at::4]
    return bytes(text).split()


def ids_of(partition: int, first: int, count: int) -> list[bytes]:
    """Return the IDs of `count` consecutive LSNs of one epoch, as bytes."""
    if count == 1:
        return [id_bytes(partition, first)]
    if count < RUN_AT_LEAST:
        return [id_bytes(partition, lsn) for lsn in range(first, first + count)]
    epoch, seq = unpack_lsn(first)
    ids: list[bytes] = []
    while count > 0:
        part = _ids_in(partition, epoch, seq >> 8)[seq & 255 : (seq & 255) + count]
        ids += part
        seq += len(part)
        count -= len(part)
    return ids


@lru_cache(maxsize=64)
def _names_in(partition: int, epoch: int, number: int) -> dict[str, MessageName]:
    """Map each ID in `_id_table` to its parsed form."""
    first = pack_lsn(epoch, number << 8)
    ids = _ids_in(partition, epoch, number)
    return {
        name.decode(): MessageName(partition, first + low)
        for low, name in enumerate(ids)
        if number or low  # Sequence numbers start at 1.
    }


def parse_ids(texts: Sequence[str]) -> list[MessageName | None]:
    """Parse many IDs, using a lookup table for those that are close together."""
    if len(texts) < RUN_AT_LEAST:
        return list(map(parse_id, texts))
    names: list[MessageName | None] = []
    known: dict[str, MessageName] = {}
    # Building a table costs as much as parsing a hundred IDs. Build one only for a block that many
    # of the IDs belong to, and limit the number of tables per call.
    worth = max(RUN_AT_LEAST, len(texts) // _MOST_TABLES)
    neighbours = Counter([text[:_STEM] for text in texts])
    for text in texts:
        name = known.get(text)
        if name is None:
            name = parse_id(text)
            if name is not None and neighbours[text[:_STEM]] >= worth:
                epoch, seq = unpack_lsn(name.lsn)
                known = _names_in(name.partition, epoch, seq >> 8)
        names.append(name)
    return names


def message_id(partition: int, lsn: int) -> str:
    """Return the ID that clients see for a message."""
    return id_bytes(partition, lsn).decode()


def id_bytes(partition: int, lsn: int) -> bytes:
    """Return `message_id` as ASCII bytes, ready to be inserted into JSON."""
    head, seed = _head(partition, lsn >> SEQ_BITS)
    seq = b"%x" % (lsn & _SEQ_MASK)
    return b"%b%b-%04x" % (head, seq, crc32(seq, seed) & 0xFFFF)


def parse_id(text: str) -> MessageName | None:
    """Parse a message ID. Return None if it is malformed or its checksum is wrong."""
    found = _ID.fullmatch(text)
    if found is None:
        return None
    partition, digits, seq, check = found.groups()
    epoch = int(digits, 16)
    if epoch > MAX_EPOCH or int(check, 16) != crc32(text[:-5].encode()) & 0xFFFF:
        return None
    return MessageName(int(partition, 16), epoch << SEQ_BITS | int(seq, 16))


def delivery_text(partition: int, runs: Iterable[tuple[int, int, int, int]]) -> str:
    """Encode the receipt for a delivery of several messages.

    Args:
        partition: The partition that holds the messages.
        runs: One (first LSN, count, leader epoch, attempt) tuple for each run of consecutive
            messages.
    """
    return ".".join([_run_text(partition, *run) for run in runs])


def _run_text(partition: int, first: int, count: int, leader_epoch: int, attempt: int) -> str:
    epoch, seq = unpack_lsn(first)
    text = b"%x-%x-%x-%x-%x-%x" % (partition, epoch, seq, count, leader_epoch, attempt)
    return f"{text.decode()}-{crc32(text) & 0xFFFF:04x}"


def parse_delivery(text: str) -> tuple[int, list[tuple[int, int, int, int]]] | None:
    """Parse the output of `format_batch_receipt` into (partition, runs), or None if invalid."""
    runs: list[tuple[int, int, int, int]] = []
    partitions: set[int] = set()
    for part in text.split("."):
        fields = part.split("-")
        if len(fields) != 7 or len(part) > 96:
            return None
        try:
            partition, epoch, seq, count, leader_epoch, attempt = (int(f, 16) for f in fields[:6])
        except ValueError:
            return None
        if not (0 <= partition < 4096 and 0 < epoch <= MAX_EPOCH and 0 < leader_epoch <= MAX_EPOCH):
            return None
        if not (seq > 0 and count > 0 and seq + count - 1 <= _SEQ_MASK and attempt > 0):
            return None
        # Accept only the canonical spelling. This also verifies the checksum.
        if part != _run_text(partition, pack_lsn(epoch, seq), count, leader_epoch, attempt):
            return None
        partitions.add(partition)
        runs.append((pack_lsn(epoch, seq), count, leader_epoch, attempt))
    return (partitions.pop(), runs) if len(partitions) == 1 else None
