"""The file `commits`, which records outside the database how far the database has committed.

If a frame of the write-ahead log is damaged, SQLite starts as if that commit and all later ones had
never happened. The marker reveals this, and also a database that is missing or is an older copy. It
contains the replication state too, so a node knows its role even if the database is unreadable.

The marker is overwritten in place after each commit, before the node acts on that commit. It is
synced immediately only if the replication state has changed, and otherwise once per second. After a
power failure it may therefore lag behind the log, but it is never ahead of it.
"""

import struct
import zlib
from pathlib import Path
from typing import NamedTuple

import msgspec

from secure_store.core.audit import AuditWatermark
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.storage.database.connection import encode
from secure_store.storage.database.database import Database
from secure_store.vendor.nodekit.config.settings import ConfigError
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from secure_store.vendor.nodekit.system.files import overwrite, sync, write_durably

FILE_NAME = "commits"
_HEADER = struct.Struct(">II")  # The length and the CRC-32 of the encoded marker.


class Progress(NamedTuple):
    """A position in a database's history. It grows with every commit that the node acts on.

    The log can shrink only when a snapshot is installed, which also saves the state.
    """

    state_saves: int  # How often the replication state has been saved.
    last_seq: int  # The last record in the log.


class CommitMarker(msgspec.Struct, frozen=True):
    """The contents of the file."""

    # The database has reached at least this position.
    progress: Progress
    # The latest replication state that the node has acted on.
    state: DurableState
    # The database's audit watermark, with which a repair avoids auditing a write twice.
    watermark: AuditWatermark
    # On the primary: the replica has every acknowledged write. False is always safe.
    # Invariant: it implies `state.in_step`.
    is_replicated: bool = False

    @property
    def peer_has_all_writes(self) -> bool:
        """Whether the other node has every acknowledged write, so that this copy is redundant."""
        return self.state.role is Role.REPLICA or self.is_replicated


def read_progress(database: Database) -> Progress:
    """Return how far a database has committed."""
    return Progress(database.state_saves(), database.last().seq)


def describe_lost_commits(marker: CommitMarker | None, database: Database) -> str:
    """Return a description of the commits that the database has lost, or "" if it has lost none."""
    progress = read_progress(database)
    if marker is None or progress >= marker.progress:
        return ""
    return (
        f"it ends at record {progress.last_seq}, but has lost commits up to record "
        f"{marker.progress.last_seq}: {database.path.name}-wal is damaged, or the database was "
        "replaced with an older copy"
    )


def read_marker(data_dir: Path) -> CommitMarker | None:
    """Return the marker in a data directory, or None if it is missing, unreadable or damaged."""
    try:
        content = (data_dir / FILE_NAME).read_bytes()
        length, checksum = _HEADER.unpack_from(content)
        encoded = content[_HEADER.size : _HEADER.size + length]
        is_intact = zlib.crc32(encoded) == checksum
        return msgspec.msgpack.decode(encoded, type=CommitMarker) if is_intact else None
    except OSError as e:
        if indicates_damage(e, data_dir / FILE_NAME):
            return None
        raise ConfigError(f"{data_dir / FILE_NAME}: {e.strerror or e}") from e
    except struct.error, msgspec.DecodeError:
        return None


def replace_marker(data_dir: Path, marker: CommitMarker) -> None:
    """Create or replace the file atomically and durably."""
    write_durably(data_dir / FILE_NAME, _encode_marker(marker), is_secret=True)


def _encode_marker(marker: CommitMarker) -> bytes:
    encoded = encode(marker)
    return _HEADER.pack(len(encoded), zlib.crc32(encoded)) + encoded


class MarkerFile:
    """The open file. Only the thread that owns the database may call its methods.

    Attributes:
        marker: The latest marker that was written.
        is_synced: Whether that marker is durable.
    """

    def __init__(self, database: Database) -> None:
        """Bring the file up to date with a database that has been verified and synced."""
        data_dir, progress = database.path.parent, read_progress(database)
        previous = read_marker(data_dir)
        is_replicated = (
            previous is not None
            and previous.is_replicated
            and previous.progress.state_saves == progress.state_saves
        )
        self.marker = CommitMarker(
            progress, database.load_state(), database.load_watermark(), is_replicated
        )
        self.is_synced = True
        replace_marker(data_dir, self.marker)
        self._file = (data_dir / FILE_NAME).open("r+b", buffering=0)

    def record_append(self, last_seq: int, watermark: AuditWatermark) -> None:
        """Record a durable commit that has only appended records."""
        old = self.marker
        progress = Progress(old.progress.state_saves, last_seq)
        self._write(CommitMarker(progress, old.state, watermark, old.is_replicated))

    def record_state(self, database: Database) -> None:
        """Durably record a commit that has saved the replication state."""
        state = database.load_state()
        is_replicated = self.marker.is_replicated and state.in_step
        watermark = database.load_watermark()
        self._write(CommitMarker(read_progress(database), state, watermark, is_replicated))
        self.sync()

    def record_replication(self, *, is_replicated: bool) -> None:
        """Durably record whether the replica has every acknowledged write."""
        is_replicated = is_replicated and self.marker.state.in_step
        if is_replicated != self.marker.is_replicated:
            self._write(msgspec.structs.replace(self.marker, is_replicated=is_replicated))
            self.sync()

    def sync(self) -> None:
        """Make the latest marker durable."""
        sync(self._file.fileno())
        self.is_synced = True

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _write(self, marker: CommitMarker) -> None:
        self.is_synced = False
        overwrite(self._file, 0, _encode_marker(marker))
        self.marker = marker
