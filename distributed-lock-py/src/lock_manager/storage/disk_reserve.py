"""Monitoring of free disk space, and a reserve for when it runs out.

SQLite rolls back a write that fails for lack of space, so the write can be retried. A failed fsync
is different, because the contents of the disk are then unknown.

Releases, votes and the snapshots that let the log shrink all need space too. Each node therefore
keeps a reserve file, which it truncates when a write runs out of space. The reserve is freed
gradually, because the process that filled the disk would use up any surplus.

Only a snapshot lets the store shrink, and the old data is deleted only after the snapshot is
complete. The disk therefore counts as full as soon as a second copy of the data would not fit.

SQLite reports an exceeded quota like any other rejected write, so all of them count as a full disk.
The reserve does not help against `RLIMIT_FSIZE`, so writes block until that limit is raised. An
fsync that fails for lack of space counts as a disk failure.
"""

from pathlib import Path

from lock_manager.storage.tables import SNAPSHOT_CHUNK_BYTES
from lock_manager.vendor.nodekit.lifecycle.disk.space import ReserveFile, measure_space

# The disk counts as full if its free space, less the room for a snapshot, is below the smaller of
# these two thresholds: a fixed size, and a fraction of the disk's capacity.
LOW_SPACE_BYTES = 32 << 20
LOW_SPACE_DIVISOR = 16
RECOVERY_FACTOR = 3  # A full disk counts as recovered only at this multiple of the threshold.
RESERVE_DIVISOR = 4  # The reserve is one quarter of the threshold.
STARTUP_BYTES = 128 << 10  # The free space that SQLite needs to open the database.


class DiskFullError(Exception):
    """A transaction was rolled back for lack of disk space, and can be retried."""


class DiskReserve:
    """The free space and the reserve file of the disk that holds `directory`."""

    def __init__(self, directory: Path) -> None:
        self.is_full = False
        self.data_bytes = 0  # The size of the stored data, which estimates the next snapshot.
        self._directory = directory
        self._file = ReserveFile(directory / "reserve")

    def check(self) -> bool:
        """Return whether the disk is full, and refill the reserve if it is not.

        Raises:
            OSError: The disk cannot be queried or the reserve cannot be written.
        """
        space = measure_space(self._directory)
        threshold = space.margin_bytes(LOW_SPACE_BYTES, LOW_SPACE_DIVISOR)
        # Use local variables, because the writer thread may set is_full concurrently.
        was_full = self.is_full
        margin_bytes = threshold * RECOVERY_FACTOR if was_full else threshold
        is_full = space.free_bytes < self._required_bytes(margin_bytes)
        if not is_full and not self._file.fill(threshold // RESERVE_DIVISOR):
            is_full = was_full  # The free space does not show a quota, but the reserve does.
        self.is_full = is_full
        return is_full

    def recovery_bytes(self) -> int:
        """Return the free space at which a full disk counts as recovered."""
        threshold = measure_space(self._directory).margin_bytes(LOW_SPACE_BYTES, LOW_SPACE_DIVISOR)
        return self._required_bytes(threshold * RECOVERY_FACTOR)

    def _required_bytes(self, margin_bytes: int) -> int:
        """Return the room for a snapshot. A small disk's margin would not hold a chunk's WAL."""
        return self.data_bytes + max(margin_bytes, min(self.data_bytes, SNAPSHOT_CHUNK_BYTES))

    def release(self, size: int) -> bool:
        """Free up to `size` bytes of the reserve. Return false if it was already empty."""
        self.is_full = True
        return self._file.release(size)

    def release_for_startup(self) -> None:
        """Free the small amount of space that SQLite needs even to read, if necessary."""
        self._file.release_for_startup(STARTUP_BYTES)

    def reserved_bytes(self) -> int:
        """Return the current size of the reserve."""
        return self._file.size_bytes()
