"""The background scan, which finds damage while the other copy of each key is still intact.

It reads every row of the database, and both copies of the small files. The log needs no scan,
because a checkpoint saves its entries from memory within a second.
"""

from __future__ import annotations

import asyncio
import logging

from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.database.row_checksums import TABLES
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError

log = logging.getLogger(__name__)

PASS_INTERVAL_S = 30.0
PAGE_INTERVAL_S = 0.4
PAGE_ROWS = 100  # The loads of clients wait for a page, because they use the same thread.


async def scan_forever(memory: MainMemory) -> None:
    """Verify the files again and again. The store records the damage that a read finds."""
    while True:
        await asyncio.sleep(PASS_INTERVAL_S)  # The start has verified everything.
        try:
            await memory.repair_small_files()
            if isinstance(memory.store, FileStore) and not memory.store.damage:
                await scan_database(memory.store, PAGE_ROWS, PAGE_INTERVAL_S)
        except (OSError, StoreUnavailableError) as e:
            log.warning("the scan of %s has ended early: %s", memory.directory, e)


async def scan_database(store: FileStore, page_rows: int, pause_s: float) -> None:
    """Read every row, with a pause after each page. Raise `StoreUnavailableError` on damage."""
    for table in TABLES:
        after = await store.verify_page(table, None, page_rows)
        while after is not None:
            await asyncio.sleep(pause_s)
            after = await store.verify_page(table, after, page_rows)
