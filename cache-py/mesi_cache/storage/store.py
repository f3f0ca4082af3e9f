"""Main memory as a home needs it: load records, save what was logged.

A version must never mean two values, so a deleted key keeps its version for a while (a tombstone).
Tombstones are not kept for ever: when there are more than MOST_TOMBSTONES, some go, and what they
forbade is remembered in a *floor*, the highest version ever removed among the keys of one of 2^20
buckets. A key without a record begins above its bucket's floor.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeVar
from zlib import crc32

import msgspec

from mesi_cache.core.directory.idempotency import IdempotencyRow
from mesi_cache.core.records import Outcome, Record

T = TypeVar("T")
AppliedRow = tuple[str, int, int, Outcome | None]

BUCKETS = 1 << 20
MOST_TOMBSTONES = 10_000
SWEEP = 1_000  # rows that one save removes at most
OVERDUE_MS = 60_000  # a value whose time is up so long ago, and that nobody asked for, is removed
PAGE = 1_000  # keys that are handed over at a time
PAGE_BYTES = 1 << 20  # of their values, but for the last one: a link drops what is too large
RESERVED = "\x00"  # first character of keys that no client can name


_page = msgspec.msgpack.Decoder(tuple[int, dict[int, int], list[tuple[str, Record]]])


def bucket(key: str) -> int:
    return crc32(key.encode()) & (BUCKETS - 1)


def one_page(rows: Iterable[T], value: Callable[[T], object]) -> tuple[list[T], bool]:
    """The first of `rows`, and whether there may be more."""
    page: list[T] = []
    size = 0
    for row in rows:
        page.append(row)
        size += len(content) if isinstance(content := value(row), bytes) else 0
        if len(page) >= PAGE or size >= PAGE_BYTES:
            return page, True
    return page, False


class StoreUnavailable(Exception):
    """Main memory does not answer now; it is asked again later. `late`: what it was asked to do may
    still happen."""

    def __init__(self, reason: str, *, late: bool = True) -> None:
        super().__init__(reason)
        self.late = late


@dataclass(frozen=True, slots=True)
class Saving:
    """What one write-back carries. `wall_ms` is the time of it."""

    records: Sequence[tuple[str, Record]]
    applied: Sequence[AppliedRow]  # all of them
    retries: Sequence[IdempotencyRow]  # new ones
    wall_ms: float


@dataclass(frozen=True, slots=True)
class Restored:
    """What a restarted home remembers beside its keys."""

    applied: list[AppliedRow] = field(default_factory=list)
    retries: list[IdempotencyRow] = field(default_factory=list)


Loaded = Record | None | StoreUnavailable


class Store(Protocol):
    """Main memory. Its methods are called on the event loop, one `save` at a time."""

    @property
    def trouble(self) -> str:
        """Why it cannot be had now, for people; empty: it can."""

    @property
    def warnings(self) -> Sequence[str]:
        """In what it promises less than a store should."""

    @property
    def owed(self) -> int:
        """So many keys wait beside it until it takes them."""

    @property
    def lags(self) -> bool:
        """Some of what `save` was given in the last seconds does."""

    @property
    def due(self) -> bool:
        """`save` has something to do even if nothing was written."""

    async def load(self, keys: Sequence[str]) -> Sequence[Loaded]:
        """The records of `keys`: None where there never was one."""

    async def save(self, saving: Saving) -> None:
        """Take all of it over, durably, and go on with what is owed. Raises StoreUnavailable: then
        it must be called again."""

    async def has(self, key: str) -> bool:
        """Is there a record of `key` here, be it of a deleted one?"""

    async def page(self, after: str, theirs: Callable[[str], bool]) -> tuple[bytes, str | None]:
        """Rows of keys that are `theirs`, beginning after `after` ("": from the first), as the same
        kind of store takes them in, and what to say next time (None: these were the last)."""

    async def take_in(self, rows: bytes) -> None:
        """Store such rows durably, except where this store has a record of its own."""

    async def keep_only(self, mine: Callable[[str], bool]) -> None:
        """Forget all keys but `mine`."""

    async def begin_versions_at(self, version: int) -> None:
        """Keys without a record begin above `version`."""

    async def stop(self) -> None:
        """Close connections."""

    def restored(self) -> Restored:
        """What the last `save` was given, for a new life."""

    def close(self) -> None:
        """Let go of files, after the event loop has stopped."""


class MemoryStore:
    """Main memory that ends with the process."""

    trouble, owed, lags, due = "", 0, False, False
    warnings: Sequence[str] = ()

    def __init__(self) -> None:
        self._records: dict[str, Record] = {}
        self._base = 0
        self._floors: dict[int, int] = {}
        self._tombstones: dict[str, None] = {}
        self._deadlines: list[tuple[int, str]] = []

    def now(self, key: str) -> Record | None:
        """As `load`, at once."""
        record = self._records.get(key)
        if record is None and (floor := max(self._base, self._floors.get(bucket(key), 0))):
            return Record(None, floor)
        return record

    async def load(self, keys: Sequence[str]) -> Sequence[Loaded]:
        return [self.now(key) for key in keys]

    async def save(self, saving: Saving) -> None:
        for key, record in saving.records:
            self._records[key] = record
            self._tombstones.pop(key, None)
            if record.value is None:
                self._tombstones[key] = None
            elif record.expires_ms:
                heapq.heappush(self._deadlines, (record.expires_ms, key))
        before_ms = saving.wall_ms - OVERDUE_MS
        while self._deadlines and self._deadlines[0][0] < before_ms:
            expires_ms, key = heapq.heappop(self._deadlines)
            found = self._records.get(key)
            if found is not None and found.expires_ms == expires_ms:
                self._remove(key)
        while len(self._tombstones) > MOST_TOMBSTONES:
            self._remove(next(iter(self._tombstones)))

    async def has(self, key: str) -> bool:
        return key in self._records

    async def page(self, after: str, theirs: Callable[[str], bool]) -> tuple[bytes, str | None]:
        keys = sorted(key for key in self._records if key > after and theirs(key))
        rows, more = one_page(((k, self._records[k]) for k in keys), lambda row: row[1].value)
        content = msgspec.msgpack.encode((self._base, self._floors, rows))
        return content, rows[-1][0] if more else None

    async def take_in(self, rows: bytes) -> None:
        base, floors, records = _page.decode(rows)
        self._base = max(self._base, base)
        for each, version in floors.items():
            self._floors[each] = max(version, self._floors.get(each, 0))
        new = [(key, record) for key, record in records if key not in self._records]
        await self.save(Saving(new, [], [], 0))

    async def keep_only(self, mine: Callable[[str], bool]) -> None:
        for key in [key for key in self._records if not mine(key)]:
            del self._records[key]
            self._tombstones.pop(key, None)

    async def begin_versions_at(self, version: int) -> None:
        self._base = version

    def _remove(self, key: str) -> None:
        version = self._records.pop(key).version
        self._tombstones.pop(key, None)
        self._floors[bucket(key)] = max(self._floors.get(bucket(key), 0), version)

    async def stop(self) -> None:
        pass

    def restored(self) -> Restored:
        return Restored()

    def close(self) -> None:
        pass
