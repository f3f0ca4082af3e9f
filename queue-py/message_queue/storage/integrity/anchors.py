"""The anchor files, by which a node recognizes a copy of its directory (see `CopyHint`).

A node that trusted an older copy would vote as if it still had all the records that it once
confirmed. The log's subdirectory has its own anchor, because it can be restored without the rest.
The outer anchor also names the segment that the last run opened first.

The check compares a file's inode and generation with the recorded ones, so even a current copy
differs. That caution costs little: the node needs its confirmers, and a cluster of copies needs a
unanimous election.

A snapshot of the file system keeps inodes, so peers also record the synced end of each node's log.
If every peer that saw the later state is down, the rollback goes undetected. To rule that out,
every restart would have to wait for all replicas, which would give up fault tolerance.

The anchors also miss a copy that was taken while the node ran, if it is written back over the
existing files. With `--fsync=never`, not even a peer that saw the later state can detect a
rollback. After an undetected rollback, the node can form a majority that lacks confirmed messages.
When such a peer returns, it logs `void_dropped` for the lost messages, and the rolled-back node
reports that its directory is outdated.

On overlayfs, `chown` makes a directory count as a copy, so the node waits for its peers.
"""

from pathlib import Path
from typing import Final

from message_queue.storage.segments import list_segments, read_readable_parts
from message_queue.vendor.nodekit.lifecycle.disk.copy_hint import CopyHint

LOG_DIRECTORY: Final = "log"
ANCHOR_FILE: Final = "anchor"
IDENTITY_FILE: Final = "anchor.id"
_MAX_SEGMENT_DIGITS: Final = 9


def is_copy(directory: Path) -> bool:
    """Return whether `directory` is a copy of one that `mark_original` was called on."""
    anchors = (directory / ANCHOR_FILE, directory / LOG_DIRECTORY / ANCHOR_FILE)
    return any(CopyHint(anchor).is_copy() for anchor in anchors)


def read_last_run_segment(directory: Path) -> int:
    """Return the segment that the last run opened first, or 0 if that is unknown."""
    content = read_readable_parts(directory / ANCHOR_FILE)
    return int(content) if content.isdigit() and len(content) <= _MAX_SEGMENT_DIGITS else 0


def mark_original(directory: Path) -> None:
    """Create new anchors, so that all existing copies of `directory` differ from it.

    Raises:
        OSError: The files cannot be written.
    """
    for anchor, content in _current_contents(directory).items():
        CopyHint(anchor).mark_original(content)


def restore_deleted(directory: Path) -> None:
    """Recreate each anchor that was deleted together with its record, or raise `OSError`.

    If one of the two files is left, it stays valid for the return of the other.
    """
    for parent in filter(Path.is_dir, (directory, directory / LOG_DIRECTORY)):
        anchor = parent / ANCHOR_FILE
        if not (anchor.exists() or (parent / IDENTITY_FILE).exists()):
            CopyHint(anchor).mark_original(_current_contents(directory)[anchor])


def _current_contents(directory: Path) -> dict[Path, bytes]:
    last_segment = max(list_segments(directory / LOG_DIRECTORY), default=0)
    return {
        directory / ANCHOR_FILE: b"%d" % last_segment,
        directory / LOG_DIRECTORY / ANCHOR_FILE: b"",
    }


def mark_unverified(directory: Path) -> None:
    """Make `directory` count as a copy until `mark_original` is called."""
    CopyHint(directory / ANCHOR_FILE).mark_unverified()
