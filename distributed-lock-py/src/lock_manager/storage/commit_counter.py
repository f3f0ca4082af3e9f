"""A count of the store's commits, kept in a separate file to detect lost commits.

If the end of the WAL is truncated or corrupt, SQLite starts as if those commits had never happened.
The node would then forget votes and entries that it has acknowledged. To detect this, the number of
each commit is written to this file, in place and without an fsync.

The count is exact after the process is killed. After a power failure, or on a full copy-on-write
file system, it may be too low but never too high, so it is always a lower bound.

An fsync would double the cost of a commit. The price is that this file misses a loss that rolls the
count back too, as in a power failure that coincides with the damage. The peers have then recorded a
higher count, or the leader detects that the node lacks entries that it acknowledged. Either starts
a repair.
"""

import zlib
from pathlib import Path

from lock_manager.storage.directory import COMMITS_FILE
from lock_manager.storage.errors import CorruptStoreError
from lock_manager.vendor.nodekit.lifecycle.disk.errors import indicates_damage, indicates_full_disk
from lock_manager.vendor.nodekit.system import files


class CommitCounter:
    """The open commit count file. Only the thread that is currently committing may use it."""

    def __init__(self, path: Path, commits: int) -> None:
        """Open the file in the directory `path`, whose database has `commits` durable commits."""
        self.commits = commits  # Any thread may read this.
        self._file = (path / COMMITS_FILE).open("r+b", buffering=0)

    @staticmethod
    def create(path: Path) -> None:
        """Durably create the file with a count of zero."""
        files.write_durably(path / COMMITS_FILE, _encode_record(0))

    def record(self, commits: int) -> None:
        """Record that the commit with this number is synced."""
        self.commits = commits
        try:
            files.overwrite(self._file, 0, _encode_record(commits))
        except OSError as error:
            if not indicates_full_disk(error):  # Under btrfs or ZFS, even overwriting needs space.
                raise

    def fileno(self) -> int:
        """Return the file's descriptor."""
        return self._file.fileno()

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def read_commit_count(path: Path) -> int | None:
    """Return the count stored in the directory `path`, or `None` if it is lost or damaged."""
    try:
        record = (path / COMMITS_FILE).read_bytes()
    except OSError as error:
        if not indicates_damage(error, path / COMMITS_FILE):
            raise
        return None
    commits = int.from_bytes(record[:8])
    return commits if record == _encode_record(commits) else None


def require_commit_count(path: Path) -> int:
    """Return the count stored in the directory `path`.

    Raises:
        CorruptStoreError: The file is missing or damaged.
        OSError: The file cannot be opened.
    """
    try:
        (path / COMMITS_FILE).open("r+b").close()  # A lack of permission is not damage.
    except FileNotFoundError:
        raise CorruptStoreError(f"the accompanying file {COMMITS_FILE!r} is missing") from None
    commits = read_commit_count(path)
    if commits is None:
        raise CorruptStoreError(f"the accompanying file {COMMITS_FILE!r} is damaged")
    return commits


def _encode_record(commits: int) -> bytes:
    """Return the count in eight bytes, followed by their CRC-32 in four."""
    count_bytes = commits.to_bytes(8)
    return count_bytes + zlib.crc32(count_bytes).to_bytes(4)
