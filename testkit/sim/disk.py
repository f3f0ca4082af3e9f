"""A simulated disk that loses unsynced writes in a crash.

As on a real machine, a write passes through three levels of durability:

* Buffered: a method such as `put()` or `append()` was called.
* Flushed: `flush()` was called, which models a completed write system call. The data survives a
  process crash.
* Synced: `sync()` has completed. The data survives a power failure.

Of the operations that are not guaranteed to survive a crash, a random prefix survives anyway. If
the first lost operation is an append, it may be torn (partially written). Operations reach the disk
in order, so every prefix is a possible state.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

from testkit.sim.clock import Clock


@dataclass(frozen=True, slots=True)
class DiskSettings:
    """The latency and crash behavior of a disk.

    Attributes:
        sync_ms: Minimum and maximum duration of a normal sync.
        slow: Probability that a sync is slow.
        slow_ms: Maximum duration of a slow sync.
        atomic: Whether the operations between two syncs form a transaction, as in SQLite. A crash
            keeps either all of a transaction or none of it.
        torn: Probability that the first append lost in a crash is partially written.
    """

    sync_ms: tuple[float, float] = (0.1, 1.0)
    slow: float = 0.01
    slow_ms: float = 30.0
    atomic: bool = False
    torn: float = 0.3


@dataclass(frozen=True, slots=True)
class Damaged:
    """A placeholder for a torn or corrupt record, which a real node would detect by checksum.

    A torn `bytes` record is truncated instead of being replaced by this class.
    """

    reason: str


class _Image:
    """The contents of a disk at one point in time."""

    __slots__ = ("logs", "values")

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.logs: dict[str, list[Any]] = {}

    def copy(self) -> _Image:
        image = _Image()
        image.values = dict(self.values)
        image.logs = {name: list(records) for name, records in self.logs.items()}
        return image

    def apply(self, operation: tuple[Any, ...]) -> None:
        match operation:
            case ("put", key, value):
                self.values[key] = value
            case ("delete", key):
                self.values.pop(key, None)
            case ("append", name, record):
                self.logs.setdefault(name, []).append(record)
            case ("truncate", name, keep):
                del self.logs.setdefault(name, [])[keep:]
            case ("drop_prefix", name, count):
                del self.logs.setdefault(name, [])[:count]
            case ("remove_log", name):
                self.logs.pop(name, None)
            case _:
                raise AssertionError(f"unknown disk operation {operation!r}")


class Disk:
    """The disk of one node, with a key-value store and named append-only logs.

    Values and records must be immutable, because they are stored by reference. Reads see all
    writes, synced or not, just as a process sees its own page cache.
    """

    def __init__(
        self,
        clock: Clock,
        rng: Random,
        on_sync: Callable[[Any, bool], None],
        settings: DiskSettings | None = None,
    ) -> None:
        self.settings = settings or DiskSettings()
        self.syncs = 0
        self._clock = clock
        self._rng = rng
        self._on_sync = on_sync
        self._durable = _Image()
        self._visible = _Image()  # What reads return: the durable state plus the pending writes.
        self._pending: list[tuple[Any, ...]] = []
        self._flushed_count = 0  # Number of pending operations that survive a process crash.
        self._sync_positions: list[int] = []  # Positions in _pending at which a sync was requested.
        self._busy_until_us = 0
        self._incarnation = 0  # Incremented by every crash or wipe.
        self._next_sync_fails = False

    # Interface for the node

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it does not exist."""
        return self._visible.values.get(key, default)

    def items(self, prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yield the key-value pairs whose key starts with `prefix`, sorted by key."""
        for key in sorted(self._visible.values):
            if key.startswith(prefix):
                yield key, self._visible.values[key]

    def log(self, name: str = "log") -> list[Any]:
        """Return a copy of the records in a log."""
        return list(self._visible.logs.get(name, ()))

    def logs(self) -> list[str]:
        """Return the sorted names of all logs."""
        return sorted(self._visible.logs)

    def put(self, key: str, value: Any) -> None:
        """Store a value. The write is buffered."""
        self._write(("put", key, value))

    def delete(self, key: str) -> None:
        """Delete a value. The write is buffered."""
        self._write(("delete", key))

    def append(self, record: Any, name: str = "log") -> None:
        """Append a record to a log. The write is buffered."""
        self._write(("append", name, record))

    def truncate(self, keep: int, name: str = "log") -> None:
        """Remove all but the first `keep` records of a log."""
        self._write(("truncate", name, keep))

    def drop_prefix(self, count: int, name: str = "log") -> None:
        """Remove the first `count` records of a log, as compaction does."""
        self._write(("drop_prefix", name, count))

    def remove_log(self, name: str) -> None:
        """Delete a whole log, such as one segment."""
        self._write(("remove_log", name))

    def flush(self) -> None:
        """Make all writes so far survive a process crash, but not a power failure."""
        self._flushed_count = len(self._pending)

    def sync(self, token: Any = None) -> None:
        """Start making all writes so far durable, and call `on_sync_done(token)` when done.

        Until the sync completes, even a process crash can lose unflushed writes, because the
        process may die before its write system call. Syncs complete in order.

        If the sync fails, the node's `on_sync_failed(token)` is called instead. As on Linux, the
        affected writes may be lost even if a later fsync succeeds, so the node must halt.
        """
        self.syncs += 1
        position = len(self._pending)
        self._sync_positions.append(position)
        low, high = self.settings.sync_ms
        if self.settings.slow and self._rng.random() < self.settings.slow:
            high = self.settings.slow_ms
        duration_us = int((low + (high - low) * self._rng.random()) * 1000)
        self._busy_until_us = max(self._busy_until_us, self._clock.now_us) + duration_us
        self._clock.call_at(self._busy_until_us, self._complete_sync, self._incarnation, token)

    @property
    def unsynced(self) -> int:
        """The number of operations that a power failure could lose right now."""
        return len(self._pending)

    # Faults

    def fail_next_sync(self) -> None:
        """Make the next sync that completes report an error."""
        self._next_sync_fails = True

    def heal(self) -> None:
        """Cancel a failure requested with `fail_next_sync()`."""
        self._next_sync_fails = False

    def crash(self, *, power: bool = False) -> None:
        """Simulate a process crash, or a power failure if `power` is true."""
        guaranteed_count = 0 if power else self._flushed_count
        if self.settings.atomic:
            transaction_ends = [0, *self._sync_positions, guaranteed_count]
            surviving_count = self._rng.choice(
                [end for end in transaction_ends if end >= guaranteed_count]
            )
        else:
            surviving_count = self._rng.randint(guaranteed_count, len(self._pending))
        for operation in self._pending[:surviving_count]:
            self._durable.apply(operation)
        if not self.settings.atomic and guaranteed_count <= surviving_count < len(self._pending):
            self._maybe_tear_append(self._pending[surviving_count])
        self._restart_from_durable()

    def wipe(self) -> None:
        """Erase everything, as if the disk had been replaced."""
        self._durable = _Image()
        self._restart_from_durable()

    def corrupt(self, index: int, name: str = "log") -> None:
        """Corrupt the record at `index`, as bit rot would."""
        for image in (self._durable, self._visible):
            records = image.logs.get(name, [])
            if -len(records) <= index < len(records):
                records[index] = Damaged("corrupt")

    # Internals

    def _write(self, operation: tuple[Any, ...]) -> None:
        self._visible.apply(operation)
        self._pending.append(operation)

    def _complete_sync(self, incarnation: int, token: Any) -> None:
        if incarnation != self._incarnation:  # The sync was started before a crash or wipe.
            return
        position = self._sync_positions.pop(0)
        synced_operations = self._pending[:position]
        del self._pending[:position]
        self._flushed_count = max(0, self._flushed_count - position)
        self._sync_positions = [boundary - position for boundary in self._sync_positions]
        if self._next_sync_fails:
            # After a failed fsync, Linux marks the pages clean even if they never reached the disk
            # ("fsyncgate"), so any of the writes may be lost. The simulation approximates this by
            # keeping only a random prefix of the writes.
            self._next_sync_fails = False
            surviving_count = (
                0 if self.settings.atomic else self._rng.randint(0, len(synced_operations))
            )
            for operation in synced_operations[:surviving_count]:
                self._durable.apply(operation)
            self._on_sync(token, False)
            return
        for operation in synced_operations:
            self._durable.apply(operation)
        self._on_sync(token, True)

    def _maybe_tear_append(self, operation: tuple[Any, ...]) -> None:
        """Possibly store a partial version of an append that a crash interrupted."""
        if operation[0] != "append" or self._rng.random() >= self.settings.torn:
            return
        record = operation[2]
        if isinstance(record, bytes):
            record = record[: self._rng.randrange(len(record))] if record else record
        else:
            record = Damaged("torn")
        self._durable.apply(("append", operation[1], record))

    def _restart_from_durable(self) -> None:
        self._visible = self._durable.copy()
        self._pending.clear()
        self._sync_positions.clear()
        self._flushed_count = 0
        self._busy_until_us = self._clock.now_us
        self._incarnation += 1
        self._next_sync_fails = False
