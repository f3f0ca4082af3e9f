"""The directory `log/quarantine/`, for segments that the log does not use but must not delete."""

from __future__ import annotations

import logging
import os
from itertools import chain, count
from pathlib import Path

from message_queue.storage import segments
from message_queue.vendor.nodekit.system.files import replace

log = logging.getLogger("message_queue.storage.quarantine")


def move_to_quarantine(path: Path, reason: str = "it has damaged records") -> None:
    """Move a segment, if it exists, without replacing an earlier file of the same name."""
    if not os.path.lexists(path):
        return
    quarantine = path.parent / "quarantine"
    quarantine.mkdir(exist_ok=True)
    names = chain([path.name], (f"{path.name}.{number}" for number in count(2)))
    replace(path, next(quarantine / name for name in names if not (quarantine / name).exists()))
    segments.sync_directory(quarantine)
    segments.sync_directory(path.parent)
    log.warning("moved %s to %s because %s", path.name, quarantine, reason)
