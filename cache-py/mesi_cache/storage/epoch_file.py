"""The file `started.json`, which holds a node's epoch and the longest lease that it has granted."""

from __future__ import annotations

import asyncio
import logging
import time
from concurrent.futures import Executor
from pathlib import Path

import msgspec

from mesi_cache.config import Config, ConfigError
from mesi_cache.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)

YEAR_2020_S = 1_577_836_800  # Epochs count tenths of a second since this Unix time.


class EpochRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `started.json`, which must be durable before any copy is granted."""

    epoch: int
    longest_lease_ms: int


class EpochFile:
    """Access to `started.json`. The constructor chooses a new epoch, and `save` stores it.

    Attributes:
        is_new: Whether no node has run from this directory before.
        lease_wait_ms: How long the leases from before this start may last. It is 0 at the first
            start, and after a shutdown that left no valid lease behind.

    Raises:
        ConfigError: The file is not readable.
    """

    def __init__(self, config: Config, writer: Executor) -> None:
        self._path = config.data_dir / "started.json"
        self._writer = writer
        self._lease_ms = config.lease_ms
        previous = _read_record(self._path)
        self.is_new = previous is None
        self.lease_wait_ms = previous.longest_lease_ms if previous else 0
        # The record keeps the longest earlier lease until `reset_longest_lease` is called, because
        # such a lease may still be valid.
        self._record = EpochRecord(
            _incarnation(previous.epoch if previous else 0),
            max(config.lease_ms, self.lease_wait_ms),
        )
        self._lock = asyncio.Lock()  # A concurrent update could otherwise restore an old epoch.

    @property
    def epoch(self) -> int:
        """The latest stored epoch. It only increases."""
        return self._record.epoch

    def save(self) -> None:
        """Store the epoch of this start. This blocks on disk I/O."""
        write_durably(self._path, msgspec.json.encode(self._record))

    async def advance(self) -> int:
        """Store and return a new epoch. Concurrent calls return in the order of their epochs."""
        async with self._lock:
            await self._replace(EpochRecord(self.epoch + 1, self._record.longest_lease_ms))
            await self.wait_for_clock()
            return self.epoch

    async def wait_for_clock(self) -> None:
        """Wait until the wall clock has passed the epoch, before any peer learns the epoch.

        This ensures that a restart on an empty disk gets a higher epoch, however soon it happens.
        The method does not wait for a clock that has been set back.
        """
        ahead_s = YEAR_2020_S + (self.epoch + 1) / 10 - time.time()
        if 0 < ahead_s < 1:
            await asyncio.sleep(ahead_s)

    async def reset_longest_lease(self, lease_ms: int | None = None) -> None:
        """Record that all leases from before the restart have expired.

        The next start then waits only for `lease_ms`, which defaults to this run's lease.
        """
        longest_ms = self._lease_ms if lease_ms is None else lease_ms
        if self._record.longest_lease_ms != longest_ms:
            try:
                async with self._lock:
                    await self._replace(EpochRecord(self.epoch, longest_ms))
            except OSError as e:  # Harmless: the next start only waits longer.
                log.warning("%s: %s", self._path, e.strerror or e)

    async def _replace(self, record: EpochRecord) -> None:
        await asyncio.get_running_loop().run_in_executor(
            self._writer, write_durably, self._path, msgspec.json.encode(record)
        )
        self._record = record


def _incarnation(previous: int) -> int:
    """Return an epoch above `previous` and above any epoch used on a lost disk.

    See `core/sequence.py` for why epochs follow the clock.
    """
    # A small epoch is a start count from the first release, whose sequence numbers had 11 more
    # counter bits. Scale it, so that new sequence numbers are above the old ones.
    if previous < 1 << 24:
        previous = (previous + 1) << 11
    return max(previous + 1, int((time.time() - YEAR_2020_S) * 10))


def _read_record(path: Path) -> EpochRecord | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=EpochRecord)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as e:
        raise ConfigError(f"{path} is not readable: {e}") from e
