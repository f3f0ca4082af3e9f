"""The verification of the SQLite file at a start, and the errors that indicate damage."""

import errno
import os
import sqlite3
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from mesi_cache.config import ConfigError
from mesi_cache.storage.damage import DamageError, database_files
from mesi_cache.storage.database import current_rows, row_checksums
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import SQLITE_ERRORS, indicates_damage, is_busy
from mesi_cache.vendor.nodekit.system.sqlite import connect_read_only

_WRITE_VERSION_OFFSET = 18  # In the file's header. SQLite writes to no file with a version above 2.
DATABASE_ERRORS = (DamageError, *SQLITE_ERRORS)  # The exceptions that `is_damage` must examine.


def is_damage(error: Exception) -> bool:
    """Return whether one of `DATABASE_ERRORS` means damage, as opposed to a full or busy file."""
    return isinstance(error, DamageError) or indicates_damage(error)


def schema_checksum(connection: sqlite3.Connection) -> str:
    """Return a checksum of the definitions of all tables, indexes and triggers."""
    rows = connection.execute(
        "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' "
        "ORDER BY name"
    )
    return str(zlib.crc32(ascii(rows.fetchall()).encode()))


def require_access(path: Path) -> None:
    """Raise `ConfigError` if SQLite would open the database read-only, and fail at a save."""
    for file in database_files(path):
        if file.exists() and not os.access(file, os.R_OK | os.W_OK):
            raise ConfigError(f"--store: {file}: Permission denied")


@contextmanager
def open_read_only(path: Path) -> Iterator[sqlite3.Connection]:
    """Open the database without changing it. A writer would delete a damaged WAL when it closes.

    Raises:
        DamageError: The file is missing, or an error in the block indicates damage.
        OSError: The file is locked, or cannot be read at the moment.
    """
    _check_files(path)
    try:
        with closing(connect_read_only(path)) as connection:
            row_checksums.register(connection)
            yield connection
    except DATABASE_ERRORS as e:
        if is_damage(e):
            raise DamageError(str(e)) from e
        raise OSError(errno.EBUSY if is_busy(e) else None, str(e), str(path)) from e


def _check_files(path: Path) -> None:
    database, wal, _ = database_files(path)
    try:
        with database.open("rb") as file:
            header = file.read(_WRITE_VERSION_OFFSET + 1)
    except OSError as e:
        if not indicates_damage(e, database):
            raise
        raise DamageError(e.strerror or str(e)) from e
    if len(header) <= _WRITE_VERSION_OFFSET or header[_WRITE_VERSION_OFFSET] > 2:
        raise DamageError("its header is invalid")
    if wal.exists() and not wal.is_file():
        raise DamageError(f"{wal} is not readable")


def read_metadata(path: Path) -> dict[str, str]:
    """Return the verified contents of the table `about`. See `open_read_only` for the errors."""
    with open_read_only(path) as connection:
        if not row_checksums.has_checksums(connection):
            return dict(connection.execute("SELECT name, value FROM about"))
        metadata: dict[str, str] = dict(row_checksums.read_table(connection, "about"))
        if metadata.get("schema") != schema_checksum(connection):
            raise DamageError("its schema does not match its checksum")
        return metadata


def verify_current(path: Path) -> None:
    """Detect pages that are intact but outdated. See `open_read_only` for the errors."""
    with open_read_only(path) as connection:
        if row_checksums.has_checksums(connection):
            current_rows.verify_total(connection)


def verify_contents(path: Path) -> None:
    """Read every page and every row. See `open_read_only` for the errors."""
    with open_read_only(path) as connection:
        (result,) = connection.execute("PRAGMA integrity_check(1)").fetchall()[0]
        if result != "ok":
            raise DamageError(result.splitlines()[-1])
        if row_checksums.has_checksums(connection):
            for name in row_checksums.TABLES:
                row_checksums.verify_table(connection, name)
