"""The in-memory Raft log, which also tracks what is durable and what must be written next.

Terms never decrease along the log, so a binary search finds a conflict hint (§5.3 of the Raft
paper).

    ... compacted ... | ... synced ... | ... not yet synced ... |
                 base_index      durable_index             last_index
"""

from bisect import bisect_right
from collections import deque
from operator import attrgetter

from lock_manager.core.raft.effects import Persist
from lock_manager.core.raft.messages import HardState, LogEntry, Snapshot

_ENTRY_OVERHEAD_BYTES = 16  # An estimate of an encoded entry's size without its payload.


class RaftLog:
    """The log entries from `base_index + 1` to `last_index`.

    Invariants: `base_index <= snapshot.index` and `durable_index <= last_index`. `durable_index`
    may be below `base_index`, because a leader can commit entries that only its followers have
    synced.
    """

    __slots__ = (
        "_compact_to",
        "_snapshot_unsaved",
        "_truncate_from",
        "_unsaved_from",
        "_writes",
        "base_index",
        "base_term",
        "durable_index",
        "durable_seq",
        "entries",
        "last_index",
        "seq",
        "snapshot",
    )

    def __init__(self, snapshot: Snapshot, entries: tuple[LogEntry, ...]) -> None:
        self.snapshot = snapshot  # The latest snapshot. Its index is 0 if there is none.
        # The index and the term of the last discarded entry, or 0 and 0. Entries between it and the
        # snapshot's index are kept for followers that lag slightly.
        self.base_index = snapshot.index
        self.base_term = snapshot.term
        # Contiguous, starting at `base_index + 1`.
        self.entries = [entry for entry in entries if entry.index > self.base_index]
        self.last_index = self.base_index + len(self.entries)
        self.seq = 0  # The sequence number of the last write returned by take_write().
        self.durable_seq = 0  # The sequence number of the last synced write.
        # Writes in flight, as (seq, the last index that the write makes durable).
        self._writes: deque[tuple[int, int]] = deque()
        # The changes that the next write must contain. None means no truncation or compaction.
        self._unsaved_from = self.last_index + 1
        self._truncate_from: int | None = None
        self._compact_to: int | None = None
        self._snapshot_unsaved = False
        # The last entry that survives a crash. A truncation or a conflicting snapshot lowers it.
        self.durable_index = self.last_index

    # Reading

    @property
    def last_term(self) -> int:
        """The term of the entry at `last_index`."""
        return self.entries[-1].term if self.entries else self.base_term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or `None` if it is compacted or not in the log."""
        if index == self.base_index:
            return self.base_term
        if index < self.base_index or index > self.last_index:
            return None
        return self.entries[index - self.base_index - 1].term

    def last_index_not_above(self, index: int, term: int) -> int:
        """Return the largest index up to `index` whose term is at most `term`.

        The result is never below `base_index`.
        """
        count = bisect_right(self.entries, term, key=attrgetter("term"))
        return max(self.base_index, min(index, self.base_index + count))

    def slice(self, first: int, last: int) -> list[LogEntry]:
        """Return the entries from `first` to `last` inclusive. Both must be in the log."""
        return self.entries[first - self.base_index - 1 : last - self.base_index]

    def batch(
        self, first: int, max_entries: int, max_bytes: int
    ) -> tuple[tuple[LogEntry, ...], int]:
        """Return the entries from `first` on that fit in one message, and their size in bytes.

        At least one entry is returned, even if it exceeds `max_bytes`.
        """
        entries = self.slice(first, min(self.last_index, first + max_entries - 1))
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.payload) + _ENTRY_OVERHEAD_BYTES
            if size > max_bytes and count:
                return tuple(entries[:count]), size - len(entry.payload) - _ENTRY_OVERHEAD_BYTES
        return tuple(entries), size

    # Modifying

    def append(self, entries: list[LogEntry]) -> None:
        """Append entries that directly follow `last_index`."""
        self.entries.extend(entries)
        self.last_index += len(entries)

    def truncate_from(self, index: int) -> None:
        """Remove the entries from `index` on.

        Writes in flight may still contain the removed entries, so the index that those writes make
        durable is lowered. Otherwise, entries appended later at the same indexes would be treated
        as durable before they are on disk.
        """
        del self.entries[index - self.base_index - 1 :]
        self.last_index = self.base_index + len(self.entries)
        self._clamp_durable(index - 1)
        if index < self._unsaved_from:
            self._unsaved_from = index
            self._truncate_from = (
                index if self._truncate_from is None else min(index, self._truncate_from)
            )

    def compact(self, snapshot: Snapshot, keep_entries: int) -> None:
        """Adopt a local snapshot and discard all but `keep_entries` of the entries it covers."""
        self.snapshot = snapshot
        self._snapshot_unsaved = True
        self._discard_prefix(max(self.base_index, snapshot.index - keep_entries))

    def install(self, snapshot: Snapshot) -> None:
        """Adopt a snapshot from the leader (§7).

        Later entries are kept only if the log matches the snapshot at the snapshot's index.
        """
        matches = self.term_at(snapshot.index) == snapshot.term
        self.snapshot = snapshot
        self._snapshot_unsaved = True
        if matches:
            self._discard_prefix(snapshot.index)
            return
        self.entries.clear()
        self.base_index, self.base_term = snapshot.index, snapshot.term
        self.last_index = snapshot.index
        self._clamp_durable(0)
        self._unsaved_from = snapshot.index + 1
        self._truncate_from = snapshot.index + 1
        self._compact_to = snapshot.index

    def _discard_prefix(self, index: int) -> None:
        """Discard the entries up to `index`, but remember the term of `index` itself."""
        term = self.term_at(index)
        if term is None:
            raise IndexError(f"cannot compact the log to index {index}: there is no such entry")
        del self.entries[: index - self.base_index]
        self.base_index, self.base_term = index, term
        self._unsaved_from = max(self._unsaved_from, index + 1)
        self._compact_to = index

    # Durability

    @property
    def dirty(self) -> bool:
        """Whether there are changes that have not been handed to the store."""
        return (
            self._unsaved_from <= self.last_index
            or self._snapshot_unsaved
            or self._truncate_from is not None
            or self._compact_to is not None
        )

    def take_write(self, hard_state: HardState | None) -> Persist | None:
        """Return a write with all changes since the previous write, or `None` if there are none."""
        if hard_state is None and not self.dirty:
            return None
        self.seq += 1
        write = Persist(
            seq=self.seq,
            hard_state=hard_state,
            snapshot=self.snapshot if self._snapshot_unsaved else None,
            truncate_from=self._truncate_from,
            compact_to=self._compact_to,
            entries=tuple(self.slice(self._unsaved_from, self.last_index)),
        )
        self._unsaved_from = self.last_index + 1
        self._truncate_from = None
        self._compact_to = None
        self._snapshot_unsaved = False
        self._writes.append((self.seq, self.last_index))
        return write

    def mark_durable(self, seq: int) -> None:
        """Record that all writes up to `seq` are synced."""
        while self._writes and self._writes[0][0] <= seq:
            self.durable_seq, last_index = self._writes.popleft()
            self.durable_index = max(self.durable_index, last_index)

    def _clamp_durable(self, index: int) -> None:
        """Cap the durable index at `index`, both now and for the writes that are in flight."""
        self.durable_index = min(self.durable_index, index)
        if self._writes and self._writes[-1][1] > index:
            self._writes = deque((seq, min(last, index)) for seq, last in self._writes)
