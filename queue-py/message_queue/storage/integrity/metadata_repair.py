"""Repair of the small files next to the log, before a node reads them.

None of them holds messages. The node derives `identity.json` from its flags, receives the ring from
its peers, and can do without the others. A damaged file is therefore set aside, and the node
continues as if it were missing.
"""

import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from message_queue.core.messages import Membership
from message_queue.storage import extent, ring_file, segments, snapshot
from message_queue.storage.data_dir import Identity
from message_queue.storage.disk_space import RESERVE_FILE
from message_queue.storage.integrity import anchors
from message_queue.vendor.nodekit.formats import checked_json
from message_queue.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from message_queue.vendor.nodekit.lifecycle.record import RECORD_FILE, SIGHTINGS_FILE
from message_queue.vendor.nodekit.lifecycle.set_aside import set_aside
from message_queue.vendor.nodekit.system import files
from message_queue.vendor.nodekit.system.data_dir import stored_identity

log = logging.getLogger(__name__)

_DECODERS: Final[dict[str, Callable[[bytes], object]]] = {
    "identity.json": lambda content: checked_json.decode(content, Identity),
    ring_file.FILE_NAME: ring_file.decode,
}
_ANCHOR_FILES: Final = (anchors.ANCHOR_FILE, anchors.IDENTITY_FILE)
_LOG_FILES: Final = (extent.LIST_FILE, extent.END_FILE, snapshot.FILE_NAME, RESERVE_FILE)
_OTHER_FILES: Final = (
    "incarnation",
    RECORD_FILE,
    SIGHTINGS_FILE,
    *_ANCHOR_FILES,
    *(f"log/{name}" for name in (*_ANCHOR_FILES, *_LOG_FILES)),
)
"""The files whose readers tolerate any content, but not a read error."""
_PROBE_BYTES: Final = 4096


def read_intact_metadata(directory: Path) -> tuple[Identity | None, Membership | None]:
    """Return the identity and the ring that `repair_metadata` would leave, and change nothing."""
    damaged = dict(_find_damage(directory)) if _has_log(directory) else {}
    if directory / "identity.json" in damaged:
        return None, None
    identity = stored_identity(directory, Identity)
    has_ring = identity is not None and directory / ring_file.FILE_NAME not in damaged
    return identity, ring_file.read_ring(directory) if has_ring else None


def _has_log(directory: Path) -> bool:
    return bool(
        segments.list_segments(directory / "log") or anchors.read_last_run_segment(directory)
    )


def repair_metadata(directory: Path) -> None:
    """Set aside the damaged files of a queue's data directory. Do nothing in any other directory.

    Raises:
        OSError: The directory cannot be read or changed.
    """
    if not _has_log(directory):
        return
    with (directory / "lock").open("ab") as lock_file:
        if not files.try_lock(lock_file):
            return  # Opening the directory reports that it is in use.
        problems = dict(_find_damage(directory))
        identity_path = directory / "identity.json"
        if identity_path in problems or not identity_path.exists():
            # The log may belong to another position, whose votes differ from this node's.
            log.warning("%s is lost, so the node recreates it from its flags", identity_path)
            anchors.mark_unverified(directory)
        if problems:
            target = set_aside(directory, problems)
            for path, problem in problems.items():
                log.warning("moved %s to %s because it is damaged: %s", path, target, problem)


def _find_damage(directory: Path) -> Iterator[tuple[Path, Exception]]:
    for name in (*_DECODERS, *_OTHER_FILES):
        path, decode = directory / name, _DECODERS.get(name)
        try:
            with path.open("rb") as file:
                content = file.read(-1 if decode else _PROBE_BYTES)
            if decode is not None and not _has_valid_checksum(content):
                decode(content)
        except FileNotFoundError:
            continue
        except msgspec.DecodeError as error:
            yield path, error
        except OSError as error:
            if not indicates_damage(error, path):
                raise
            yield path, error


def _has_valid_checksum(content: bytes) -> bool:
    """Return whether a file is as it was written, even if a later release wrote it."""
    return checked_json.has_checksum(content) and bool(checked_json.decode(content, dict))
