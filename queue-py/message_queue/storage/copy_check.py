"""Detection of a data directory that was replaced by a copy.

A copy may be older than the original. A node that trusted it would vote as if it still had all the
records that it once confirmed, and could win an election that discards them. The node cannot
determine a copy's age, but it can recognize a copy: every start creates a new *anchor* file and
records the identity that the file system gave it, which no copying tool can reproduce. The log's
subdirectory has its own anchor, because it can be restored without the rest. The outer anchor also
names the segment that the last run opened first, which reveals segments from an earlier run.

A snapshot of a whole file system or virtual machine keeps that identity. Only the peers can detect
such a rollback (see `Heartbeat.peer_log_end`).
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from message_queue.storage.segments import list_segments
from message_queue.vendor.nodekit.system.files import file_identity, unlink, write_durably

LOG_DIRECTORY: Final = "log"
ANCHOR_FILE: Final = "anchor"
IDENTITY_FILE: Final = "anchor.id"
_MAX_SEGMENT_DIGITS: Final = 20


def is_copy(directory: Path) -> bool:
    """Return whether `directory` is a copy of one that `mark_original` was called on.

    Call this before the log has opened a new segment.
    """
    return (
        _has_other_anchor(directory)
        or _has_other_anchor(directory / LOG_DIRECTORY)
        or _lacks_last_run(directory)
    )


def _lacks_last_run(directory: Path) -> bool:
    try:
        content = (directory / ANCHOR_FILE).read_bytes()
    except FileNotFoundError:
        return False
    return content.isdigit() and _last_segment(directory) < int(content[:_MAX_SEGMENT_DIGITS])


def _last_segment(directory: Path) -> int:
    return max(list_segments(directory / LOG_DIRECTORY), default=0)


def _has_other_anchor(directory: Path) -> bool:
    try:
        recorded = (directory / IDENTITY_FILE).read_bytes()
    except FileNotFoundError:
        return False  # The directory is new, or was last used by an earlier release.
    try:
        return recorded != file_identity(directory / ANCHOR_FILE)
    except FileNotFoundError:
        return True


def mark_original(directory: Path) -> None:
    """Create new anchors, so that all existing copies of `directory` differ from it.

    Raises:
        OSError: The files cannot be written.
    """
    _create_anchor(directory, b"%d" % _last_segment(directory))
    _create_anchor(directory / LOG_DIRECTORY, b"")


def _create_anchor(directory: Path, content: bytes) -> None:
    # Delete the record first, so that a crash in between does not look like a copy.
    unlink(directory / IDENTITY_FILE, missing_ok=True)
    write_durably(directory / ANCHOR_FILE, content)
    write_durably(directory / IDENTITY_FILE, file_identity(directory / ANCHOR_FILE))


def mark_unverified(directory: Path) -> None:
    """Make `directory` count as a copy until `mark_original` is called."""
    write_durably(directory / IDENTITY_FILE, b"unverified")
