"""Make SQLite on Linux behave like another build, if this directory is on PYTHONPATH.

PYTHON_SQLITE_BUILD is "apple" or the version of an old release.
"""

import ctypes
import os
import sqlite3
from pathlib import Path
from urllib.parse import unquote, urlsplit

FCNTL_PERSIST_WAL, FCNTL_RESERVE_BYTES = 10, 38
library = ctypes.CDLL("libsqlite3.so.0")
connect = sqlite3.connect


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)
def configure_like_apple(database):
    """Reserve 12 bytes of each page, and keep the WAL when the connection closes."""
    for operation, value in ((FCNTL_RESERVE_BYTES, 12), (FCNTL_PERSIST_WAL, 1)):
        argument = ctypes.byref(ctypes.c_int(value))
        library.sqlite3_file_control(ctypes.c_void_p(database), b"main", operation, argument)
    return sqlite3.SQLITE_OK


def connect_like_apple(database, *arguments, **options):
    """Fail if a read-only connection would have to create a file."""
    if options.get("uri") and "mode=ro" in database:
        path = unquote(urlsplit(database).path)
        if not all(Path(path + suffix).exists() for suffix in ("-wal", "-shm")):
            database = "file:/no/such/database?mode=ro"
    return connect(database, *arguments, **options)


if (build := os.environ["PYTHON_SQLITE_BUILD"]) == "apple":
    library.sqlite3_auto_extension(configure_like_apple)
    sqlite3.connect = connect_like_apple
else:
    sqlite3.sqlite_version = build
    sqlite3.sqlite_version_info = tuple(map(int, build.split(".")))
    vars(sqlite3).pop("SQLITE_IOERR_CORRUPTFS", None)
