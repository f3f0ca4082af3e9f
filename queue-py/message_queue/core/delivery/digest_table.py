"""A compact hash table that holds millions of digests without an object for each.

A dict takes about 150 bytes for each short string, and blocks the node whenever it grows. This
table takes about 30 bytes for each digest, and grows by one bucket at a time (linear hashing,
Litwin 1980).
"""

from collections.abc import Container, Sequence
from struct import Struct
from typing import Final

DIGEST_BYTES: Final = 16
RECORDS_PER_BUCKET: Final = 32
"""The average length at which a bucket is added. Searching one takes a single call."""
_RECORD: Final = Struct(f"<{DIGEST_BYTES}sQi")
_RECORD_BYTES: Final = _RECORD.size
_OWNER: Final = Struct(f"<{DIGEST_BYTES}xQ")
_HASH: Final = Struct("<I")


class DigestTable:
    """A map from uniformly distributed digests to pairs of an owner's number and a value.

    Args:
        owners: The numbers of the current owners. The caller deletes all records of an owner by
            removing its number, which it must not use again. Later insertions reclaim the space.
    """

    def __init__(self, owners: Container[int]) -> None:
        self._owners = owners
        self._buckets = [bytearray()]
        """The packed records of each bucket, oldest first."""
        self._mask = 0
        """The smallest mask of low bits that can address every bucket."""
        self._records = 0
        """The number of records in `_buckets`, including deleted ones."""

    def find(self, digest: bytes) -> tuple[int, int] | None:
        """Return the owner and the value of a digest's newest record, unless it was deleted."""
        bucket = self._bucket(digest)
        position = bucket.rfind(digest)
        while position >= 0 and position % _RECORD_BYTES:
            position = bucket.rfind(digest, 0, position + DIGEST_BYTES - 1)
        if position < 0:
            return None
        _, owner, value = _RECORD.unpack_from(bucket, position)
        return (owner, value) if owner in self._owners else None

    def add(self, digest: bytes, owner: int, value: int) -> None:
        """Add a record for a current owner."""
        bucket = self._bucket(digest)
        bucket += _RECORD.pack(digest, owner, value)
        self._records += 1
        while _OWNER.unpack_from(bucket)[0] not in self._owners:
            del bucket[:_RECORD_BYTES]
            self._records -= 1
        if self._records > RECORDS_PER_BUCKET * len(self._buckets):
            self._split()

    def add_all(self, records: Sequence[tuple[bytes, int]], owner: int) -> None:
        """Add (digest, value) pairs in less time than with `add`, but reclaim no space."""
        self._records += len(records)
        while self._records > RECORDS_PER_BUCKET * len(self._buckets):
            self._split()
        for digest, value in records:
            self._bucket(digest).extend(_RECORD.pack(digest, owner, value))

    def _bucket(self, digest: bytes) -> bytearray:
        index: int = _HASH.unpack_from(digest)[0] & self._mask
        return self._buckets[index if index < len(self._buckets) else index & self._mask >> 1]

    def _split(self) -> None:
        """Add a bucket, and move its records out of the bucket that has held them so far."""
        new_index = len(self._buckets)
        self._mask |= new_index
        old_index = new_index & self._mask >> 1
        records = self._buckets[old_index]
        old, new = bytearray(), bytearray()
        # The two indexes differ in one bit of the digest's little-endian prefix.
        byte, bit = divmod(self._mask.bit_length() - 1, 8)
        for start in range(0, len(records), _RECORD_BYTES):
            target = new if records[start + byte] >> bit & 1 else old
            target += records[start : start + _RECORD_BYTES]
        self._buckets[old_index] = old
        self._buckets.append(new)
