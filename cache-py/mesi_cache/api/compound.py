"""Operations that consist of several reads and writes: `touch` and `clear`.

They use the operations of the coherence protocol, and so inherit its guarantees. The exception is
`node/bulk_delete.py`, a shortcut for keys that are not cached.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from mesi_cache.api.service import Service
from mesi_cache.core.records import Cas, Delete, Outcome, WriteId
from mesi_cache.core.step import Missing, Unavailable, WriteResult
from mesi_cache.core.stored_form import UNREADABLE, UNREADABLE_REASON

RESPONSE_TIMEOUT_S = 4.8  # Every request gets a response within 5 s.
CLEAR_STEP_S = 2.0  # A step of `clear` starts no further deletes after this time.
DELETE_CHUNK_SIZE = 250  # Small enough that other requests wait only a few milliseconds.


class ClearProgress(NamedTuple):
    """The result of one step of `clear`. `next_cursor` is None once all keys are deleted."""

    deleted: int
    next_cursor: str | None


async def touch(
    service: Service, key: str, ttl_ms: int, write_id: WriteId | None = None
) -> WriteResult | Unavailable:
    """Replace the expiry time of `key`, by writing its value again with compare-and-set."""
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while True:
                found = service.lookup(key) or await service.read(key)
                if isinstance(found, Unavailable):
                    return found
                if isinstance(found, Missing):
                    return WriteResult(Outcome("absent", 0))
                if found.value == UNREADABLE:  # The placeholder must not replace the real value.
                    return Unavailable(True, UNREADABLE_REASON)
                operation = Cas(found.version, found.value, ttl_ms)
                response = await service.change(key, operation, None, write_id)
                if isinstance(response, Unavailable) or response.outcome.status == "done":
                    return response
    except TimeoutError:
        return Unavailable(False, "The key's home is not responding, or the key keeps changing")


async def clear_step(service: Service, prefix: str, cursor: str) -> ClearProgress | Unavailable:
    """Delete keys that start with `prefix` for about `CLEAR_STEP_S`, beginning at `cursor`.

    Raises:
        ListingUnsupportedError: The backing store cannot list its keys.
    """
    loop = asyncio.get_running_loop()
    stop_at_s = loop.time() + CLEAR_STEP_S
    deleted, may_have_deleted = 0, False
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while not isinstance(page := await service.list_keys(prefix, cursor), Unavailable):
                count, keys, is_exact = await service.delete_uncached(page)
                deleted += count
                may_have_deleted = may_have_deleted or not is_exact
                for start in range(0, len(keys), DELETE_CHUNK_SIZE):
                    if start and loop.time() >= stop_at_s:
                        return ClearProgress(deleted, cursor)  # The next step lists the rest.
                    count, failure = await _delete(service, keys[start : start + DELETE_CHUNK_SIZE])
                    deleted += count
                    if failure is not None:
                        return _after_failure(failure, deleted, cursor, may_have_deleted)
                if page.next_cursor is None or loop.time() >= stop_at_s:
                    return ClearProgress(deleted, page.next_cursor)
                cursor = page.next_cursor
            return _after_failure(page, deleted, cursor, may_have_deleted)
    except TimeoutError:
        return Unavailable(False, "The homes of the keys are not responding")


async def _delete(service: Service, keys: list[str]) -> tuple[int, Unavailable | None]:
    """Delete `keys`. Return how many existed, and the least definite failure."""
    responses = await service.change_many([(key, Delete()) for key in keys])
    await asyncio.sleep(0)  # Local deletes can complete without letting other requests run.
    failures = [response for response in responses if isinstance(response, Unavailable)]
    count = sum(
        isinstance(response, WriteResult) and response.outcome.status == "done"
        for response in responses
    )
    return count, min(failures, key=lambda failure: failure.definite, default=None)


def _after_failure(
    failure: Unavailable, deleted: int, cursor: str, may_have_deleted: bool
) -> ClearProgress | Unavailable:
    """Report progress if there may have been some, because a definite failure means "no effect"."""
    has_progress = deleted or may_have_deleted
    return ClearProgress(deleted, cursor) if has_progress and failure.definite else failure
