"""Checkpoints, which save the logged writes to the backing store and delete old log segments.

A checkpoint's last transaction also records where the log now starts. Recovery ignores
earlier segments, so a crash before their deletion cannot bring back an old value. Saves also remove
expired values, even on an idle node.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from mesi_cache.config import Config
from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.log.commit_log import CommitLog, wait_and_clear
from mesi_cache.storage.log.log_reader import LogContents
from mesi_cache.storage.records.read_cache import ReadCache
from mesi_cache.storage.records.unsaved import UnsavedWrites
from mesi_cache.storage.store import DiskFullError, LogStart, StorageListener, StoreUnavailableError
from mesi_cache.storage.store_factory import Store

log = logging.getLogger(__name__)

CHECKPOINT_INTERVAL_S = 1.0
SWEEP_INTERVAL_S = 0.01  # Between saves that work off a backlog of expired values.
STORE_RETRY_S = 0.2


def may_have_sent_log(config: Config, recovered: LogContents) -> bool:
    """Return whether the previous run may have ended while it sent logged writes to an origin.

    Except with `--write_policy=through`, only a checkpoint sends writes. It starts a second segment
    before that, and deletes the first one afterward.
    """
    return config.write_policy == "through" or len(recovered.segments) > 1


class Checkpointer:
    """The writer of logged records to the backing store.

    Attributes:
        has_probed_store: False from the start until an origin has been contacted for the first
            time, successfully or not.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        commit_log: CommitLog,
        unsaved: UnsavedWrites,
        read_cache: ReadCache,
        listener: Callable[[], StorageListener],
    ) -> None:
        self._store = store
        self._log = commit_log
        self._unsaved = unsaved
        self._read_cache = read_cache
        self._poll_interval_s = min(config.flush_ms / 1000, CHECKPOINT_INTERVAL_S)
        self._has_origin = config.has_origin
        self._directory = config.data_dir
        self._listener = listener
        self.has_probed_store = not store.needs_save
        self._save_error: StoreUnavailableError | None = None  # None if the last save succeeded.
        self._logged_outage = ""  # The `outage_reason` that was logged last.
        # A task that needs both locks takes them in this order.
        self._checkpoint_lock = asyncio.Lock()
        # While this is held, no record moves from the unsaved writes to the store.
        self.save_lock = asyncio.Lock()

    async def run(self) -> None:
        """Save logged records every second, or immediately if a write is waiting for it."""
        loop = asyncio.get_running_loop()
        checkpoint_at = loop.time()  # Start immediately, to probe the origin.
        while True:
            interval_s = self._poll_interval_s
            if not self._listener().may_save():
                interval_s = SWEEP_INTERVAL_S
            elif loop.time() >= checkpoint_at:
                await self._log.retry_deletions()
                has_work = self._unsaved.count or self._log.has_entries
                if has_work or self._store.needs_save or self._needs_sweep:
                    await self.checkpoint()
                self.has_probed_store = True
                await self.manage_space()
                checkpoint_at = loop.time() + CHECKPOINT_INTERVAL_S
                # One save removes a limited number of rows, so that it stays short.
                if self._needs_sweep and not (self._save_error or self._has_origin):
                    checkpoint_at, interval_s = loop.time(), SWEEP_INTERVAL_S
            elif self._log.needs_checkpoint:
                await self.checkpoint()
                await self.manage_space()
            elif self._log.awaits_save:
                await self.save()
            await wait_and_clear(self._log.save_requested, interval_s)

    async def manage_space(self) -> None:
        """Return the space of deleted values, and determine whether the disk is full."""
        if not isinstance(self._store, FileStore):
            return
        try:
            is_copying = not self._listener().may_collect()
            space = await self._store.reclaim_space(self._directory, expects_growth=is_copying)
        except (StoreUnavailableError, FileNotFoundError) as e:  # A save reports either of these.
            log.debug("cannot measure the free space: %s", e)
            return
        self._log.record_space(space, self._unsaved.count)
        self._unsaved.limit_growth(space)
        await self._log.adjust_reserve(space.free_bytes)

    @property
    def _needs_sweep(self) -> bool:
        return self._store.needs_sweep and self._listener().may_collect()

    async def checkpoint(self) -> bool:
        """Save all logged records to the store, and then delete their log segments.

        Returns:
            Whether the log no longer contains any entry that was appended before the call.
        """
        async with self._checkpoint_lock:
            # Do not rotate while saves fail, because old segments cannot be deleted.
            log_start = None if self._save_error else await self._log.rotate()
            if not await self.save(log_start) or log_start is None:
                return False
            await self._log.drop(log_start)
            return True

    async def save(self, log_start: LogStart | None = None) -> bool:
        """Save the unsaved writes. Return False if the store or a full disk prevents that.

        The log is synced first. Recovery prefers a logged record to a stored one, so a log that has
        lost its end would otherwise replace a saved write with an earlier one.

        Args:
            log_start: A result of `CommitLog.rotate`, which the store records with the writes.
        """
        async with self.save_lock:
            if self._log.is_stalled:
                return False
            position, listener = self._log.appended, self._listener()
            batch = self._unsaved.batch(
                listener.applied_rows(), log_start, may_collect=listener.may_collect()
            )
            await self._log.sync()
            try:
                await self._store.save(batch)
            except StoreUnavailableError as e:
                self._save_error = e
                self.log_outage_change()
                return False
            self._save_error = None
            self.log_outage_change()
            for key, record in batch.records:
                self._read_cache.put(key, record)  # A newer unsaved record takes precedence.
            self._unsaved.remove_saved(batch)
            if not self._store.is_lagging:
                self._log.on_saved(position)
            return True

    async def empty_log(self) -> None:
        """Repeat a checkpoint until it succeeds."""
        while not await self.checkpoint():  # noqa: ASYNC110 - a retry, for which no event exists
            await asyncio.sleep(STORE_RETRY_S)

    async def save_all(self) -> None:
        """Repeat a save until the store has every write that was logged before the call."""
        save = self.checkpoint if self._has_origin else self.save  # See `may_have_sent_log`.
        while self._unsaved.count and not await save():  # noqa: ASYNC110 - a retry
            await asyncio.sleep(STORE_RETRY_S)

    async def finish(self) -> None:
        """Make one attempt to save everything, at shutdown."""
        has_work = self._unsaved.count or self._unsaved.last_uses or self._log.has_entries
        if has_work and self._listener().may_save():
            await self.checkpoint()

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Prevent saves during the block, and keep the log segments as they are."""
        async with self._checkpoint_lock, self.save_lock:
            yield

    @property
    def outage_reason(self) -> str:
        """The reason why the store is unavailable, or "" if it is available."""
        # A full disk is not an outage. `MainMemory.warnings` reports it instead.
        is_full = isinstance(self._save_error, DiskFullError) or self._log.is_full
        return (
            str(self._save_error) if self._save_error and not is_full else self._store.outage_reason
        )

    def log_outage_change(self) -> None:
        """Log the beginning or the end of an outage, if the latest use of the store showed one."""
        reason = self.outage_reason
        if reason and reason != self._logged_outage:
            log.warning("the store is unavailable, keeping writes locally: %s", reason)
        elif self._logged_outage and not reason:
            log.info("the store is available again")
        self._logged_outage = reason
