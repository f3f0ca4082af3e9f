"""The checks of a running node's files.

The scan finds damage while the other copy of each key is still intact. It reads every row of the
database, and both copies of the small files. The log needs no scan, because a checkpoint saves its
entries from memory within a second. A damaged JSON file is repaired from its mirror.

The scan reads up to 250 rows per second, and pauses for 30 s after each pass.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress

from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.database.row_checksums import TABLES
from mesi_cache.storage.directory.data_dir import LockedDirectory
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from mesi_cache.vendor.nodekit.lifecycle.disk.scan import ScanSchedule
from mesi_cache.vendor.nodekit.system.polling import next_poll_s

PASS_INTERVAL_S = 30.0
PAGE_INTERVAL_S = 0.4
PAGE_ROWS = 100  # The loads of clients wait for a page, because they use the same thread.
# The search for older pages reads every checksum, so it is less frequent in a large database.
MIN_VERIFY_INTERVAL_S = 1.0
VERIFIED_ROWS_PER_S = 10_000


async def scan_forever(memory: MainMemory) -> None:
    """Verify the files again and again. The store records the damage that a read finds."""

    async def run_pass() -> AsyncGenerator[float]:
        await memory.repair_small_files()
        if isinstance(memory.store, FileStore) and not memory.store.damage:
            async for _ in scan_database(memory.store, PAGE_ROWS):
                yield PAGE_INTERVAL_S

    await ScanSchedule(memory.directory, PASS_INTERVAL_S).run(run_pass, StoreUnavailableError)


async def scan_database(store: FileStore, page_rows: int) -> AsyncIterator[None]:
    """Read every row, and yield between pages. Raise `StoreUnavailableError` on damage."""
    for table in TABLES:
        after = None
        while (after := await store.verify_page(table, after, page_rows)) is not None:
            yield


async def watch_files(memory: MainMemory, directory: LockedDirectory) -> None:
    """Poll for deleted or replaced files until canceled.

    Writes to an open file still succeed after its deletion, but a restart would not find them, so
    the node exits. It creates no file meanwhile, because the next start would take an emptied
    directory with a few new files for a damaged one.

    Raises:
        LostFileError: The node must exit.
    """
    loop = asyncio.get_running_loop()
    store, verified_s = memory.store, loop.time()
    while True:
        await asyncio.sleep(next_poll_s(WATCH_INTERVAL_S))
        await memory.verify_files(directory)
        if not isinstance(store, FileStore) or store.damage:
            continue
        interval_s = max(MIN_VERIFY_INTERVAL_S, store.file.rows.count / VERIFIED_ROWS_PER_S)
        if loop.time() >= verified_s + interval_s:
            verified_s = loop.time()
            with suppress(StoreUnavailableError):  # The store records any damage.
                await store.verify_complete()
