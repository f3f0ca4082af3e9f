"""The differences between the SQLite libraries with which Python can be built."""

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote

from ..config.settings import ConfigError
from .files import copy_mode_and_owner

# Python defines this error code only if it was built with SQLite 3.34 or later.
IOERR_CORRUPTFS = sqlite3.SQLITE_IOERR | 33 << 8


def require_sqlite(major: int, minor: int) -> None:
    """Raise `ConfigError` if the SQLite library is older than the given version.

    Call this before opening a database. An unsupported statement fails with the same error code as
    a corrupt schema, so the node would otherwise treat intact files as damaged.
    """
    if sqlite3.sqlite_version_info < (major, minor):
        raise ConfigError(
            f"SQLite {major}.{minor} or later is required, but this Python uses "
            f"{sqlite3.sqlite_version}: install a Python with a newer SQLite"
        )


def connect_read_only(path: Path, *, timeout_s: float = 5.0) -> sqlite3.Connection:
    """Open an existing database in autocommit mode, and leave it and its WAL unchanged.

    Closing an ordinary connection would checkpoint and delete the WAL, and so destroy the commits
    that follow a damaged frame. `mode=ro` prevents that. It is used only if there is a WAL, because
    otherwise Apple's SQLite fails, and other builds create a WAL that they cannot delete.
    """
    path = Path(os.path.realpath(path))  # SQLite keeps the WAL next to the target of a link.
    has_wal = Path(f"{path}-wal").exists()
    if has_wal:
        _create_wal_index(path)
    # Quoting the slashes keeps the host of a Windows network path out of the URI's authority.
    uri = f"file:{quote(os.fsencode(path), safe='')}?mode={'ro' if has_wal else 'rw'}"
    connection = sqlite3.connect(
        uri, uri=True, timeout=timeout_s, isolation_level=None, check_same_thread=False
    )
    connection.execute("PRAGMA query_only = ON")
    return connection


def connect_without_wal(path: Path) -> sqlite3.Connection:
    """Open a database for reading as if it had no WAL. This takes no lock and changes no file."""
    uri = f"file:{quote(os.fsencode(os.path.realpath(path)), safe='')}?mode=rw&immutable=1"
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)


def _create_wal_index(path: Path) -> None:
    """Create a missing `-shm` file, which Apple's SQLite does not do for a read-only connection.

    An existing file must not be opened, because closing it would release the process's locks on it.
    """
    with suppress(OSError):  # The file exists, or SQLite will report why it cannot be created.
        status = path.stat()
        with Path(f"{path}-shm").open("xb") as file:
            copy_mode_and_owner(file.fileno(), status)


@contextmanager
def temporary_copy(path: Path, *, omits_wal: bool = False) -> Iterator[Path]:
    """Copy a database and its WAL, for a tool that must leave their directory exactly as it is.

    Even a read-only connection creates or rewrites the `-shm` file.
    """
    with TemporaryDirectory() as directory:
        copy, source = Path(directory, path.name), os.path.realpath(path)
        shutil.copyfile(source, copy)
        if not omits_wal and os.path.exists(f"{source}-wal"):
            shutil.copyfile(f"{source}-wal", f"{copy}-wal")
        yield copy
