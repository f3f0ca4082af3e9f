"""Whether the disk has room for more values.

A commit that fails ends the node, so new values are refused while some room is left: for audit
lines, deletes, revocations, and the writes that are under way.
"""

from __future__ import annotations

import logging
from math import inf
from pathlib import Path
from shutil import disk_usage

log = logging.getLogger(__name__)

DISK_FULL = "Disk full"
RESERVE_BYTES = 128 << 20  # of a small disk a quarter
LOOK_S = 0.05


class Space:
    """Used on the event loop."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._looked_s = -inf
        self._is_full = False

    def is_full(self, now_s: float) -> bool:
        """As it was at most LOOK_S ago."""
        if now_s - self._looked_s >= LOOK_S:
            self._looked_s = now_s
            self._look()
        return self._is_full

    def _look(self) -> None:
        try:
            total, _, free = disk_usage(self._folder)
        except OSError as e:  # no reason to refuse: if the disk has failed, the commit tells
            log.debug("the free space of %s is not known: %s", self._folder, e)
            return
        was_full, self._is_full = self._is_full, free < min(RESERVE_BYTES, total // 4)
        if self._is_full != was_full:
            what = "refused" if self._is_full else "taken again"
            log.warning("%s has %d MiB free: new values are %s", self._folder, free >> 20, what)
