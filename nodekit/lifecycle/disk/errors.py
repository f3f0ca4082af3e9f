"""The classification of the errors that the operating system and SQLite report for stored files.

Only damage may start a repair. Any other error can affect all nodes together while their files are
intact, so an error that the table does not list never counts as damage.
"""

import errno
import os
import sqlite3
import sys
from enum import Enum, auto
from pathlib import Path

from ...system.sqlite import IOERR_CORRUPTFS
from . import windows


class ErrorKind(Enum):
    """The cause of an error, which determines the node's reaction."""

    FULL = auto()
    """There is no space, or a quota is exceeded. SQLite has not committed the transaction."""
    DAMAGED = auto()
    """The file is missing, corrupt or on an unreadable block."""
    TEMPORARY = auto()
    """The file is busy, or the process lacks a permission or a resource. Try again later."""
    FATAL = auto()
    """The effect of the operation is unknown, so the node must not acknowledge further writes."""


def _errnos(kind: ErrorKind, *names: str) -> dict[int | None, ErrorKind]:
    return {getattr(errno, name): kind for name in names if hasattr(errno, name)}


_ERRNOS = {
    **_errnos(ErrorKind.FULL, "ENOSPC", "EDQUOT", "EFBIG"),
    # File systems report a failed checksum as EIO or EBADMSG, and broken metadata as EUCLEAN.
    **_errnos(ErrorKind.DAMAGED, "EIO", "EBADMSG", "EUCLEAN"),
    **_errnos(ErrorKind.DAMAGED, "ENOENT", "EISDIR", "ENOTDIR", "ELOOP"),
    **_errnos(ErrorKind.TEMPORARY, "EACCES", "EPERM", "EBUSY", "EAGAIN", "EINTR"),
    **_errnos(ErrorKind.TEMPORARY, "EMFILE", "ENFILE", "ENOMEM", "ENOLCK"),
}
_WINDOWS_CODES: dict[int | None, ErrorKind] = {
    5: ErrorKind.TEMPORARY,  # ERROR_ACCESS_DENIED
    23: ErrorKind.DAMAGED,  # ERROR_CRC
    27: ErrorKind.DAMAGED,  # ERROR_SECTOR_NOT_FOUND
    30: ErrorKind.DAMAGED,  # ERROR_READ_FAULT
    32: ErrorKind.TEMPORARY,  # ERROR_SHARING_VIOLATION
    33: ErrorKind.TEMPORARY,  # ERROR_LOCK_VIOLATION
    39: ErrorKind.FULL,  # ERROR_HANDLE_DISK_FULL
    112: ErrorKind.FULL,  # ERROR_DISK_FULL
    323: ErrorKind.DAMAGED,  # ERROR_DATA_CHECKSUM_ERROR
    483: ErrorKind.DAMAGED,  # ERROR_DEVICE_HARDWARE_ERROR
    1117: ErrorKind.DAMAGED,  # ERROR_IO_DEVICE
    1295: ErrorKind.FULL,  # ERROR_DISK_QUOTA_EXCEEDED
    1392: ErrorKind.DAMAGED,  # ERROR_FILE_CORRUPT
    1393: ErrorKind.DAMAGED,  # ERROR_DISK_CORRUPT
}
# An extended code that is not listed has the kind of its primary code, which is its low byte.
_SQLITE_CODES = {
    sqlite3.SQLITE_FULL: ErrorKind.FULL,
    # SQLite reports a quota and a file size limit like any other rejected write, and Python does
    # not expose the errno. Unlike a failed sync, a rejected write is always safe to retry.
    sqlite3.SQLITE_IOERR_WRITE: ErrorKind.FULL,
    sqlite3.SQLITE_IOERR_SHMSIZE: ErrorKind.FULL,
    sqlite3.SQLITE_CORRUPT: ErrorKind.DAMAGED,
    sqlite3.SQLITE_NOTADB: ErrorKind.DAMAGED,
    sqlite3.SQLITE_IOERR_READ: ErrorKind.DAMAGED,
    sqlite3.SQLITE_IOERR_SHORT_READ: ErrorKind.DAMAGED,
    IOERR_CORRUPTFS: ErrorKind.DAMAGED,
    # The services' statements are fixed, so a missing column, a violated constraint or an oversized
    # value can only come from the file.
    sqlite3.SQLITE_ERROR: ErrorKind.DAMAGED,
    sqlite3.SQLITE_CONSTRAINT: ErrorKind.DAMAGED,
    sqlite3.SQLITE_TOOBIG: ErrorKind.DAMAGED,
    sqlite3.SQLITE_BUSY: ErrorKind.TEMPORARY,
    sqlite3.SQLITE_LOCKED: ErrorKind.TEMPORARY,
    sqlite3.SQLITE_PROTOCOL: ErrorKind.TEMPORARY,
    sqlite3.SQLITE_CANTOPEN: ErrorKind.TEMPORARY,
    sqlite3.SQLITE_PERM: ErrorKind.TEMPORARY,
    sqlite3.SQLITE_READONLY: ErrorKind.TEMPORARY,
}

