"""The background scan, which finds damage while the other copy of each key is still intact.

It reads every row of the database, and both copies of the small files. The log needs no scan,
because a checkpoint saves its entries from memory within a second.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.database.row_checksums import TABLES
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.vendor.nodekit.lifecycle.disk.scan import ScanSchedule

PASS_INTERVAL_S = 30.0
PAGE_INTERVAL_S = 0.4
PAGE_ROWS = 100  # The loads of clients wait for a page, because they use the same thread.


async def scan_forever(memory: MainMemory) -> None:
    """Verify the files again and again. The store records the damage that a read finds."""

    async def run_pass() -> AsyncIterator[float]:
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
