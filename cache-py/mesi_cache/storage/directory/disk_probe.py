"""The measurement of how long a sync takes on the data directory's disk.

The node's real work is no measure, because a large save also takes long on a healthy disk. A probe
is the same on every member, so the members can compare their results.
"""

import asyncio
from pathlib import Path

from mesi_cache.storage.directory.disk_reserve import unless_disk_is_full
from mesi_cache.vendor.nodekit.system import files
from mesi_cache.vendor.nodekit.system.threads import ExitSafeExecutor


class DiskProbe:
    """The file `probe.bin`, and a thread that does nothing but sync it."""

    def __init__(self, directory: Path) -> None:
        path = directory / "probe.bin"
        files.try_unlink(path)  # Root may have left it behind.
        self._file = path.open("wb", buffering=0)
        self._thread = ExitSafeExecutor(1, "disk-probe")

    async def sync(self) -> None:
        """Write one byte and wait until it is durable."""
        await asyncio.get_running_loop().run_in_executor(
            self._thread, unless_disk_is_full, self._sync
        )

    def _sync(self) -> None:
        files.overwrite(self._file, 0, b"\1")
        files.sync(self._file.fileno())

    def close(self) -> None:
        """Wait for the probe in progress, and close the file."""
        self._thread.shutdown()
        self._file.close()
