"""Disk faults for tests with real processes: truncated files, bit flips and a full disk."""

import sys
from pathlib import Path
from random import Random
from typing import Final

CAN_LIMIT_FILE_SIZE: Final = sys.platform == "linux"


def cut_tail(path: Path, count: int) -> None:
    """Remove the last `count` bytes of a file, or all of them if the file is shorter."""
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.truncate(max(0, size - count))


def flip_bit(path: Path, seed: int, start: int = 0, end: int | None = None) -> int:
    """Flip a random bit between the offsets `start` and `end`, and return its byte offset."""
    end_offset = path.stat().st_size if end is None else end
    rng = Random(seed)
    offset = rng.randrange(start, end_offset)
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))
    return offset


def limit_file_size(pid: int, limit_bytes: int | None) -> None:
    """Limit the size of the files that a running process can write (Linux only).

    Writes beyond `limit_bytes` fail with EFBIG. This simulates a full disk without requiring root
    or a tmpfs. Pass None to remove the limit.
    """
    if sys.platform != "linux":
        raise NotImplementedError("limit_file_size() needs prlimit, which exists only on Linux")
    import resource  # This module does not exist on Windows.

    _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    soft = hard if limit_bytes is None else limit_bytes
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (soft, hard))
