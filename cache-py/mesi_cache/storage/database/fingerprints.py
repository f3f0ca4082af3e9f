"""The checksum that each row must have now, kept in memory.

A row and its stored checksum can return to an earlier state together, if the file or some of its
pages are overwritten with an older copy. Only a record outside the file can reveal that.

A *fingerprint* consists of a 64-bit hash of a row's key and the row's checksum. Fingerprints are
packed into byte arrays, because a dictionary would need about ten times as much memory. Two keys
with the same hash would be reported as damage. With ten million keys, the chance is 1 in 300,000.

A node needs about 15 bytes for each key, plus up to 12 MB. `--capacity` and `--store_bytes` do not
count this memory.
"""

import hashlib
import struct
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable

_BUCKET_MASK = (1 << 14) - 1
_ENTRY = struct.Struct("<qI")
_HASH = struct.Struct("<q")


def _portable_hash(key: str) -> int:
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest(), signed=True)


_hash: Callable[[str], int] = hash if sys.hash_info.width >= 64 else _portable_hash


class Fingerprints:
    """The fingerprints of one table. A checksum of None stands for a row that does not exist.

    Only the writer thread changes them. On another thread, `matches` can return False by mistake
    while a transaction is in progress.

    Attributes:
        count: The number of rows, including the changes of the transaction in progress.
        total: The sum of their checksums.
    """

    def __init__(self) -> None:
        self.count = 0
        self.total = 0
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)
        # The committed checksum of each row that the transaction in progress has changed.
        self._committed: dict[str, int | None] = {}

    def get(self, key: str) -> int | None:
        """Return the latest checksum of a row."""
        key_hash = _hash(key)
        bucket = self._buckets.get(key_hash & _BUCKET_MASK)
        if bucket is None or (start := bucket.find(_HASH.pack(key_hash))) < 0:
            return None
        return int.from_bytes(bucket[start + _HASH.size : start + _ENTRY.size], "little")

    def matches(self, key: str, checksum: int | None) -> bool:
        """Return whether `checksum` is the row's latest or its committed checksum."""
        return self.get(key) == checksum or self._committed.get(key, -1) == checksum

    def load(self, checksums: Iterable[tuple[object, int]]) -> None:
        """Add committed rows that have no fingerprints yet. This is faster than `update`."""
        buckets, pack = self._buckets, _ENTRY.pack
        for key, checksum in checksums:
            key_hash = _hash(str(key))
            buckets[key_hash & _BUCKET_MASK] += pack(key_hash, checksum)
            self.count += 1
            self.total += checksum

    def update(self, checksums: Iterable[tuple[str, int]]) -> None:
        """Record that rows have been inserted or replaced."""
        # This loop runs for every saved record, so it avoids attribute lookups.
        buckets, remember = self._buckets, self._committed.setdefault
        pack_hash, pack, pack_into = _HASH.pack, _ENTRY.pack, _ENTRY.pack_into
        unpack_from, growth = _ENTRY.unpack_from, 0
        for key, checksum in checksums:
            key_hash = _hash(key)
            bucket = buckets[key_hash & _BUCKET_MASK]
            start = bucket.find(pack_hash(key_hash))
            if start < 0:
                remember(key, None)
                bucket += pack(key_hash, checksum)
                growth += checksum
                self.count += 1
            else:
                previous = unpack_from(bucket, start)[1]
                remember(key, previous)
                pack_into(bucket, start, key_hash, checksum)
                growth += checksum - previous
        self.total += growth

    def remove(self, key: str) -> int | None:
        """Record that a row has been deleted, and return the checksum that it had."""
        key_hash = _hash(key)
        bucket = self._buckets[key_hash & _BUCKET_MASK]
        if (start := bucket.find(_HASH.pack(key_hash))) < 0:
            return None
        previous: int = _ENTRY.unpack_from(bucket, start)[1]
        self._committed.setdefault(key, previous)
        del bucket[start : start + _ENTRY.size]
        self.count -= 1
        self.total -= previous
        return previous

    def commit(self) -> None:
        """Keep the changes since the previous call of `commit` or `roll_back`."""
        self._committed = {}

    def roll_back(self) -> None:
        """Undo those changes."""
        for key, checksum in list(self._committed.items()):
            if checksum is None:
                self.remove(key)
            else:
                self.update([(key, checksum)])
        self.commit()
