"""Concurrent reads of many keys, each of which needs its own request."""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from contextvars import copy_context
from time import perf_counter

from secure_store.client.errors import NotFound, Refused
from secure_store.client.models import Entry
from secure_store.vendor.nodekit.client.runtime import forking
from secure_store.vendor.nodekit.client.transport.socket_transport import run_inline

# A read's timeout includes its wait for a connection, so thousands must not start together.
MAX_CONCURRENT_READS = 64

# The CPU time of a read. While one thread waits for this long, there is work for one more thread.
READ_CPU_S = 0.0005

type ReadNext = Callable[[], Awaitable[bool]]  # Returns False if there was nothing left to read.


async def _read_all(read_next: ReadNext) -> None:
    while await read_next():
        pass


async def run_in_tasks(read_next: ReadNext, count: int) -> None:
    """Perform all reads in `count` tasks."""
    await asyncio.gather(*(_read_all(read_next) for _ in range(count)))


async def run_in_threads(read_next: ReadNext, count: int) -> None:
    """Perform all reads of a blocking client in up to `count` threads, including the calling one.

    Each thread needs its own TLS connection, which costs as much as ten reads. The first read
    therefore shows how many threads are needed to fill the time of a round trip.
    """
    threads, started_s = [], perf_counter()
    await read_next()
    thread_count = min(count - 1, int((perf_counter() - started_s) / READ_CPU_S))
    with suppress(RuntimeError):  # If no further thread can start, the others do its work.
        for _ in range(0 if forking.is_uwsgi_master() else thread_count - 1):
            thread = threading.Thread(
                target=lambda: run_inline(_read_all(read_next)), daemon=True, context=copy_context()
            )
            thread.start()
            threads.append(thread)
    await _read_all(read_next)
    for thread in threads:
        thread.join()


async def read_entries(
    get: Callable[[str], Awaitable[Entry]],
    keys: Collection[str],
    *,
    missing_ok: bool = False,
    run_workers: Callable[[ReadNext, int], Awaitable[None]] = run_in_tasks,
) -> dict[str, Entry]:
    """Read keys concurrently, and return their entries in the order of `keys`.

    The reads start in that order, and none starts after a failure. The error that is raised is
    therefore the one that a sequential loop would raise. A rejection's message begins with its key.
    """
    unread_keys = deque(keys)
    entries: dict[str, Entry] = {}
    errors: dict[str, Exception] = {}

    async def read_next() -> bool:
        try:
            key = unread_keys.popleft()  # Checking the length first would race with other threads.
        except IndexError:
            return False
        try:
            entries[key] = await get(key)
        except Refused as error:
            error.args = (f"{key}: {error}",)
            if not (missing_ok and isinstance(error, NotFound)):
                errors[key] = error
        except Exception as error:  # noqa: BLE001 - it is raised below
            errors[key] = error
        if errors:
            unread_keys.clear()
        return True

    try:
        await run_workers(read_next, min(len(keys), MAX_CONCURRENT_READS))
    finally:
        unread_keys.clear()  # After Ctrl-C, the threads only finish their current reads.
    if errors:
        raise next(errors[key] for key in keys if key in errors)
    return {key: entries[key] for key in keys if key in entries}
