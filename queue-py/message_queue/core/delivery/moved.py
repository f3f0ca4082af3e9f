"""The record of messages that were moved to another queue.

Replication does not distinguish a moved message from an acked one. Without this record, a late ack
of a dead letter would succeed although the message still exists in the dead-letter queue.

A partition remembers at least its 256 most recently moved messages, and up to 262,144 if they were
produced consecutively.
"""

from collections.abc import Iterable
from typing import Final

from message_queue.core.replication import SetDraft
from message_queue.core.sequence_sets import CHUNK_BITS, CHUNK_OFFSET_MASK

MOVED_PREFIX: Final = "moved/"
MAX_CHUNKS: Final = 256
"""The number of chunks that a partition remembers. Each takes at most 128 bytes in an election."""


class MovedMessages:
    """The LSNs of a partition's recently moved messages, stored as one bitmap per chunk."""

    def __init__(self) -> None:
        self._chunks: dict[int, int] = {}
        """The bitmaps by chunk number. The one that changed last is at the end."""

    def __contains__(self, lsn: int) -> bool:
        return bool(self._chunks.get(lsn >> CHUNK_BITS, 0) >> (lsn & CHUNK_OFFSET_MASK) & 1)

    def restore_setting(self, key: str, value: bytes) -> None:
        """Restore a stored bitmap. Raise `ValueError` if the key is invalid."""
        self._chunks[int(key.removeprefix(MOVED_PREFIX), 16)] = int.from_bytes(value, "little")

    def add(self, lsns: Iterable[int]) -> list[SetDraft]:
        """Record moved messages, and return the changes to store."""
        changed: set[int] = set()
        for lsn in lsns:
            number = lsn >> CHUNK_BITS
            self._chunks[number] = self._chunks.pop(number, 0) | 1 << (lsn & CHUNK_OFFSET_MASK)
            changed.add(number)
        for number in list(self._chunks)[:-MAX_CHUNKS]:
            del self._chunks[number]
            changed.add(number)
        return [self._draft(number) for number in sorted(changed)]

    def _draft(self, number: int) -> SetDraft:
        bits = self._chunks.get(number, 0)
        value = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
        return SetDraft(f"{MOVED_PREFIX}{number:016x}", value)
