"""The accounting of free space, which keeps enough of it to delete messages.

Freeing space needs space: acks are records, and compaction copies a segment's live messages before
it deletes the segment. The disk therefore counts as full while two margins are still available:

* The *reserve* is a file, so that other programs cannot take its space. It is emptied when a write
  fails for lack of space.
* The size of one segment, for compaction.

Each is limited to a sixteenth of the space that the log could use, so small disks get small
segments.

On a disk of less than about 100 MB, one batch can exceed the space that a follower has left before
it counts as full. If no follower can store the batch, its partition waits for free space.
"""

import errno
from collections.abc import Callable
from concurrent.futures import Executor
from enum import StrEnum
from pathlib import Path
from typing import Final

from aiofiles.os import wrap

from message_queue.storage import segments
from message_queue.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk
from message_queue.vendor.nodekit.lifecycle.disk.space import ReserveFile, measure_space

RESERVE_FILE: Final = "reserve"
RESERVE_BYTES: Final = 8 * 1024 * 1024
MIN_MARGIN_BYTES: Final = 64 * 1024
STARTUP_WRITE_BYTES: Final = 256 * 1024
"""The space that a node needs in order to start on a full disk."""


class WriteBlockReason(StrEnum):
    """The reason why the disk accepts no new messages. The values are sent to clients."""

    FULL = "Disk full"
    FAILING = "Disk failing"


def free_space_for_startup(directory: Path) -> None:
    """On a full disk, shrink the reserve by as much as startup needs to write.

    The node must be able to start, because only acks can free space.
    """
    ReserveFile(directory / RESERVE_FILE).release_for_startup(STARTUP_WRITE_BYTES)


class DiskSpace:
    """The free space of the log's disk, and the reserve file.

    Args:
        directory: The log's directory.
        max_reserve_bytes: The size of the reserve on a large disk.
        max_segment_bytes: The size of a segment on a large disk.
        executor: The thread for file system calls.
        on_changed: Called whenever `block_reason` or `is_exhausted` changes.
    """

    def __init__(
        self,
        directory: Path,
        max_reserve_bytes: int,
        max_segment_bytes: int,
        executor: Executor,
        on_changed: Callable[[], None],
    ) -> None:
        self.block_reason: WriteBlockReason | None = None
        self.is_exhausted = False
        """Whether half of the margins is used up. It implies a `block_reason`."""
        self.is_low = False
        """Whether the space is below the largest margins that a disk of this size can have.

        A restart computes the margins from the remaining space. A disk that was full can then
        accept a few more messages, and this flag keeps the shortage visible.
        """
        self.available_bytes = 0
        """The free space plus the reserve file, less the writes since it was measured."""
        self.segment_bytes = max_segment_bytes
        """The size at which a new segment is started."""
        self._margins_bytes = 0
        """The sum of both margins. It only grows, or it would shrink as other programs write."""
        self._reserve_bytes = 0
        """The intended size of the reserve file. It only grows."""
        self._share_bytes = MIN_MARGIN_BYTES
        """The limit for each margin: a sixteenth of the most space that the log has had."""
        self._directory = directory
        self._reserve = ReserveFile(directory / RESERVE_FILE)
        self._max_reserve_bytes = max_reserve_bytes
        self._max_segment_bytes = max_segment_bytes
        self._executor = executor
        self._on_changed = on_changed

    def charge(self, size: int) -> None:
        """Account for a write, so that a fast writer cannot use up the margins between checks."""
        self.available_bytes -= size
        if self.available_bytes < self._margins_bytes:
            self._update(self.block_reason or WriteBlockReason.FULL)

    def has_space(self, size: int) -> bool:
        """Return whether `size` bytes fit without using the margins."""
        return self.available_bytes - size >= self._margins_bytes

    def has_space_for_compaction(self, size: int) -> bool:
        """Return whether `size` bytes fit, leaving a quarter of the reserve for acks."""
        return self.available_bytes - size >= self._reserve_bytes // 4

    def has_space_for_replication(self, size: int) -> bool:
        """Return whether `size` bytes fit, leaving half of the reserve for acks and compaction."""
        return self.available_bytes - size >= self._reserve_bytes // 2

    async def check(self, log_bytes: int, queued_bytes: int, *, is_write_failing: bool) -> None:
        """Measure the free space, and restore the reserve if there is enough.

        Raises:
            OSError: The free space cannot be determined.
        """
        free_bytes, file_bytes, self.is_low = await wrap(self._measure)(executor=self._executor)
        self.available_bytes = free_bytes + file_bytes - queued_bytes
        share_bytes = (self.available_bytes + log_bytes) // 16
        self._share_bytes = max(self._share_bytes, share_bytes, file_bytes)
        self._reserve_bytes = min(self._max_reserve_bytes, self._share_bytes)
        self.segment_bytes = min(self._max_segment_bytes, self._share_bytes)
        self._margins_bytes = self._reserve_bytes + max(self._reserve_bytes, self.segment_bytes)
        # Unblocking needs additional space, so that the state does not change with every message.
        extra_bytes = self._margins_bytes // 2 if self.block_reason is WriteBlockReason.FULL else 0
        if is_write_failing:
            self._update(self.block_reason)
        elif self.has_space(extra_bytes) and await self._restore_reserve(file_bytes):
            self._update(None)
        else:
            self._update(WriteBlockReason.FULL)

    async def on_write_failed(self, error: OSError) -> None:
        """Block new messages after a failed write, and release the reserve if the disk is full."""
        if error.errno == errno.EFBIG:
            return  # A new segment avoids a limit on the size of one file.
        if indicates_full_disk(error):
            self._update(WriteBlockReason.FULL)
            await wrap(self._reserve.release)(executor=self._executor)
        else:
            self._update(WriteBlockReason.FAILING)

    def _measure(self) -> tuple[int, int, bool]:
        """Return the free space, the size of the reserve file, and the value of `is_low`."""
        file_bytes, space = self._reserve.size_bytes(), measure_space(self._directory)
        limit_bytes = space.margin_bytes(self._max_reserve_bytes + self._max_segment_bytes, 8)
        is_low = space.free_bytes + file_bytes < limit_bytes
        return segments.free_bytes(self._directory), file_bytes, is_low

    async def _restore_reserve(self, file_bytes: int) -> bool:
        """Create the reserve file if it is missing or small. Return False if that fails."""
        if file_bytes < self._reserve_bytes // 2:
            try:
                fill = wrap(self._reserve.fill)
                return bool(await fill(self._reserve_bytes, executor=self._executor))
            except OSError:
                return False
        return True

    def _update(self, reason: WriteBlockReason | None) -> None:
        is_exhausted = reason is not None and self.available_bytes < self._margins_bytes // 2
        if (reason, is_exhausted) != (self.block_reason, self.is_exhausted):
            self.block_reason, self.is_exhausted = reason, is_exhausted
            self._on_changed()
