"""A backing store that combines an external *origin* (Redis or HTTP) with a local SQLite file.

The origin holds only values. The local file holds each key's version, expiry time and value digest.
If the origin returns a value with an unknown digest, another application has written that value,
and it gets a new version. A version therefore never refers to two values. The number of digests is
bounded. Removing one raises a *version floor*, a lower bound for new versions (see `store.py`).

A write that the origin has not accepted is *pending*. It is stored durably in the file, served from
there, and retried independently of other keys, so neither an outage nor one failing key blocks the
rest. In two cases, a write stays in the file even after the origin has accepted it.

First, an earlier write of the key may have timed out or lost its connection, so it can still arrive
and overwrite the newer value. The store checks the key periodically for `LATE_WRITE_WINDOW_MS`. If
it finds one of its own earlier values, it writes the newer one again. It leaves other values alone.

Second, with `--fsync=always` and Redis, the file keeps a *copy* of every write, because Redis can
lose any write in a crash or a failover. Old values that reappear after such a rollback would look
like another application's writes. Each write-back therefore ends with an increasing *marker*, and
all writes after the origin's last marker are sent again. While the marker is current, an absent key
has been deleted by another application, unless the origin may have evicted it.

A node that starts without `--fsync=always` first sends the copies again that the origin has lost.
It then checks each copy once more, and deletes it.

A write that the origin rejects permanently, for example with HTTP 405, stays in the file, and the
key is read from the file from then on.

Conditional `PUT` requests would prevent late writes, but few origins support them. An origin thus
cannot fence a failed home. A home that was frozen during a write-back could overwrite its
successor's value at any later time, which would look like another application's write. A cluster
with an origin therefore has no backups.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace

import msgspec

from mesi_cache.core.batches import split_by_size
from mesi_cache.core.log_labels import label_key
from mesi_cache.core.records import LogEntry, Record
from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.database.sqlite_file import NEVER_MS
from mesi_cache.storage.origin.origin_file import (
    OriginFile,
    OriginVersion,
    PendingWriteBack,
    SentWrite,
)
from mesi_cache.storage.origin.origins import (
    Origin,
    OriginValue,
    OriginWrite,
    PutResult,
    WriteRejectedError,
    digest,
    known_digests,
)
from mesi_cache.storage.store import (
    RESERVED_PREFIX,
    KeySelector,
    LastUses,
    LoadResult,
    SaveBatch,
    StoreUnavailableError,
)

log = logging.getLogger(__name__)

PUT_CHUNK_SIZE = 500
PUT_CHUNK_BYTES = 2 << 20
LATE_WRITE_WINDOW_MS = 300_000
BACKOFF_RANGE_MS = (1_000, 60_000)
MAX_LAG_S = 5.0  # A write-through request times out before this much time has passed.
SLOW_FAILURE_S = 1.0  # After a failure this slow, reads fail immediately for the same duration.
ABSENT_DIGEST = b""  # Stands for an absent value in sets of digests.

type Values = Mapping[str, OriginValue | StoreUnavailableError | None]


class OriginStore(FileStore):
    """A `Store` whose values are held by an `Origin`."""

    file: OriginFile

    def __init__(
        self,
        origin: Origin,
        file: OriginFile,
        reader: ThreadPoolExecutor,
        writer: ThreadPoolExecutor,
        *,
        owner: str = "",
        keeps_copies: bool = False,
    ) -> None:
        """Initialize the store.

        Args:
            origin: The external store.
            file: The local file for versions and pending writes.
            reader: The executor that reads the file.
            writer: The executor that writes the file.
            owner: This member's name.
            keeps_copies: Keep each write in the file, and send it again if the origin loses it.
        """
        self.outage_reason = ""
        super().__init__(file, reader, writer)
        self._origin = origin
        self._owner = owner
        self._keeps_copies = keeps_copies
        self._registered = False
        self._register_lock = asyncio.Lock()
        self._fail_fast_until_s = 0.0  # See `SLOW_FAILURE_S`.
        self._has_probed = False
        self._may_evict = False  # As of the latest read that found a pending key absent.
        self._rollback_count = 0  # How often the origin has reverted to older data.
        # Keeps a read from seeing the lowered marker before `_rollback_count` has changed.
        self._rollback_lock = asyncio.Lock()
        self._rejection_warning = ""
        self._last_write_error = ""
        self._recently_pending: dict[str, float] = {}  # Key -> when it became pending.
        # Writes that may have been sent but are not recorded in the file, because the previous run
        # crashed or a `save` did not complete. Key -> digest -> time until which it may arrive.
        self._maybe_sent: dict[str, dict[bytes, int]] = {}

    def recover(self, logged: Sequence[LogEntry], *, may_be_sent: bool) -> list[LogEntry]:
        """Return the entries of the write log, without the records that were already saved.

        Sending such a record again would undo what other applications have done since then. This
        blocks on disk I/O.

        Args:
            logged: The entries that were recovered from the log.
            may_be_sent: Whether the previous run may have sent the other records to the origin.
        """
        keys = list({entry.key for entry in logged})
        local, origin_versions = self.file.read_records(keys), self.file.origin_versions(keys)
        entries = []
        for entry in logged:
            key, record = entry.key, entry.record
            if record is not None and _is_saved(record, local.get(key), origin_versions.get(key)):
                record = None
            if record is not None and may_be_sent:
                self._record_sent(key, record, self.file.cluster_ms())
            entries.append(msgspec.structs.replace(entry, record=record))
        return entries

    def _record_sent(self, key: str, record: Record, now_ms: int) -> None:
        value_digest = digest(record.value) or ABSENT_DIGEST
        self._maybe_sent.setdefault(key, {})[value_digest] = now_ms + LATE_WRITE_WINDOW_MS

    @property
    def warnings(self) -> Sequence[str]:
        """The origin's durability warnings, and any failures of individual writes.

        They name no key, because `/readyz` needs no token.
        """
        pending_warning = (
            f"writes are waiting for the store: {self._last_write_error}"
            if self.pending_count and self._last_write_error
            else ""
        )
        return [*self._origin.warnings, *filter(None, (self._rejection_warning, pending_warning))]

    @property
    def pending_count(self) -> int:
        """The number of writes that the origin has not accepted yet."""
        return self.file.pending_count

    @property
    def needs_save(self) -> bool:
        """Whether the origin must be probed or a pending write is due."""
        return (
            bool(self.outage_reason)
            or not self._has_probed
            or self.file.next_retry_ms <= self.file.cluster_ms()
        )

    @property
    def is_lagging(self) -> bool:
        """Whether a write from the last `MAX_LAG_S` seconds has not been accepted yet."""
        now_s = time.monotonic()
        self._recently_pending = {
            key: since_s
            for key, since_s in self._recently_pending.items()
            if now_s - since_s < MAX_LAG_S
        }
        return bool(self._recently_pending)

    # --- Reading ---

    async def load(self, keys: Sequence[str]) -> Sequence[LoadResult]:
        """Return the records of `keys`, from the local file or else from the origin."""
        rollback_count = self._rollback_count
        local, pending = await self._read(self._read_local, keys)
        authoritative = {key for key in local if key not in pending or not pending[key].accepted}
        remote_keys = [
            key for key in keys if key not in authoritative and not key.startswith(RESERVED_PREFIX)
        ]
        values = await self._read_origin(remote_keys, pending)
        if self._rollback_count != rollback_count:  # The origin's values may be outdated.
            return await self.load(keys)
        # Read the floors after the origin, because registering with it can raise them.
        origin_versions, floors = await self._read(self._read_versions, keys)
        results: dict[str, LoadResult] = {key: Record(None, floor) for key, floor in floors.items()}
        results |= {key: record for key, record in local.items() if key in authoritative}
        new_versions: list[tuple[str, OriginVersion]] = []
        for key, origin_value in values.items():
            previous = origin_versions.get(key) or OriginVersion(floors.get(key, 0), None, 0)
            write = pending.get(key)
            if isinstance(origin_value, StoreUnavailableError):
                results[key] = origin_value
            elif (
                write is not None
                # A plain copy must not hide an expiry that another application has set.
                and (write.sent or origin_value is None)
                and self._is_own_value(write, origin_value)
            ):
                results[key] = write.record
            else:
                if write is not None:
                    own = write.record
                    previous = OriginVersion(own.version, digest(own.value), own.expires_ms)
                results[key], new_version = _reconcile(
                    previous, origin_value, self.file.cluster_ms()
                )
                if new_version is not None:
                    new_versions.append((key, new_version))
        if new_versions:
            await self._write(self.file.record_origin_versions, new_versions)
        return [results.get(key) for key in keys]

    def _read_local(
        self, keys: Sequence[str]
    ) -> tuple[dict[str, Record], dict[str, PendingWriteBack]]:
        local = self.file.read_records(keys)
        return local, self.file.pending_writes(list(local)) if local else {}

    def _read_versions(
        self, keys: Sequence[str]
    ) -> tuple[dict[str, OriginVersion], dict[str, int]]:
        # Read the floors last. A version that was removed in between is already in its floor.
        return self.file.origin_versions(keys), self.file.read_floors(keys)

    async def _read_origin(
        self, keys: Sequence[str], pending: Mapping[str, PendingWriteBack]
    ) -> Values:
        if not keys:
            return {}
        started_s = time.monotonic()
        if started_s < self._fail_fast_until_s:
            return dict.fromkeys(keys, StoreUnavailableError(self.outage_reason))
        try:
            await self._register()
            values = await self._origin.get(keys)
            await self._update_outage(values)
            if any(
                value is None and key in pending and pending[key].record.value is not None
                for key, value in zip(keys, values, strict=True)
            ):
                self._may_evict = await self._origin.may_evict()
            if not pending.keys().isdisjoint(keys):
                await self._detect_rollback()
        except StoreUnavailableError as e:
            self.outage_reason = str(e)
            values = [e] * len(keys)
        if self.outage_reason and time.monotonic() - started_s > SLOW_FAILURE_S:
            self._fail_fast_until_s = time.monotonic() + SLOW_FAILURE_S
        if self.file.is_from_first_release:
            # The first release set no TTLs at the origin, so a value without one may still expire.
            values = [
                OriginValue(value.value, value.ttl_ms or None)
                if isinstance(value, OriginValue)
                else value
                for value in values
            ]
        return dict(zip(keys, values, strict=True))

    async def _detect_rollback(self) -> None:
        """Schedule lost writes again if the origin has reverted to older data."""
        async with self._rollback_lock:
            expected_marker = self.file.marker
            if (
                expected_marker
                and (marker := await self._origin.get_marker(self._owner)) < expected_marker
            ):
                log.warning("the store has lost its latest writes: writing them again")
                await self._write(self.file.requeue_after, marker)
                self._rollback_count += 1

    def _is_own_value(self, pending: PendingWriteBack, origin_value: OriginValue | None) -> bool:
        """Return whether the origin has one of this node's writes, or may have evicted it."""
        is_copy = self._keeps_copies or not pending.sent  # Otherwise it awaits a late write.
        if origin_value is None and is_copy and self._may_evict:
            return True
        own_digests = {value_digest or None for value_digest, _ in pending.sent}
        own_digests.add(digest(pending.record.value))
        origin_text = None if origin_value is None else origin_value.value
        return not own_digests.isdisjoint(known_digests(origin_text))

    async def list_origin_keys(self, prefix: str, cursor: str) -> tuple[list[str], str | None]:
        """Return some of the origin's keys that start with `prefix`, and the next cursor."""
        return await self._origin.list_keys(prefix, cursor)

    # --- Writing ---

    async def save(self, batch: SaveBatch) -> None:
        """Send `batch` and any due retries to the origin, and record the result locally."""
        now_ms = int(batch.cluster_ms)
        reserved = [
            (key, record) for key, record in batch.records if key.startswith(RESERVED_PREFIX)
        ]
        client_records = {
            key: record for key, record in batch.records if not key.startswith(RESERVED_PREFIX)
        }
        unavailable = await self._is_unavailable()
        rollback_count = self._rollback_count
        due, origin_versions, expired = await self._read(
            self._read_due, batch.cluster_ms, client_records
        )
        writes = dict(due)
        for key, record in client_records.items():
            previous = due.get(key)
            sent = previous.sent if previous is not None else ()
            if previous is not None and previous.accepted:
                # The origin keeps the previous value until the new one arrives, so that value must
                # still count as this node's own. Time 0 means that it is not in flight.
                sent += ((digest(previous.record.value) or ABSENT_DIGEST, 0),)
            writes[key] = PendingWriteBack(record, False, 0, now_ms, sent)
        for key in writes.keys() & self._maybe_sent.keys():
            sent = (*writes[key].sent, *self._maybe_sent[key].items())
            writes[key] = replace(writes[key], sent=sent)
        result = _SaveResult(reserved)
        removed: list[str] = []
        if unavailable:
            result.pending = [(key, _with_backoff(write, now_ms)) for key, write in writes.items()]
        else:
            to_send = await self._verify_accepted(writes, result, now_ms)
            if self._rollback_count != rollback_count:  # The check has seen outdated values.
                to_send, result = writes, _SaveResult(reserved)
            await self._put(to_send, origin_versions, result, now_ms)
            removed = await self._delete_expired(expired, now_ms)
        local_batch = SaveBatch(
            result.local,
            batch.applied,
            batch.idempotency_rows,
            batch.cluster_ms,
            log_start=batch.log_start,
        )
        await self._write(
            self.file.save_with_origin,
            local_batch,
            result.origin_versions,
            result.pending,
            removed,
            result.marker,
        )
        for key in writes:
            self._maybe_sent.pop(key, None)
        self._update_recently_pending(client_records, result)

    async def _is_unavailable(self) -> bool:
        """Register with the origin and probe it if necessary. Return whether it is unavailable."""
        try:
            await self._register()
            if self.outage_reason or not self._has_probed:
                self._has_probed = True
                await self._origin.check()
                self.outage_reason = ""
            await self._detect_rollback()
        except StoreUnavailableError as e:
            self.outage_reason = str(e)
            return True
        return False

    def _read_due(
        self, cluster_ms: float, changed: Mapping[str, Record]
    ) -> tuple[dict[str, PendingWriteBack], dict[str, OriginVersion], dict[str, OriginVersion]]:
        """Read the local state that a save needs.

        Returns:
            The pending writes of keys that are due or in `changed`, the origin versions of keys
            that are being deleted because they expired, and origin values that expired long ago.
        """
        file = self.file
        due = file.due_writes(cluster_ms, PUT_CHUNK_SIZE) | file.pending_writes(list(changed))
        records = {key: write.record for key, write in due.items()} | dict(changed)
        origin_versions = file.origin_versions(
            [key for key, record in records.items() if _is_expiry(record)]
        )
        expired = file.expired_at_origin(cluster_ms)
        expired = {key: version for key, version in expired.items() if key not in changed}
        return due, origin_versions, expired

    async def _verify_accepted(
        self, writes: Mapping[str, PendingWriteBack], result: _SaveResult, now_ms: int
    ) -> dict[str, PendingWriteBack]:
        """Check the accepted writes against the origin. Return the writes that must be sent."""
        to_send = {key: write for key, write in writes.items() if not write.accepted}
        values = await self._read_origin([key for key in writes if key not in to_send], writes)
        for key, origin_value in values.items():
            pending = writes[key]
            if isinstance(origin_value, StoreUnavailableError):
                result.pending.append((key, _with_backoff(pending, now_ms)))
            elif not self._is_own_value(pending, origin_value):  # Keep another application's write.
                previous = OriginVersion(pending.record.version, digest(pending.record.value), 0)
                result.origin_versions.append(
                    (
                        key,
                        _reconcile(previous, origin_value, self.file.cluster_ms())[1] or previous,
                    )
                )
            elif _digest_of(origin_value) != digest(pending.record.value):
                log.warning(
                    "the store has lost the newest value of %s: writing it again", label_key(key)
                )
                to_send[key] = pending
            else:
                self._on_accepted(key, pending, result, now_ms)
        return to_send

    async def _put(
        self,
        writes: Mapping[str, PendingWriteBack],
        origin_versions: Mapping[str, OriginVersion],
        result: _SaveResult,
        now_ms: int,
    ) -> None:
        """Send `writes` to the origin, and record the outcome of each one in `result`."""
        changes = [
            self._to_origin_write(key, write, origin_versions.get(key), now_ms)
            for key, write in writes.items()
        ]
        for key, write in writes.items():
            self._record_sent(key, write.record, now_ms)
        previous_marker = self.file.marker
        results = await self._put_in_chunks(changes)
        if self._keeps_copies and None in results:  # At least one write succeeded.
            result.marker = max(now_ms, previous_marker + 1)
            # A write with an unknown outcome may have met a failover, after which the new primary
            # would get a marker for writes that only the old one has.
            if not any(isinstance(e, StoreUnavailableError) and e.may_take_effect for e in results):
                await self._advance_marker(previous_marker, result.marker)
        for (key, write), error in zip(writes.items(), results, strict=True):
            if isinstance(error, WriteRejectedError):
                self._log_rejection(key, error)
                result.local.append((key, write.record))
            elif isinstance(error, StoreUnavailableError):
                self._log_failure(key, error)
                attempt = (
                    (digest(write.record.value) or ABSENT_DIGEST, now_ms + LATE_WRITE_WINDOW_MS),
                )
                in_flight = write.sent + (attempt if error.may_take_effect else ())
                result.pending.append((key, _with_backoff(replace(write, sent=in_flight), now_ms)))
            else:
                self._on_accepted(key, write, result, now_ms)

    async def _advance_marker(self, previous_marker: int, marker: int) -> None:
        """Store `marker` at the origin, unless that would hide a rollback."""
        # Ignoring a failure is safe: a missing marker only causes writes to be sent again.
        with suppress(StoreUnavailableError):
            if await self._origin.get_marker(self._owner) >= previous_marker:
                await self._origin.set_marker(self._owner, marker)

    async def _put_in_chunks(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        """Send `changes` in chunks with separate timeouts, so that a slow link makes progress."""
        results: list[PutResult] = []
        for chunk in split_by_size(
            changes, lambda change: len(change.value or b""), PUT_CHUNK_BYTES, PUT_CHUNK_SIZE
        ):
            chunk_results = await self._origin.put(chunk)
            results += chunk_results
            await self._update_outage(chunk_results)
            if self.outage_reason:  # Each further chunk would wait for its timeout too.
                unsent = StoreUnavailableError(self.outage_reason, may_take_effect=False)
                return results + [unsent] * (len(changes) - len(results))
        return results

    def _on_accepted(
        self, key: str, write: PendingWriteBack, result: _SaveResult, now_ms: int
    ) -> None:
        """Complete a write that the origin has accepted, or schedule a later check."""
        record = write.record
        sent = tuple(attempt for attempt in write.sent if attempt[1] > now_ms)
        if not sent and (_is_expiry(record) or not self._keeps_copies):
            value_digest = digest(record.value)
            origin_version = OriginVersion(
                record.version, value_digest, record.expires_ms if value_digest else 0
            )
            result.origin_versions.append((key, origin_version))
            return
        # Keep the write. Check it with backoff while earlier writes may still arrive.
        # Otherwise it is a copy, so store its marker instead of a time.
        attempts = write.attempts + 1 if write.accepted else 0
        retry_at_ms = (
            now_ms + _backoff_ms(attempts) if sent else NEVER_MS + (result.marker or now_ms)
        )
        result.pending.append((key, PendingWriteBack(record, True, attempts, retry_at_ms, sent)))

    def _to_origin_write(
        self, key: str, write: PendingWriteBack, origin_version: OriginVersion | None, now_ms: int
    ) -> OriginWrite:
        record = write.record
        if _is_expiry(record):
            return self._conditional_delete(key, origin_version, write.sent, now_ms)
        ttl_ms = max(1, record.expires_ms - now_ms) if record.expires_ms else 0
        return OriginWrite(key, record.value, ttl_ms)

    def _conditional_delete(
        self, key: str, origin_version: OriginVersion | None, sent: Sequence[SentWrite], now_ms: int
    ) -> OriginWrite:
        """Build the delete for an expired value, sparing any write by another application.

        Such a write has a different value, or the same value with a later expiry time.
        """
        own_digests, ttl_ms = {value_digest for value_digest, _ in sent}, 0
        if origin_version is not None and origin_version.digest is not None:
            own_digests.add(origin_version.digest)
            if origin_version.expires_ms and not sent and not self.file.is_from_first_release:
                ttl_ms = max(0, origin_version.expires_ms - now_ms) + int(MAX_LAG_S * 1000)
        return OriginWrite(key, None, ttl_ms, frozenset(own_digests - {ABSENT_DIGEST}))

    async def _delete_expired(self, expired: Mapping[str, OriginVersion], now_ms: int) -> list[str]:
        """Delete expired values from the origin. Return the keys that need no further work."""
        changes = [
            self._conditional_delete(key, origin_version, (), now_ms)
            for key, origin_version in expired.items()
            if origin_version.digest is not None
        ]
        results = await self._origin.put(changes) if changes else []
        failed = {
            change.key for change, error in zip(changes, results, strict=True) if error is not None
        }
        return [key for key in expired if key not in failed]

    def _update_recently_pending(self, keys: Iterable[str], result: _SaveResult) -> None:
        unaccepted = {key for key, write in result.pending if not write.accepted}
        accepted = {
            key for key, _ in (*result.local, *result.pending, *result.origin_versions)
        } - unaccepted
        now_s = time.monotonic()
        self._recently_pending = {
            key: since_s for key, since_s in self._recently_pending.items() if key not in accepted
        }
        self._recently_pending |= dict.fromkeys(unaccepted.intersection(keys), now_s)

    # --- Membership changes ---

    async def export_page(self, after: str, select: KeySelector) -> tuple[bytes, str | None]:
        """Export a page of rows, in which the copies that the origin has lost are pending again."""
        await self._detect_rollback()
        return await super().export_page(after, select)

    async def import_page(self, rows: bytes, last_uses: LastUses) -> None:
        """Import a page of rows, after storing a marker that is newer than those of its copies."""
        if self._keeps_copies:
            await self._register()
            marker = max(self.file.cluster_ms(), self.file.marker + 1)
            await self._advance_marker(self.file.marker, marker)
            await self._write(self.file.record_marker, marker)
        await super().import_page(rows, last_uses)

    # --- Registration and error reporting ---

    async def _register(self) -> None:
        """Register with the origin once per run, before any other request."""
        async with self._register_lock:
            if self._registered:
                return
            was_registered = await self._origin.register(self._owner)
            for warning in self._origin.warnings:
                log.warning("%s", warning)
            if not self.file.is_registered:
                if was_registered:
                    log.warning(
                        "this node is registered in the store, but its data directory is new: "
                        "using higher versions so that none is reused"
                    )
                versions_from = int(time.time() * 1000) if was_registered else 0
                await self._write(self.file.mark_registered, versions_from)
            if self.file.marker and not self._keeps_copies:
                await self._detect_rollback()
                log.info("without --fsync=always, the local copies of stored values are deleted")
                await self._write(self.file.release_copies)
            self._registered = True

    async def _update_outage(self, results: Sequence[object]) -> None:
        """If every request failed, probe the origin to check whether it is down as a whole."""
        errors = [error for error in results if isinstance(error, StoreUnavailableError)]
        if len(errors) < len(results):
            self.outage_reason = ""
        elif errors:
            try:
                await self._origin.check()
                self.outage_reason = ""
            except StoreUnavailableError:
                self.outage_reason = self.outage_reason or str(errors[0])

    def _log_rejection(self, key: str, error: WriteRejectedError) -> None:
        if not self._rejection_warning:
            self._rejection_warning = (
                f"the store rejected a write ({error}): keeping it in the data directory"
            )
            log.warning("%s: %s", label_key(key), self._rejection_warning)

    def _log_failure(self, key: str, error: StoreUnavailableError) -> None:
        if str(error) != self._last_write_error:  # Log each reason only once in a row.
            self._last_write_error = str(error)
            log.warning("cannot write %s to the store, will retry: %s", label_key(key), error)

    async def stop(self) -> None:
        """Close the connections to the origin."""
        await self._origin.stop()


@dataclass(slots=True)
class _SaveResult:
    """The keys of one save, grouped into local only, pending, and stored at the origin."""

    local: list[tuple[str, Record]]
    pending: list[tuple[str, PendingWriteBack]] = field(default_factory=list)
    origin_versions: list[tuple[str, OriginVersion]] = field(default_factory=list)
    marker: int = 0  # The marker that was sent after these writes.


def _reconcile(
    previous: OriginVersion, origin_value: OriginValue | None, now_ms: int
) -> tuple[Record, OriginVersion | None]:
    """Return the record for an origin value, and its new version (None if unchanged)."""
    if origin_value is None:
        new_version = (
            None if previous.digest is None else OriginVersion(previous.version + 1, None, 0)
        )
        return Record(None, (new_version or previous).version), new_version
    is_unchanged, expires_ms = previous.digest in known_digests(origin_value.value), 0
    if origin_value.ttl_ms is None:
        expires_ms = previous.expires_ms if is_unchanged else 0
    elif origin_value.ttl_ms:
        expires_ms = now_ms + origin_value.ttl_ms
    new_version = (
        None
        if is_unchanged
        else OriginVersion(previous.version + 1, digest(origin_value.value), expires_ms)
    )
    return Record(origin_value.value, (new_version or previous).version, expires_ms), new_version


def _is_saved(record: Record, local: Record | None, origin_version: OriginVersion | None) -> bool:
    """Return whether the file has `record` or a later one, locally or as the origin's version."""
    if local is not None or origin_version is None:
        return local is not None and local.version >= record.version
    if origin_version.version == record.version:  # Another application's write can get it too.
        return origin_version.digest in known_digests(record.value)
    return origin_version.version > record.version


def _digest_of(origin_value: OriginValue | None) -> bytes | None:
    return None if origin_value is None else digest(origin_value.value)


def _is_expiry(record: Record) -> bool:
    """Return whether `record` is the tombstone of an expired value."""
    return record.value is None and record.expires_ms > 0


def _with_backoff(write: PendingWriteBack, now_ms: int) -> PendingWriteBack:
    return replace(
        write, attempts=write.attempts + 1, retry_at_ms=now_ms + _backoff_ms(write.attempts)
    )


def _backoff_ms(attempts: int) -> int:
    return min(BACKOFF_RANGE_MS[0] << min(attempts, 6), BACKOFF_RANGE_MS[1])
