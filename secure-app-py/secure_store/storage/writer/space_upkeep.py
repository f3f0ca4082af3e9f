"""The limits on the size of the replication log, the database file and SQLite's WAL."""

from secure_store.storage.database.database import Database
from secure_store.storage.writer.backlog import Backlog
from secure_store.storage.writer.saved_watermark import SavedWatermark

MAX_LOG_RECORDS = 20_000
MAX_LOG_BYTES = 64 << 20
LOW_SPACE_LOG_BYTES = 1 << 20  # The limit while the disk is almost full.
MAX_UNUSED_BYTES = 8 << 20  # Unless space is low, this much is kept for new rows.
SHRINK_BYTES = 1 << 20  # The most that one step returns to the file system.
TRIM_RECORDS = 512
TRIM_BYTES = 2 << 20  # A larger deletion would delay the writes that wait.
CHECKPOINT_BYTES = 3 << 20  # Checkpoint after this much WAL data. See connection.WAL_BYTES.

# The replication log's first record (0 if it is empty), its number of records and its size.
type LogExtent = tuple[int, int, int]


class SpaceUpkeep:
    """The space that the database uses, and the steps that free some of it.

    Only the owner of the database calls the methods, except for `can_release` and
    `take_checkpoint`. The event loop calls those two at any time and without a lock, because a
    stale value only changes when the upkeep happens.

    Attributes:
        can_shrink: Whether the database file can return space to the file system.
        is_low: Whether the disk is almost full. The event loop sets it.
        log_bytes: The size of the replication log.
        unused_bytes: The space within the database file that new rows will reuse.
        wal_bytes_left: The estimated WAL data until the next checkpoint. Negative if one is due.
    """

    def __init__(self, database: Database, backlog: Backlog, watermark: SavedWatermark) -> None:
        self._database = database
        self._backlog = backlog
        self._watermark = watermark
        self.can_shrink = database.can_shrink()
        self.is_low = False
        self._log_first, self._log_count, self.log_bytes = database.log_size()
        self.unused_bytes = database.unused_bytes()
        self.wal_bytes_left = CHECKPOINT_BYTES

    def can_release(self) -> bool:
        """Return whether `release` has work to do."""
        is_shrinkable = self.unused_bytes > (0 if self.is_low else MAX_UNUSED_BYTES)
        return (self.can_shrink and is_shrinkable) or (self.is_low and self._trim_limit() > 0)

    def take_checkpoint(self) -> bool:
        """Return whether a checkpoint is due. If it is, the caller must start one."""
        if self.wal_bytes_left >= 0:
            return False
        self.wal_bytes_left = CHECKPOINT_BYTES
        return True

    def log_extent(self) -> LogExtent:
        """Return the values that `restore_log_extent` needs."""
        return self._log_first, self._log_count, self.log_bytes

    def restore_log_extent(self, extent: LogExtent) -> None:
        """Undo the accounting of a transaction that was rolled back."""
        self._log_first, self._log_count, self.log_bytes = extent

    def record_append(self, first_seq: int, count: int, size_bytes: int) -> None:
        """Account for records that were appended to the log."""
        self.wal_bytes_left -= size_bytes
        self.log_bytes += size_bytes
        self._log_count += count
        self._log_first = self._log_first or first_seq

    def record_snapshot(self) -> None:
        """Account for an installed snapshot, which empties the log."""
        self._log_first, self._log_count, self.log_bytes = 0, 0, 0
        self.measure_unused()
        self.wal_bytes_left = -1  # Force a checkpoint.

    def measure_unused(self) -> None:
        """Update `unused_bytes` from the database."""
        self.unused_bytes = self._database.unused_bytes()

    def release(self) -> None:
        """Trim the log and shrink the file by one step, in a transaction of its own."""
        with self._database.transaction(fsync=False):
            self.trim_log()
            if self.can_shrink:
                self._database.shrink(SHRINK_BYTES)
        self.measure_unused()
        self.wal_bytes_left = -1  # The file shrinks at the next checkpoint.

    def trim_log(self) -> None:
        """Delete some old records in the caller's transaction, if the log is too long."""
        if below_seq := self._trim_limit():
            below_seq = self._database.limit_trim(below_seq, TRIM_BYTES)
            count, size = self._database.trim_log(below_seq)
            self._log_first = below_seq
            self._log_count -= count
            self.log_bytes -= size

    def _trim_limit(self) -> int:
        """Return the record before which to trim the log, or 0 if nothing should be trimmed.

        Records that are not applied or not audited are kept.
        """
        max_bytes = LOW_SPACE_LOG_BYTES if self.is_low else MAX_LOG_BYTES
        if self._log_count <= MAX_LOG_RECORDS and self.log_bytes <= max_bytes:
            return 0
        below_seq = min(
            self._log_first + TRIM_RECORDS,
            self._backlog.applied_seq,
            self._watermark.stored.record + 1,
        )
        return below_seq if below_seq > self._log_first else 0
