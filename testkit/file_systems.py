"""Imitations of file systems and disk errors that the test machine does not have."""

import os
import sqlite3
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock


def sqlite_error(code: int) -> sqlite3.Error:
    """Return the exception that Python raises for an SQLite error code."""
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = code
    return error


@contextmanager
def placeholder_inodes() -> Iterator[None]:
    """Report the same inode number for all empty files, as FAT and exFAT do under macOS."""
    with mock.patch.multiple(os, stat=partial(_stat, os.stat), fstat=partial(_stat, os.fstat)):
        yield


def _stat(real: Callable[..., os.stat_result], *arguments: Any, **options: Any) -> os.stat_result:
    status = real(*arguments, **options)
    if status.st_size or not stat.S_ISREG(status.st_mode):
        return status
    times = {name: getattr(status, name) for name in dir(status) if "time" in name}
    return os.stat_result((status.st_mode, 1, *status[2:]), times)
