"""The detection of files that are deleted or replaced while the node is running.

Writes to an open file still succeed after its deletion, but a restart would not find them, so the
node exits. It creates no file meanwhile, because the next start would take an emptied directory
with a few new files for a damaged one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.directory.data_dir import LockedDirectory
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S

# The search for older pages reads every checksum, so it is less frequent in a large database.
MIN_VERIFY_INTERVAL_S = 1.0
VERIFIED_ROWS_PER_S = 10_000


async def watch_files(memory: MainMemory, directory: LockedDirectory) -> None:
    """Poll until canceled.

    Raises:
        LostFileError: The node must exit.
    """
    loop = asyncio.get_running_loop()
    store, verified_s = memory.store, loop.time()
    while True:
        await asyncio.sleep(WATCH_INTERVAL_S)
        await memory.verify_files(directory)
        if not isinstance(store, FileStore) or store.damage:
            continue
        interval_s = max(MIN_VERIFY_INTERVAL_S, store.file.rows.count / VERIFIED_ROWS_PER_S)
        if loop.time() >= verified_s + interval_s:
            verified_s = loop.time()
            with suppress(StoreUnavailableError):  # The store records any damage.
                await store.verify_complete()
