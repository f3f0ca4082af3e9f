"""The recognition of a directory that was replaced with a copy.

A copy may be older than the original, although all of its files agree with each other. Each run
therefore creates an *anchor* file and records the identity that the file system gave it, which no
copying tool reproduces.

The result is only a hint. A directory that was moved to another disk is a copy with all its data,
and a snapshot of a whole file system keeps the identity. Only the peers can prove a rollback.
"""

import os
from pathlib import Path

from ...system import files
from .errors import indicates_damage


class CopyHint:
    """An anchor file, and the record of its identity in a file with the added suffix `.id`.

    All methods block, and can raise `OSError`.
    """

    def __init__(self, anchor: Path) -> None:
        self._anchor = anchor
        self._record = anchor.with_name(f"{anchor.name}.id")

    def is_copy(self) -> bool:
        """Return whether the anchor is not the file that `mark_original` created."""
        if not os.path.lexists(self._record):
            return False  # The directory is new, or was last used by an earlier release.
        try:
            return self._record.read_bytes() != files.file_identity(self._anchor)
        except OSError as error:
            # The files of a copy can belong to the user who made it.
            if isinstance(error, PermissionError) or indicates_damage(error, self._record):
                return True
            raise

    def mark_original(self, content: bytes = b"") -> None:
        """Create a new anchor, so that all existing copies differ from this directory."""
        # Delete the record first, so that a crash in between does not look like a copy.
        files.unlink(self._record, missing_ok=True)
        # On FAT and exFAT under macOS, an empty file has no inode number of its own.
        files.write_durably(self._anchor, content or b"\n")
        files.write_durably(self._record, files.file_identity(self._anchor))

    def mark_unverified(self) -> None:
        """Make the directory count as a copy until `mark_original` is called."""
        files.write_durably(self._record, b"unverified")
