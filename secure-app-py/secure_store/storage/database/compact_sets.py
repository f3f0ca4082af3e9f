"""Two sets that store their members in byte arrays, without a Python object for each member.

One thread may change a set while other threads read it.
"""

import threading
from bisect import bisect_right
from collections.abc import Iterable
from itertools import islice

MEMBER_BYTES = 10
MAX_BLOCK_BYTES = 2048
_BUCKETS = 1 << 14
_INITIAL_BLOCK_NAMES = 48
_SEPARATOR = b"\xff"  # UTF-8 never contains this byte.


class RandomSet:
    """A multiset of random byte strings, each of which takes 8 bytes.

    A member is the `MEMBER_BYTES` bytes at `offset` in the argument of a method. Its first two
    bytes select a bucket, which stores the others.
    """

    def __init__(self, offset: int = 0) -> None:
        self._buckets = [bytearray() for _ in range(_BUCKETS)]
        self._offset = offset
        self._stored = slice(offset + 2, offset + MEMBER_BYTES)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def has(self, data: bytes) -> bool:
        """Return whether a member is present."""
        bucket = self._buckets[data[self._offset] << 6 | data[self._offset + 1] >> 2]
        return bucket.find(data[self._stored]) >= 0  # `in` is slower: it first tries an integer.

    def add(self, data: bytes) -> None:
        """Add a member."""
        self._buckets[data[self._offset] << 6 | data[self._offset + 1] >> 2] += data[self._stored]
        self._count += 1

    def add_all(self, members: Iterable[bytes]) -> None:
        """Add many members, in less time than with `add`."""
        buckets, offset, stored = self._buckets, self._offset, self._stored
        for data in members:
            buckets[data[offset] << 6 | data[offset + 1] >> 2] += data[stored]
            self._count += 1

    def discard_all(self, members: Iterable[bytes]) -> None:
        """Remove the members that are present."""
        buckets, offset, stored = self._buckets, self._offset, self._stored
        for data in members:
            bucket = buckets[data[offset] << 6 | data[offset + 1] >> 2]
            if (start := bucket.find(data[stored])) >= 0:
                del bucket[start : start + MEMBER_BYTES - 2]
                self._count -= 1


class NameSet:
    """A set of names with range queries. Each name takes its length in UTF-8, plus one byte."""

    def __init__(self, distinct_names: Iterable[str] = ()) -> None:
        self._lock = threading.Lock()
        # Block `i` contains the names from `_starts[i]` up to `_starts[i + 1]`, in any order. Each
        # name is between two separators.
        self._starts = [b""]
        self._blocks = [bytearray(_SEPARATOR)]
        encoded = iter(sorted(map(str.encode, distinct_names)))
        while names := list(islice(encoded, _INITIAL_BLOCK_NAMES)):
            self._starts.append(names[0])
            self._blocks.append(_join(names))

    def __contains__(self, name: str) -> bool:
        encoded = name.encode()
        with self._lock:
            block = self._blocks[bisect_right(self._starts, encoded) - 1]
            return block.find(_SEPARATOR + encoded + _SEPARATOR) >= 0

    def add(self, name: str) -> None:
        """Add a name that is not in the set."""
        encoded = name.encode()
        with self._lock:
            index = bisect_right(self._starts, encoded) - 1
            block = self._blocks[index]
            block += encoded + _SEPARATOR
            if len(block) > MAX_BLOCK_BYTES and len(names := sorted(_split(block))) > 1:
                lower, upper = names[: len(names) // 2], names[len(names) // 2 :]
                self._blocks[index : index + 1] = _join(lower), _join(upper)
                self._starts.insert(index + 1, upper[0])

    def discard(self, name: str) -> None:
        """Remove a name, if it is present."""
        encoded = name.encode()
        with self._lock:
            index = bisect_right(self._starts, encoded) - 1
            block = self._blocks[index]
            if (offset := block.find(_SEPARATOR + encoded + _SEPARATOR)) >= 0:
                del block[offset : offset + len(encoded) + 1]
            if index and block == _SEPARATOR:
                del self._blocks[index], self._starts[index]

    def first(self, start: str, limit: int) -> list[str]:
        """Return up to `limit` names from `start` on, in the order of their UTF-8 encodings."""
        encoded = start.encode()
        names: list[bytes] = []
        with self._lock:
            index = bisect_right(self._starts, encoded) - 1
            while index < len(self._blocks) and len(names) < limit:
                names += [name for name in _split(self._blocks[index]) if name >= encoded]
                index += 1
        return [name.decode() for name in sorted(names)[:limit]]


def _split(block: bytearray) -> list[bytes]:
    return bytes(block).split(_SEPARATOR)[1:-1]


def _join(names: list[bytes]) -> bytearray:
    return bytearray(_SEPARATOR.join([b"", *names, b""]))
