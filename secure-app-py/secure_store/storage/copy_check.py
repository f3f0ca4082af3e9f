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
from pathlib import Path

from secure_store.vendor.nodekit.system.files import (
    file_identity,
    indicates_damage,
    unlink,
    write_durably,
)

log = logging.getLogger(__name__)

ORIGIN_FILE = "origin"
IDENTITY_FILE = "origin.id"


def is_copy(directory: Path) -> bool:
    """Return whether `directory` is a copy of one that `mark_original` was called on."""
    if not os.path.lexists(directory / IDENTITY_FILE):
        return False  # The directory is new, or was last used by an earlier release.
    try:
        return (directory / IDENTITY_FILE).read_bytes() != file_identity(directory / ORIGIN_FILE)
    except OSError as e:
        if not (indicates_damage(e) or isinstance(e, PermissionError)):
            raise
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
