"""The distinction between a damaged database and other storage errors."""

from __future__ import annotations

import sqlite3

from secure_store.core.kv import CorruptDataError
from secure_store.vendor.nodekit.system.sqlite import IOERR_CORRUPTFS

# SQLite raises UnicodeDecodeError if its error message quotes a corrupt name.
DATABASE_ERRORS = (CorruptDataError, sqlite3.Error, UnicodeDecodeError)
# A flipped bit in the schema causes the generic SQLITE_ERROR, and one in an index can violate a
# constraint.
_DAMAGE_CODES = frozenset(
    {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT}
)
_READ_ERROR_CODES = frozenset(
    {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, IOERR_CORRUPTFS}
)


def is_damage_error(error: BaseException | None) -> bool:
    """Return whether an error shows that stored data is corrupt or cannot be read.

    A full disk, a failed write, a lock and a missing permission do not count.
    """
    if not isinstance(error, sqlite3.Error):
        return isinstance(error, CorruptDataError)
    code: int | None = getattr(error, "sqlite_errorcode", None)
    if code is None:  # Python raises this error itself, so it has no code.
        return "Could not decode to UTF-8" in str(error)
    return code & 0xFF in _DAMAGE_CODES or code in _READ_ERROR_CODES
