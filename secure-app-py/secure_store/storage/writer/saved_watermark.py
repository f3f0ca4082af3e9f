"""The audit watermark on its way from the event loop to the database."""

from contextlib import AbstractContextManager

from secure_store.core.audit import AuditWatermark
from secure_store.storage.database.database import Database


class SavedWatermark:
    """The last record whose audit entry is durable, as stored and as last reported.

    The event loop calls `update`. Only the owner of the database calls `save` and `reload`.

    Attributes:
        stored: The watermark in the database, including its open transaction.
    """

    def __init__(self, database: Database, lock: AbstractContextManager[object]) -> None:
        self._database = database
        self.stored = database.load_watermark()
        self._lock = lock  # Guards changes to the next two fields.
        self._pending = self.stored  # The value for the next `save`.
        self._snapshot_count = 0  # The number of snapshots that were installed in this run.

    @property
    def is_current(self) -> bool:
        """Whether the last reported watermark is stored."""
        return self.stored == self._pending

    def update(self, watermark: AuditWatermark, snapshot_count: int) -> None:
        """Set the next watermark to save, unless it predates the last snapshot."""
        with self._lock:
            if snapshot_count == self._snapshot_count:
                self._pending = watermark

    def save(self) -> None:
        """Store the last reported watermark in the caller's transaction."""
        watermark = self._pending
        if watermark != self.stored:
            self._database.save_watermark(watermark)
            self.stored = watermark

    def reload(self) -> None:
        """Read the watermark of a snapshot that has just been installed."""
        with self._lock:
            self._snapshot_count += 1
            self.stored = self._pending = self._database.load_watermark()
