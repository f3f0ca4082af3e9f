"""Concurrent reads of many keys, each of which needs its own request."""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from secure_store.client.errors import NotFound, Refused
from secure_store.client.models import Entry
from secure_store.vendor.nodekit.client.runtime import forking
from secure_store.vendor.nodekit.client.transport.socket_transport import run_inline

# A read's timeout includes its wait for a connection, so thousands must not start together.
MAX_CONCURRENT_READS = 64

type Worker = Callable[[], Coroutine[Any, Any, None]]


async def run_in_tasks(worker: Worker, count: int) -> None:
    """Run `count` copies of a worker on the event loop."""
    await asyncio.gather(*(worker() for _ in range(count)))


async def run_in_threads(worker: Worker, count: int) -> None:
    """Run up to `count` copies of a blocking client's worker, one of them in the calling thread."""
    threads = []
    with suppress(RuntimeError):  # If no further thread can start, the others do its work.
        for _ in range(0 if forking.is_uwsgi_master() else count - 1):
            thread = threading.Thread(
                target=lambda: run_inline(worker()), daemon=True, context=copy_context()
            )
            thread.start()
            threads.append(thread)
    await worker()
    for thread in threads:
        thread.join()


async def read_entries(
    get: Callable[[str], Awaitable[Entry]],
    keys: Collection[str],
    *,
    missing_ok: bool = False,
    run_workers: Callable[[Worker, int], Awaitable[None]] = run_in_tasks,
) -> dict[str, Entry]:
    """Read keys concurrently, and return their entries in the order of `keys`.

    The reads start in that order, and none starts after a failure. The error that is raised is
    therefore the one that a sequential loop would raise. A rejection's message begins with its key.
    """
    unread_keys = deque(keys)
    entries: dict[str, Entry] = {}
    errors: dict[str, Exception] = {}

    async def read_until_done() -> None:
        with suppress(IndexError):  # Checking the length first would race with other threads.
            while not errors:
                key = unread_keys.popleft()
                try:
                    entries[key] = await get(key)
                except Refused as error:
                    error.args = (f"{key}: {error}",)
                    if not (missing_ok and isinstance(error, NotFound)):
                        errors[key] = error
                except Exception as error:  # noqa: BLE001 - it is raised below
                    errors[key] = error

    try:
        await run_workers(read_until_done, min(len(keys), MAX_CONCURRENT_READS))
    finally:
        unread_keys.clear()  # After Ctrl-C, the threads only finish their current reads.
    if errors:
        raise next(errors[key] for key in keys if key in errors)
    return {key: entries[key] for key in keys if key in entries}
