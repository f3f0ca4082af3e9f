"""Detection of a data directory that was replaced with a copy.

A copy may be older than the original, and all of its files agree with each other. The node cannot
determine a copy's age, but it can recognize a copy: each run creates the empty file `origin`, and
stores in `origin.id` the identity that the file system gave it, which no copying tool reproduces.
`core/unverified_copy.py` describes what a node does with a copy.

A snapshot of a whole file system or virtual machine keeps that identity. Only the other node and
the witness can detect such a rollback.
"""

from __future__ import annotations

import logging
import os
import struct
import sys
from contextlib import suppress
from pathlib import Path

from secure_store.vendor.nodekit.system.files import unlink, write_durably

log = logging.getLogger(__name__)

ORIGIN_FILE = "origin"
IDENTITY_FILE = "origin.id"
_FS_IOC_GETVERSION = 0x80007601 | struct.calcsize("l") << 16  # From linux/fs.h.


def is_copy(directory: Path) -> bool:
    """Return whether `directory` is a copy of one that `mark_original` was called on."""
    if not os.path.lexists(directory / IDENTITY_FILE):
        return False  # The directory is new, or was last used by an earlier release.
    try:
        return (directory / IDENTITY_FILE).read_bytes() != file_identity(directory / ORIGIN_FILE)
    except OSError:
        return True


def mark_original(directory: Path) -> None:
    """Create a new `origin`, so that all existing copies differ from `directory`."""
    try:
        # Delete the identity first, so that a crash in between does not look like a copy.
        unlink(directory / IDENTITY_FILE, missing_ok=True)
        write_durably(directory / ORIGIN_FILE, b"", is_secret=True)
        identity = file_identity(directory / ORIGIN_FILE)
        write_durably(directory / IDENTITY_FILE, identity, is_secret=True)
    except OSError as e:
        log.warning("cannot write %s, which reveals older copies: %s", directory / ORIGIN_FILE, e)


def file_identity(path: Path) -> bytes:
    """Return a value that distinguishes a file from its copies and from earlier files."""
    with path.open("rb") as file:
        stat = os.fstat(file.fileno())
        if sys.platform != "linux":  # NTFS and APFS do not reuse file numbers.
            return b"%d" % stat.st_ino
        import fcntl

        # Linux reuses inode numbers, but with a new generation. The change time is only the
        # fallback, because `chown` changes it too.
        with suppress(OSError):
            generation = fcntl.ioctl(file, _FS_IOC_GETVERSION, bytes(8))
            if any(generation):
                return b"%d generation %b" % (stat.st_ino, generation.hex().encode())
        return b"%d changed %d" % (stat.st_ino, stat.st_ctime_ns)
