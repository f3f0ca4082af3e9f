"""The file `started.json`, which holds a node's epoch and the longest lease that it has granted."""

import asyncio
import logging
import time
from concurrent.futures import Executor
from pathlib import Path

import msgspec
from msgspec.structs import replace

from mesi_cache.config import Config
from mesi_cache.storage import legacy
from mesi_cache.storage.directory.mirrored_file import MirroredFile

log = logging.getLogger(__name__)

YEAR_2020_S = 1_577_836_800  # Epochs count tenths of a second since this Unix time.
SPARE_EPOCHS = 2  # A restart skips this many epochs, so that they can be used without a write.


class EpochRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `started.json`, which must be durable before any copy is granted."""

    epoch: int
    longest_lease_ms: int
    database: str = ""  # The SQLite file of this run. Empty if there is none, or it is not known.
    has_lent: bool = False  # Whether the near caches of clients may hold copies from this node.
    # `SqliteFile.database_id` of that file, or None if the next start may use any database.
    database_id: str | None = None
    # The path of `--store=sqlite:PATH`, which is absolute unless the data directory contains it.
    # It is "" with any other store, and None if release 0.4.0 or earlier has written the file.
    external_path: str | None = None


def epoch_record_file(directory: Path) -> MirroredFile[EpochRecord]:
    """Return the file `started.json` of a data directory."""
    return MirroredFile(directory / "started.json", EpochRecord)


class EpochFile:
    """Access to `started.json`. The constructor chooses a new epoch, and `save` stores it.

    Attributes:
        is_new: Whether no node has run from this directory before.
        lease_wait_ms: How long the leases from before this start may last. It is 0 at the first
            start, and after a shutdown that left no valid lease behind.
        epoch: The latest epoch that was issued. It only increases, and it exceeds the stored one by
            at most `SPARE_EPOCHS`.

    Raises:
        DamageError: Both copies of the file are damaged.
    """

    def __init__(self, config: Config, writer: Executor, database: str) -> None:
        self.file = epoch_record_file(config.data_dir)
        self._writer = writer
        self._lease_ms = config.lease_ms
        previous = self.file.read()
        self.is_new = previous is None
        self.lease_wait_ms = previous.longest_lease_ms if previous else 0
        # The record keeps the longest earlier lease until `reset_longest_lease` is called, because
        # such a lease may still be valid.
        self._record = EpochRecord(
            _incarnation(previous.epoch if previous else 0),
            max(config.lease_ms, self.lease_wait_ms),
            database,
            previous is not None and previous.has_lent,
            external_path=_external_path(config),
        )
        self.epoch = self._record.epoch
        self._lock = asyncio.Lock()  # A concurrent update could otherwise restore an old epoch.

    def save(self, database_id: str | None) -> None:
        """Store the epoch and the database of this start. This blocks on disk I/O."""
        self._record = replace(self._record, database_id=database_id)
        self.file.write(self._record)

    async def advance(self) -> int:
        """Store and return a new epoch. Concurrent calls return in the order of their epochs."""
        async with self._lock:
            while self._record.epoch <= self.epoch:  # `take_spare` may issue the stored epoch.
                await self._store(replace(self._record, epoch=self.epoch + 1))
                await self.wait_for_clock()
            self.epoch = self._record.epoch
            return self.epoch

    def take_spare(self) -> int | None:
        """Return a new epoch without waiting for the disk, or None if none is left."""
        if self.epoch >= self._record.epoch + SPARE_EPOCHS:
            return None
        self.epoch += 1
        return self.epoch

    async def wait_for_clock(self) -> None:
        """Wait until the wall clock has passed the epoch, before any peer learns the epoch.

        This ensures that a restart on an empty disk gets a higher epoch, however soon it happens.
        The method does not wait for a clock that has been set back.
        """
        ahead_s = YEAR_2020_S + (self._record.epoch + 1) / 10 - time.time()
        if 0 < ahead_s < 1:
            await asyncio.sleep(ahead_s)

    async def reset_longest_lease(self, lease_ms: int | None = None) -> None:
        """Record that all leases from before the restart have expired.

        The next start then waits only for `lease_ms`, which defaults to this run's lease.
        """
        longest_ms = self._lease_ms if lease_ms is None else lease_ms
        if self._record.longest_lease_ms != longest_ms:
            await self._try_update(longest_lease_ms=longest_ms)  # Or the next start waits longer.

    @property
    def has_lent(self) -> bool:
        """Whether the next start will wait for the leases of clients."""
        return self._record.has_lent

    async def record_lending(self, has_lent: bool) -> bool:
        """Store `has_lent`, and return whether that succeeded."""
        return has_lent == self.has_lent or await self._try_update(has_lent=has_lent)

    async def _try_update(self, **changes: object) -> bool:
        try:
            async with self._lock:
                await self._store(replace(self._record, **changes))
        except OSError as e:
            log.warning("%s: %s", self.file.path, e.strerror or e)
            return False
        return True

    async def _store(self, record: EpochRecord) -> None:
        await asyncio.get_running_loop().run_in_executor(self._writer, self.file.write, record)
        self._record = record


def _external_path(config: Config) -> str:
    if not config.store.startswith("sqlite:"):
        return ""
    path, directory = (
        Path(config.store.removeprefix("sqlite:")).absolute(),
        config.data_dir.absolute(),
    )
    return str(path.relative_to(directory) if path.is_relative_to(directory) else path)


def _incarnation(previous: int) -> int:
    """Return an epoch above `previous` and above any epoch used on a lost disk.

    See `core/sequence.py` for why epochs follow the clock.
    """
    previous = legacy.convert_epoch(previous)
    return max(previous + SPARE_EPOCHS + 1, int((time.time() - YEAR_2020_S) * 10))
