"""The detection of files that are deleted or replaced while the node is running.

Writes to an open file still succeed after its deletion, but a restart would not find them. The node
creates most files again from memory. A lost database counts as damage (see `node/lifecycle/`).
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.directory.data_dir import LockedDirectory
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from mesi_cache.vendor.nodekit.observability.logs import RateLimitedLogger

log = logging.getLogger(__name__)

# The search for older pages reads every checksum, so it is less frequent in a large database.
MIN_VERIFY_INTERVAL_S = 1.0
VERIFIED_ROWS_PER_S = 10_000


async def watch_files(memory: MainMemory, directory: LockedDirectory) -> None:
    """Poll until canceled.

    Raises:
        ConfigError: The directory has moved or belongs to another node, so this node must stop.
    """
    loop, log_limiter = asyncio.get_running_loop(), RateLimitedLogger()
    store, verified_s = memory.store, loop.time()
    while True:
        await asyncio.sleep(WATCH_INTERVAL_S)
        try:
            await memory.restore_files(directory)  # First, because a repair needs the lock.
        except OSError as e:
            if text := log_limiter.filter(f"cannot restore a deleted file: {e}", loop.time()):
                log.warning("%s", text)
        if not isinstance(store, FileStore):
            continue
        await store.verify_files()
        if store.damage:
            continue
        interval_s = max(MIN_VERIFY_INTERVAL_S, store.file.rows.count / VERIFIED_ROWS_PER_S)
        if loop.time() >= verified_s + interval_s:
            verified_s = loop.time()
            with suppress(StoreUnavailableError):  # The store records any damage.
                await store.verify_complete()
