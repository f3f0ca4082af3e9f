"""The comparison of an open file with the file that has its name now."""

from __future__ import annotations

import os
from pathlib import Path


def has_moved(path: Path, opened: os.stat_result) -> bool:
    """Return whether a file has been deleted, renamed or replaced since its status was `opened`."""
    try:
        return not os.path.samestat(path.stat(), opened)
    except (FileNotFoundError, NotADirectoryError):
        return True