SQLITE_ERRORS = (sqlite3.Error, UnicodeDecodeError)
"""What a statement can raise. Decoding fails if SQLite's error message quotes a corrupt name."""


def classify_read(error: BaseException, path: Path | None = None) -> ErrorKind:
    """Classify an error of opening or reading a file. A read has no effect, so none is fatal.

    Pass `path` unless the error is SQLite's. On Windows, a bad sector and a busy file raise the
    same `OSError`, and this function blocks while it reads the file again to distinguish them.
    """
    kind = _look_up(error)
    if isinstance(error, OSError) and path is not None and _lacks_windows_code(error):
        if os.path.isdir(path):
            return ErrorKind.DAMAGED
        kind = _WINDOWS_CODES.get(windows.find_read_error(path))
    return kind or ErrorKind.TEMPORARY


def classify_write(error: BaseException) -> ErrorKind:
    """Classify an error of a write or of an SQLite transaction.

    After a failed `files.sync`, all unsynced data must be written again, whatever the kind.
    """
    kind = _look_up(error)
    if kind is ErrorKind.DAMAGED and isinstance(error, OSError):
        return ErrorKind.FATAL
    return kind or ErrorKind.FATAL


def indicates_damage(error: BaseException, path: Path | None = None) -> bool:
    """Return whether a read failed because of the file. See `classify_read`."""
    return classify_read(error, path) is ErrorKind.DAMAGED


def is_busy(error: BaseException, path: Path | None = None) -> bool:
    """Return whether a read failed for a reason that ends by itself, unlike a wrong permission."""
    if not isinstance(error, OSError):
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        return code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL)
    if path is not None and _lacks_windows_code(error):
        return windows.find_read_error(path) in (32, 33)  # A sharing or lock violation.
    return _look_up(error) is ErrorKind.TEMPORARY and not isinstance(error, PermissionError)


def indicates_full_disk(error: BaseException) -> bool:
    """Return whether a write failed for lack of space."""
    return classify_write(error) is ErrorKind.FULL


def redact_stored_text(error: object) -> str:
    """Return an error's message without the stored text that sqlite3 has failed to decode.

    That text may be a key or a lock's name, and `/readyz` reports damage without a token.
    """
    return str(error).partition(" with text ")[0]


def _look_up(error: BaseException) -> ErrorKind | None:
    if isinstance(error, OSError):
        return _WINDOWS_CODES.get(getattr(error, "winerror", None)) or _ERRNOS.get(error.errno)
    if (code := getattr(error, "sqlite_errorcode", None)) is not None:
        return _SQLITE_CODES.get(code) or _SQLITE_CODES.get(code & 0xFF)
    # Python itself raises this error for a corrupt text column, so it has no code.
    is_invalid_text = isinstance(error, sqlite3.Error) and "Could not decode" in str(error)
    return ErrorKind.DAMAGED if is_invalid_text or isinstance(error, UnicodeDecodeError) else None


def _lacks_windows_code(error: OSError) -> bool:
    """Return whether the C runtime has replaced a Windows error code with an ambiguous errno."""
    is_ambiguous = error.errno in (errno.EACCES, errno.EINVAL)
    return is_ambiguous and getattr(error, "winerror", None) is None and sys.platform == "win32"
