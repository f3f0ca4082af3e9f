"""Creating, connecting to and verifying the files of a store."""

import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple

from lock_manager.core.peer_registry import PeerIdentity
from lock_manager.core.raft import Persist, RestoredState
from lock_manager.storage import directory, tables
from lock_manager.storage.commit_counter import CommitCounter, require_commit_count
from lock_manager.storage.directory import DATABASE_FILE, IDENTITY_FILE, WAL_FILE
from lock_manager.storage.errors import BusyStoreError, CorruptStoreError, StoreError
from lock_manager.storage.identity import Identity
from lock_manager.vendor.nodekit.formats import checked_json
from lock_manager.vendor.nodekit.lifecycle.disk.errors import (
    ErrorKind,
    classify_read,
    indicates_damage,
    is_busy,
    redact_stored_text,
)
from lock_manager.vendor.nodekit.system import files
from lock_manager.vendor.nodekit.system.sqlite import (
    connect_read_only,
    connect_without_wal,
    temporary_copy,
)

HEADER_BYTES = 24
# These occur when a stored value has the wrong type for its column.
VALUE_ERRORS = (TypeError, ValueError, OverflowError)


class StoreContents(NamedTuple):
    """Everything that a database contains."""

    store_id: str
    restored: RestoredState
    state: tables.StoreState
    peers: list[PeerIdentity]


def connect(file: Path, *, is_new: bool = False) -> sqlite3.Connection:
    """Open the database for writing."""
    connection = sqlite3.connect(file, isolation_level=None, check_same_thread=False, timeout=0)
    try:
        # Before the first access, this keeps the WAL's index in ordinary memory. Otherwise SQLite
        # maps the `-shm` file, and on a full copy-on-write file system, changing it raises SIGBUS.
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        if is_new:  # This lets the file shrink later without free space for a second copy.
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # On macOS, a plain fsync is not durable.
        connection.execute("PRAGMA checkpoint_fullfsync = ON")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("PRAGMA temp_store = MEMORY")
        # Some builds zero deleted pages by default, which needs as much space in the WAL.
        connection.execute("PRAGMA secure_delete = OFF")
    except BaseException:
        connection.close()
        raise
    return connection


def stage_store(
    path: Path,
    identity: Identity,
    image: RestoredState,
    peers: Iterable[PeerIdentity] = (),
    *,
    commits: int = 0,
) -> tables.StoreState:
    """Write a complete store with the given contents into the staging directory of `path`.

    The commit count continues at `commits`, because peers would take a lower one for a rollback.
    """
    staging = directory.create_staging(path)
    with closing(connect(staging / DATABASE_FILE, is_new=True)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        state = tables.create(connection, identity.store_id, commits)
        if image != RestoredState():
            write = Persist(
                seq=0,
                hard_state=image.hard_state,
                snapshot=image.snapshot if image.snapshot.index else None,
                compact_to=image.entries[0].index - 1 if image.entries else image.snapshot.index,
                entries=image.entries,
            )
            tables.apply(connection, state, write)
            state.save(connection)
        for peer in peers:
            tables.bind_peer(connection, peer)
        connection.execute("COMMIT")
        # Only the main file is moved into place. Closing would checkpoint too, but ignores errors.
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    CommitCounter.create(staging)
    files.write_durably(staging / IDENTITY_FILE, checked_json.encode(identity))
    return state


def load_store(path: Path, *, reads_copy: bool = False, omits_wal: bool = False) -> StoreContents:
    """Load the store in the directory `path`, and verify every row.

    With `reads_copy`, not even SQLite's `-shm` file changes. With `omits_wal`, only the main
    file is read.

    Raises:
        CorruptStoreError: A file is missing or damaged, or the database has lost commits.
    """
    _check_files(path)
    commit_count = require_commit_count(path)
    with (
        temporary_copy(path / DATABASE_FILE)
        if reads_copy
        else nullcontext(path / DATABASE_FILE) as file,
        closing(
            connect_without_wal(file) if omits_wal else connect_read_only(file, timeout_s=0)
        ) as connection,
    ):
        tables.verify_structure(connection)
        contents = StoreContents(
            tables.load_store_id(connection),
            *tables.load(connection),
            tables.load_peers(connection),
        )
    if contents.state.commits < commit_count:
        lost_count = commit_count - contents.state.commits
        raise CorruptStoreError(f"it or {WAL_FILE!r} lost its last {lost_count} commits")
    return contents


def _check_header(header: bytes) -> None:
    """Check the fields at the start of a database file that are the same in all builds.

    SQLite treats an empty file as a new database and deletes its WAL. It treats an unknown format
    version as a read-only database. The page size and the reserved bytes per page (byte 20) depend
    on the build. Apple's reserves 12.
    """
    fields = (header[:16], header[18:20], header[21:HEADER_BYTES])
    if fields != (b"SQLite format 3\0", b"\2\2", b"\x40\x20\x20"):
        raise CorruptStoreError("its header is damaged")


def _check_files(path: Path) -> None:
    """Check that SQLite can open the files."""
    for name in directory.DATA_FILES:
        if os.path.lexists(path / name) and not (path / name).is_file():
            raise CorruptStoreError(f"{name!r} is not a readable file")
    if not (path / DATABASE_FILE).exists():
        raise CorruptStoreError("the file is missing, although this node has run before")
    with (path / DATABASE_FILE).open("r+b") as file:
        _check_header(file.read(HEADER_BYTES))


def sync_wal(path: Path) -> None:
    """Sync the WAL of a closed store.

    The previous process may have died during the sync of a commit. SQLite reads such a commit from
    the page cache. The node then acknowledges its entries, so they must survive a power failure.
    """
    if (path / WAL_FILE).exists():
        with (path / WAL_FILE).open("r+b") as wal:  # Windows syncs only writable files.
            files.sync(wal.fileno())


@contextmanager
def startup_errors(path: Path) -> Iterator[None]:
    """Convert an error to one line that names the file, and distinguish damage from other causes.

    Raises:
        CorruptStoreError: A file is damaged.
        StoreError: The files may be intact, but the disk is full or access is denied.
    """
    file = path / DATABASE_FILE
    try:
        yield
    except (CorruptStoreError, sqlite3.Error, *VALUE_ERRORS) as error:
        text = " ".join(redact_stored_text(error).split())
        kind = classify_read(error) if isinstance(error, sqlite3.Error) else ErrorKind.DAMAGED
        if kind is ErrorKind.FULL:
            raise StoreError(f"{file}: {text}; is the disk full?") from error
        if kind is ErrorKind.TEMPORARY:
            raise (BusyStoreError if is_busy(error) else StoreError)(
                f"{file}: {text}; check its permissions and its other users"
            ) from error
        raise CorruptStoreError(f"{file} is corrupt: {text}") from error
    except OSError as error:
        # `_check_files` reports missing files. Any other wrong path is a mistake in the settings.
        source = Path(error.filename or file)
        is_damage = os.path.isfile(source) and indicates_damage(error, source)
        other_type = BusyStoreError if is_busy(error, source) else StoreError
        error_type = CorruptStoreError if is_damage else other_type
        raise error_type(f"{source}: {error.strerror or error}") from error
