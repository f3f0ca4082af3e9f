"""Incremental encoding and decoding of snapshots on the event loop.

The work is done in small steps, so that a large snapshot does not delay requests or peers.
"""

import asyncio
from collections.abc import Callable, Iterator

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.snapshot import SnapshotReader, SnapshotWriter, dispose
from lock_manager.vendor.nodekit.system.tasks import fail_pending, halting, set_result_if_pending

STEP_PAUSE_S = 0.002  # The pause between steps, which gives requests priority.


class SnapshotAbandonedError(Exception):
    """A snapshot was not completed, because the node halted or is replacing its state."""


class SnapshotManager:
    """A scheduler that runs at most one snapshot writer and one snapshot reader.

    A new writer replaces the previous writer, and a new reader replaces the previous reader.
    `on_encoded(index, data)` is called for each snapshot that has been encoded. `halt` is called
    if the encoding fails, because the log would otherwise grow without limit.
    """

    def __init__(
        self, on_encoded: Callable[[int, bytes], None], halt: Callable[[str], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks = halting("writing a snapshot", halt)
        self._on_encoded = on_encoded
        self._writer: SnapshotWriter | None = None
        self._reader: SnapshotReader | None = None
        # The callers of `capture` that wait for the current writer, and for the next one.
        self._captures: list[asyncio.Future[bytes]] = []
        self._next_captures: list[asyncio.Future[bytes]] = []
        self._index = 0  # The index of the snapshot that is being read.

    @property
    def is_writing(self) -> bool:
        """Whether a snapshot is being encoded."""
        return self._writer is not None

    @property
    def is_reading(self) -> bool:
        """Whether a snapshot is being decoded."""
        return self._reader is not None

    def start_writing(self, machine: LockMachine) -> None:
        """Start encoding a snapshot of the machine's current state. `is_writing` must be false."""
        self._captures = self._next_captures
        self._next_captures = []
        self._writer = SnapshotWriter(machine)
        self._tasks.spawn(self._write(self._writer))

    def capture(self, machine: LockMachine) -> asyncio.Future[bytes]:
        """Return a future for a snapshot that includes all entries that have been applied so far.

        The future fails with `SnapshotAbandonedError` if `stop_writing` is called first.
        """
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._next_captures.append(future)
        if self._writer is None:
            self.start_writing(machine)
        return future

    def stop_writing(self) -> None:
        """Abandon the snapshot that is being encoded, if any."""
        if self._writer is not None:
            self._writer.close()
        self._writer = None
        self._tasks.cancel_all()
        fail_pending((*self._captures, *self._next_captures), SnapshotAbandonedError())
        self._captures, self._next_captures = [], []

    async def _write(self, writer: SnapshotWriter) -> None:
        while writer.step():  # noqa: ASYNC110 - the pause is for other work
            await asyncio.sleep(STEP_PAUSE_S)
        # Joining the parts is slow, but bytes.join releases the GIL, so a thread can do it.
        data = await self._loop.run_in_executor(None, b"".join, writer.parts())
        self._writer = None
        captures, self._captures = self._captures, []
        for future in captures:
            set_result_if_pending(future, data)
        if self._next_captures:
            self.start_writing(writer.machine)
        self._on_encoded(writer.index, data)

    def start_reading(self, index: int, data: bytes) -> None:
        """Start decoding the snapshot taken at `index`.

        Any snapshot being encoded is abandoned, because its machine is about to be replaced.
        """
        self.stop_writing()
        self._index, self._reader = index, SnapshotReader(data)

    def read_step(self) -> tuple[int, LockMachine] | None:
        """Decode one step. Return the index and the machine after the last step, or else `None`.

        Raises:
            SnapshotError: This version cannot read the snapshot.
        """
        reader = self._reader
        if reader is None or reader.step():
            return None
        self._reader = None
        return self._index, reader.machine

    def dispose(self, machine: LockMachine) -> None:
        """Free a discarded machine in small steps."""
        self._dispose_step(dispose(machine))

    def _dispose_step(self, steps: Iterator[None]) -> None:
        """Run one step, and schedule another unless the iterator is exhausted."""
        for _ in steps:
            self._loop.call_later(STEP_PAUSE_S, self._dispose_step, steps)
            return
