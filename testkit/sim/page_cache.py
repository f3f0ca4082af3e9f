"""The data that a simulated machine has written but not synced, and that a power failure loses."""

import os
import struct
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

# The formats of SQLite's write-ahead log and of its index: https://www.sqlite.org/walformat.html
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
_INDEX_HEADER = struct.Struct("=14xHI12x8s56xI")


class _WalIndex(NamedTuple):
    """The state of a write-ahead log, as its `-shm` file describes it."""

    page_bytes: int = 0
    frames: int = 0  # The number of committed frames.
    salt: bytes = b""  # It changes whenever SQLite starts to overwrite the log from the beginning.
    checkpointed_frames: int = 0  # A checkpoint syncs these frames before it copies them.


def _read_wal_index(database: Path) -> _WalIndex:
    with suppress(FileNotFoundError, struct.error), open(f"{database}-shm", "rb", 0) as file:
        return _WalIndex(*_INDEX_HEADER.unpack(file.read(_INDEX_HEADER.size)))
    return _WalIndex()


class PageCache:
    """The durable sizes of write-ahead logs and append-only files, by absolute path."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        # For each database with unsynced commits, its log before the first of them.
        self._synced_logs: dict[Path, _WalIndex] = {}
        self._synced_bytes: dict[Path, int] = {}

    def before_commit(self, database: Path) -> None:
        """Note that the next commit to a database is not durable until `on_database_synced`."""
        if database not in self._synced_logs:
            self._synced_logs[database] = _read_wal_index(database)

    def on_database_synced(self, database: Path) -> None:
        """Note that all commits to a database are durable."""
        self._synced_logs.pop(database, None)

    def on_file_synced(self, path: Path, size: int) -> None:
        """Note that the first `size` bytes of an append-only file are durable."""
        self._synced_bytes[path] = size

    def discard(self, directory: Path, copy: Path) -> int:
        """Remove unsynced data from a copy of a directory, and return how many files lost some.

        A database loses all of its unsynced commits. An append-only file keeps either none or a
        random part of its unsynced end.
        """
        sizes: dict[Path, int] = {}
        for database, synced in self._synced_logs.items():
            index = _read_wal_index(database)
            synced_frames = synced.frames if synced.salt == index.salt else 0
            frames = max(synced_frames, index.checkpointed_frames)
            if frames < index.frames:
                frame_bytes = FRAME_HEADER_BYTES + index.page_bytes
                sizes[Path(f"{database}-wal")] = WAL_HEADER_BYTES + frames * frame_bytes
        for path, size in self._synced_bytes.items():
            if path.exists() and (written := path.stat().st_size) > size:
                sizes[path] = self._rng.choice((size, self._rng.randrange(size, written)))
        damaged = [path for path in sizes if path.is_relative_to(directory)]
        for path in damaged:
            if (copied_path := copy / path.relative_to(directory)).exists():
                os.truncate(copied_path, sizes[path])
        return len(damaged)
