"""Slow, hung and full disks for real node processes. This requires Linux, root and a C compiler."""

import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

lazy import pytest

HANG_MS: Final = 3_600_000
_SOURCE: Final = Path(__file__).with_name("sync_delay.c")


def disk_faults_unavailable() -> str | None:
    """Return why this machine cannot inject disk faults, or None if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "mounting a small file system requires Linux and root"
    return None if shutil.which("cc") else "delaying syncs requires a C compiler"


class SyncDelays:
    """The time by which each sync of each node is delayed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._library = directory / "sync_delay.so"
        command = ["cc", "-shared", "-fPIC", "-o", str(self._library), str(_SOURCE), "-ldl"]
        subprocess.run(command, check=True)

    def environment(self, index: int) -> dict[str, str]:
        """Return the environment variables that a node needs."""
        return {"LD_PRELOAD": str(self._library), "SYNC_DELAY_FILE": str(self._path(index))}

    def set(self, index: int, delay_ms: int) -> None:
        """Change a node's delay. This also applies to the syncs that are waiting."""
        temporary = self._path(index).with_suffix(".new")
        temporary.write_text(str(delay_ms), "ascii")
        temporary.replace(self._path(index))

    def _path(self, index: int) -> Path:
        return self._directory / f"sync-delay{index}"


@contextmanager
def small_file_system(directory: Path, size_bytes: int) -> Iterator[None]:
    """Create a directory and mount an empty tmpfs on it."""
    directory.mkdir()
    options = f"size={size_bytes},mode=700"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "testkit", str(directory)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


@contextmanager
def small_file_system_or_skip(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Provide a `small_file_system`, or skip the running test if it cannot be mounted."""
    with ExitStack() as stack:
        try:
            stack.enter_context(small_file_system(directory, size_bytes))
        except OSError, subprocess.CalledProcessError:
            pytest.skip("needs Linux and permission to mount a tmpfs")
        yield directory


def fill_file_system(filler: Path) -> None:
    """Append to a file until its file system is full. Use this only in a `small_file_system`."""
    try:
        with filler.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
