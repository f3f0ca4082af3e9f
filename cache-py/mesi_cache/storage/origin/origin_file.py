"""The SQLite file of a home whose values are at an external origin (see `origin_store.py`).

The file holds the version of each value at the origin, and the writes that the origin may lack.

A *marker* is an increasing number that a write-back can store at the origin after its values. It
lets the home detect that the origin has lost writes.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Any, override

import msgspec

from mesi_cache.core.records import Record
from mesi_cache.storage.database import row_checksums
from mesi_cache.storage.database import sqlite_schema as sql
from mesi_cache.storage.database.sqlite_file import (
    MAX_PARAMETERS,
    NEVER_MS,
    SqliteFile,
    placeholders,
)
from mesi_cache.storage.origin.origin_address import is_same_origin
from mesi_cache.storage.store import EXPIRY_GRACE_MS, RESERVED_PREFIX, SWEEP_BATCH_SIZE, SaveBatch

MAX_ORIGIN_VERSIONS = 100_000


@dataclass(frozen=True, slots=True)
class OriginVersion:
    """The version and digest of a value that is stored at the origin."""

    version: int
    digest: bytes | None  # None if the key is absent.
    expires_ms: int


# A write that was sent to the origin: the digest of its value (b"" for a delete), and the time
# until which it may still take effect.
type SentWrite = tuple[bytes, int]


@dataclass(frozen=True, slots=True)
class PendingWriteBack:
    """A record that is kept locally until the origin is certain to have it.

    Attributes:
        record: The record to write.
        accepted: The origin has accepted the write. The record is still kept because an earlier
            write that timed out may overwrite it, or because the origin may lose it.
        attempts: The number of attempts so far, for exponential backoff.
        retry_at_ms: Cluster time of the next attempt or check. A value of `NEVER_MS` plus the
            write's marker means that the key is checked only when it is read.
        sent: Earlier writes that may still reach the origin.
    """

    record: Record
    accepted: bool
    attempts: int
    retry_at_ms: int
    sent: tuple[SentWrite, ...]


_sent_decoder = msgspec.msgpack.Decoder(tuple[SentWrite, ...])


class OriginFile(SqliteFile):
    """The database of a node with an origin.

    `store_moved` confirms that `store` is a new address of the origin that the file was made for.
    The other arguments are those of `SqliteFile`.

    Attributes:
        is_registered: Whether this home has registered with the origin.
        is_from_first_release: Whether release 0.1.0, which set no TTLs in Redis, created the file.
        marker: The last marker that was sent to the origin, or 0.
        pending_count: The number of writes that the origin has not accepted yet.
        next_retry_ms: The earliest `PendingWriteBack.retry_at_ms`, or `NEVER_MS`.
    """

    # Only these rows may be garbage collected: reserved keys, and accepted writes that
    # have no further check scheduled.
    _collectible = (
        f"(key < '{chr(ord(RESERVED_PREFIX) + 1)}' OR "  # noqa: S608 - constants
        f"(SELECT again_ms FROM owed WHERE owed.key = main_memory.key) >= {NEVER_MS})"
    )

    def __init__(self, *args: Any, store_moved: bool = False, **kwargs: Any) -> None:
        self._store_moved = store_moved
        super().__init__(*args, **kwargs)

    @override
    def _handle_other_store(self, recorded: str) -> None:
        if recorded == "sqlite":
            super()._handle_other_store(recorded)
        elif not is_same_origin(recorded, self._store):
            if not self._store_moved:
                self._reject(
                    f"was created for {recorded}, not for {self._store}: if that is the same "
                    "store at a new address, add --store_moved"
                )
            with self._transaction():
                self._writer.execute("REPLACE INTO about VALUES ('store', ?)", (self._store,))

    @override
    def _load_state(self, metadata: Mapping[str, str]) -> None:
        super()._load_state(metadata)
        self.is_registered = metadata.get("met") != "no"
        self.is_from_first_release = "met" not in metadata
        self.marker = int(metadata.get("mark", "0"))

    @override
    def _recount(self) -> None:
        super()._recount()
        self._origin_version_count = self._select_integer(sql.COUNT_ORIGIN_VERSIONS)
        self.pending_count = self._select_integer(sql.COUNT_PENDING)
        self.next_retry_ms = self._select_integer(sql.NEXT_RETRY_MS)

    @override
    def _query_next_sweep_ms(self) -> int:
        # Skip the rows that are overdue but must stay for now.
        cutoff_ms = self.cluster_ms() - EXPIRY_GRACE_MS
        condition = f"(expires_ms >= {cutoff_ms} OR {self._collectible})"
        return min(self._first_sweep_ms("main_memory", condition), self._first_sweep_ms("known"))

    @property
    def needs_sweep(self) -> bool:
        """Whether a save would remove expired values. Excess tombstones may have to stay."""
        return self.next_sweep_ms < self.cluster_ms()

    # --- Reading ---

    def has(self, key: str) -> bool:
        """Return whether there is a record, a tombstone or an origin version for `key`."""
        with row_checksums.snapshot(self._reader):
            return super().has(key) or bool(self.origin_versions([key]))

    def origin_versions(self, keys: Sequence[str]) -> dict[str, OriginVersion]:
        """Return the recorded origin version of each key that has one."""
        rows = self.rows.read_rows(self._reader, "known", keys)
        return {
            key: OriginVersion(version, digest, expires) for key, version, digest, expires in rows
        }

    def pending_writes(self, keys: Sequence[str]) -> dict[str, PendingWriteBack]:
        """Return the pending write-back of each key that has one."""
        with row_checksums.snapshot(self._reader):
            rows = self.rows.read_rows(self._reader, "owed", keys)
            records = self.read_records([row[0] for row in rows])
        return {
            key: PendingWriteBack(
                records[key], bool(accepted), attempts, retry_at_ms, _sent_decoder.decode(sent)
            )
            for key, accepted, attempts, retry_at_ms, sent in rows
            if key in records
        }

    def due_writes(self, cluster_ms: float, limit: int) -> dict[str, PendingWriteBack]:
        """Return up to `limit` pending write-backs that are due for a retry or check."""
        rows = self._reader.execute(
            "SELECT key FROM owed JOIN main_memory USING (key) WHERE again_ms <= ? "
            "ORDER BY again_ms LIMIT ?",
            (int(cluster_ms), limit),
        )
        return self.pending_writes([key for (key,) in rows])

    def expired_at_origin(self, cluster_ms: float) -> dict[str, OriginVersion]:
        """Return values at the origin that expired more than `EXPIRY_GRACE_MS` ago."""
        before_ms = int(cluster_ms - EXPIRY_GRACE_MS)
        rows = self._reader.execute(
            "SELECT key FROM known WHERE expires_ms > 0 AND expires_ms < ? LIMIT ?",
            (before_ms, SWEEP_BATCH_SIZE),
        )
        versions = self.origin_versions([key for (key,) in rows])
        # The index that selected the keys has no checksums.
        return {key: item for key, item in versions.items() if 0 < item.expires_ms < before_ms}

    # --- Writing ---

    def save_with_origin(
        self,
        batch: SaveBatch,
        origin_versions: Iterable[tuple[str, OriginVersion]],
        pending: Sequence[tuple[str, PendingWriteBack]],
        removed: Sequence[str],
        marker: int,
    ) -> None:
        """Record the result of a write-back to the origin in one durable transaction.

        Args:
            batch: Records that stay in this file permanently, and the deduplication state.
            origin_versions: Keys that are now safe at the origin. Their local values are deleted.
            pending: Writes that must be retried or checked later.
            removed: Expired keys that were deleted from the origin.
            marker: The marker that was sent to the origin, or 0.
        """
        with self._transaction():
            self._save_rows(batch)
            self._writer.executemany(
                "DELETE FROM owed WHERE key = ?", [(key,) for key, _ in batch.records]
            )
            self._save_origin_versions(origin_versions)
            self._save_pending(pending)
            if pending or self.pending_count or self.next_retry_ms < NEVER_MS:
                self.pending_count = self._select_integer(sql.COUNT_PENDING)
                self.next_retry_ms = self._select_integer(sql.NEXT_RETRY_MS)
            for chunk in batched(removed, MAX_PARAMETERS, strict=False):
                self._remove_rows("known", f"key IN ({placeholders(chunk)})", chunk)
            if self._origin_version_count > MAX_ORIGIN_VERSIONS:
                # The running count is too high after overwrites, so recount before removing rows.
                self._origin_version_count = self._select_integer(sql.COUNT_ORIGIN_VERSIONS)
            if self._origin_version_count > MAX_ORIGIN_VERSIONS:
                # Remove the least recently written rows.
                oldest_query = "SELECT key FROM known WHERE expires_ms = 0 ORDER BY rowid LIMIT ?"
                self._origin_version_count -= self._remove_rows(
                    "known", f"key IN ({oldest_query})", (SWEEP_BATCH_SIZE,)
                )
            self._collect_garbage(batch.cluster_ms, SWEEP_BATCH_SIZE)
            if marker:
                self._set_marker(marker)
        self.marker = marker or self.marker

    def _save_origin_versions(self, versions: Iterable[tuple[str, OriginVersion]]) -> None:
        rows = [
            (key, version.version, version.digest, version.expires_ms) for key, version in versions
        ]
        self._writer.executemany("REPLACE INTO known VALUES (?, ?, ?, ?)", rows)
        for table in ("main_memory", "owed"):
            self._writer.executemany(
                f"DELETE FROM {table} WHERE key = ?",  # noqa: S608 - constants
                [row[:1] for row in rows],
            )
        self._origin_version_count += len(rows)

    def _save_pending(self, pending: Sequence[tuple[str, PendingWriteBack]]) -> None:
        records = [(key, write.record) for key, write in pending]
        rows = [(key, record.value, record.version, record.expires_ms) for key, record in records]
        self.rows.write_records(rows)
        self._tombstone_count += sum(row[1] is None for row in rows)
        encode = msgspec.msgpack.Encoder().encode
        self._writer.executemany(
            "REPLACE INTO owed VALUES (?, ?, ?, ?, ?)",
            [
                (key, write.accepted, write.attempts, write.retry_at_ms, encode(write.sent))
                for key, write in pending
            ],
        )

    def requeue_after(self, marker: int) -> None:
        """Schedule all writes accepted after `marker` again, because the origin has lost them."""
        with self._transaction():
            self._writer.execute(
                "UPDATE owed SET taken = 0, again_ms = 0 WHERE again_ms < ?1 OR again_ms > ?1 + ?2",
                (NEVER_MS, marker),
            )
            self._set_marker(marker)
        self.marker = marker
        self._recount()

    def release_copies(self) -> None:
        """Schedule a last check of each write that was kept as a copy, and forget the marker."""
        with self._transaction():
            self._writer.execute("UPDATE owed SET again_ms = 0 WHERE again_ms >= ?", (NEVER_MS,))
            self._set_marker(0)
        self.marker = 0
        self._recount()

    def record_marker(self, marker: int) -> None:
        """Record a marker that was sent to the origin without a write-back."""
        with self._transaction():
            self._set_marker(marker)
        self.marker = marker

    def _set_marker(self, marker: int) -> None:
        self._writer.execute("REPLACE INTO about VALUES ('mark', ?)", (str(marker),))

    def record_origin_versions(self, versions: Sequence[tuple[str, OriginVersion]]) -> None:
        """Durably record the versions of values that were found at the origin.

        This must complete before a client sees those versions. Newer records from a concurrent save
        take precedence.
        """
        rows = [
            (key, version.version, version.digest, version.expires_ms) for key, version in versions
        ]
        with self._transaction():
            self._writer.executemany(
                "INSERT INTO known VALUES (?, ?, ?, ?) ON CONFLICT (key) DO UPDATE "
                "SET version = excluded.version, digest = excluded.digest, "
                "expires_ms = excluded.expires_ms WHERE excluded.version > version",
                rows,
            )
            # Both statements read `main_memory`, so delete from that table last.
            for table in ("owed", "main_memory"):
                self._writer.executemany(
                    f"DELETE FROM {table} WHERE key = ?1 AND "  # noqa: S608 - constants
                    "(SELECT version FROM main_memory WHERE key = ?1) < ?2",
                    [row[:2] for row in rows],
                )
        self._origin_version_count += len(rows)

    def mark_registered(self, versions_from: int) -> None:
        """Record that this home has registered with the origin.

        If the home was registered before, its previous database has been lost. `versions_from` then
        becomes the version floor, so that old versions are not reused.
        """
        with self._transaction():
            self._writer.execute("REPLACE INTO about VALUES ('met', 'yes')")
            self._set_version_floor(versions_from)
        self.is_registered = True
