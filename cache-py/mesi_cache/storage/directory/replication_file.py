"""The contents of `replication.json` in the data directory.

The file holds this member's views and votes (see `core/replication/`), and what it knows about the
completeness of its data. `node/lifecycle/start_records.py` explains the fields about incarnations.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from mesi_cache.config import Config
from mesi_cache.core.view import COPIES
from mesi_cache.core.view_state import DataLoss, ViewState
from mesi_cache.storage.directory.mirrored_file import MirroredFile
from mesi_cache.vendor.nodekit.system.threads import ExitSafeExecutor

REPLICATION_FILE = "replication.json"


class StoredReplication(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `replication.json`.

    Attributes:
        copies: The latest value of `--copies`, or its default for this directory.
        views: The view and the votes of this member.
        data_since: No data in this directory is older than this epoch. It is 0 if unknown.
        announced: For each peer, the latest incarnation of this directory that was sent to it.
            This release only reads this field and `peer_starts`.
        peer_starts: For each peer, the latest incarnation that it has announced.
        is_salvaged: Whether an operator has accepted a loss since the latest start.
        unaccepted_loss: A loss after which the node has continued without an operator, or "".
    """

    copies: int
    views: ViewState
    data_since: int = 0
    announced: dict[str, int] = {}
    peer_starts: dict[str, int] = {}
    is_salvaged: bool = False
    unaccepted_loss: str = ""


def stored_replication_file(directory: Path) -> MirroredFile[StoredReplication]:
    """Return the file `replication.json` of a data directory."""
    return MirroredFile(directory / REPLICATION_FILE, StoredReplication)


class ReplicationFile:
    """Access to `replication.json`."""

    def __init__(self, config: Config, incarnation: int, *, is_new: bool) -> None:
        """Read the file, and apply `--copies` if that was given. `save` stores the result.

        Args:
            config: The node's configuration.
            incarnation: The incarnation of this process.
            is_new: Whether no node has run from this directory before.

        Raises:
            DamageError: Both copies of the file are damaged.
            OSError: The file is not accessible.
        """
        self.file = stored_replication_file(config.data_dir)
        state = self._stored = self.file.read()
        if state is None:
            # An existing directory without this file is from a release that had no backups.
            copies, data_since = (COPIES, incarnation) if is_new else (1, 0)
            state = StoredReplication(copies, ViewState(is_blank=True), data_since)
        copies = 1 if config.has_origin else config.copies or state.copies
        self.was_salvaged = state.is_salvaged
        data_since = incarnation if state.is_salvaged else state.data_since
        self.state = replace(state, copies=copies, data_since=data_since, is_salvaged=False)
        self._writer = ExitSafeExecutor(1, "view-writer")

    def save(self) -> None:
        """Store the state of this start. This blocks on disk I/O."""
        self._update(lambda state: state)

    def record_loss(self, loss: DataLoss) -> None:
        """Store that main memory lacks writes. This blocks on disk I/O."""
        self._update(lambda state: replace(state, views=replace(state.views, loss=loss)))

    async def repair(self) -> str:
        """Call `MirroredFile.repair` between updates."""
        return await asyncio.get_running_loop().run_in_executor(self._writer, self.file.repair)

    async def update(self, change: Callable[[StoredReplication], StoredReplication]) -> None:
        """Apply `change` to the contents and store the result durably.

        This does not use the store's writer thread, so that a long save cannot delay a failover.
        """
        await asyncio.get_running_loop().run_in_executor(self._writer, self._update, change)

    def _update(self, change: Callable[[StoredReplication], StoredReplication]) -> None:
        state = change(self.state)
        if state != self._stored:
            self.file.write(state)
            self.state = self._stored = state

    def close(self) -> None:
        """Wait for the update in progress."""
        self._writer.shutdown()
