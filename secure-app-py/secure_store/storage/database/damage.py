"""The distinction between a damaged database and other storage errors."""

import sqlite3

from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.vendor.nodekit.lifecycle.disk.errors import SQLITE_ERRORS, indicates_damage

DATABASE_ERRORS = (CorruptDataError, *SQLITE_ERRORS)


def is_damage_error(error: BaseException | None) -> bool:
    """Return whether an error shows that stored data is corrupt or cannot be read.

    A full disk, a failed write, a lock and a missing permission do not count.
    """
    if isinstance(error, sqlite3.Error):
        return indicates_damage(error)
    return isinstance(error, CorruptDataError)
