"""Operations that consist of several reads and writes: `touch` and `clear`.

They use the operations of the coherence protocol, and so inherit its guarantees. The exception is
`node/bulk_delete.py`, a shortcut for keys that are not cached.

A step of `clear` cannot label each of its deletes, because its client does not know the keys and so
could not cancel them. The client cancels the write of one absent key instead, whose name is the
step's write ID. The step deletes that key before any other, and stops if the delete is rejected.
"""

import asyncio
import math

from mesi_cache.core.records import Cas, Delete, Outcome, WriteId
from mesi_cache.core.step import ClearProgress, Missing, Unavailable, WriteResult
from mesi_cache.core.stored_form import UNREADABLE, UNREADABLE_REASON
from mesi_cache.node.node import NodeDriver
from mesi_cache.node.results import KeyPage

RESPONSE_TIMEOUT_S = 4.8  # Every request gets a response within 5 s.
CLEAR_STEP_S = 2.0  # A step of `clear` starts no further deletes after this time.
CLEAR_RETRY_S = 0.1
CANCEL_CHECK_S = 1.0  # A step starts deletes only this long after a check for its cancellation.
DELETE_CHUNK_SIZE = 250  # Small enough that other requests wait only a few milliseconds.


async def touch(
    node: NodeDriver, key: str, ttl_ms: int, write_id: WriteId | None = None
) -> WriteResult | Unavailable:
    """Replace the expiry time of `key`, by writing its value again with compare-and-set."""
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while True:
                found = node.lookup(key) or await node.read(key)
                if isinstance(found, Unavailable):
                    return found
                if isinstance(found, Missing):
                    return WriteResult(Outcome("absent", 0))
                if found.value == UNREADABLE:  # The placeholder must not replace the real value.
                    return Unavailable(True, UNREADABLE_REASON)
                operation = Cas(found.version, found.value, ttl_ms)
                response = await node.change(key, operation, None, write_id)
                if isinstance(response, Unavailable) or response.outcome.status == "done":
                    return response
    except TimeoutError:
        return Unavailable(False, "The key's home is not responding, or the key keeps changing")


async def clear_step(
    node: NodeDriver, prefix: str, cursor: str, write_id: WriteId | None = None
) -> ClearProgress | Unavailable:
    """Delete keys that start with `prefix` for about `CLEAR_STEP_S`, beginning at `cursor`.

    Raises:
        ListingUnsupportedError: The backing store cannot list its keys.
    """
    step = _ClearStep(node, prefix, cursor, write_id)
    reason = "The homes of the keys are not responding"
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while isinstance(result := await step.run(), Unavailable) and result.definite:
                if step.deleted:  # A definite failure would mean that the request had no effect.
                    return ClearProgress(step.deleted, step.cursor)
                if not step.may_have_deleted:
                    break
                # Reporting this as progress would make the caller repeat the step forever.
                reason = result.reason
                await asyncio.sleep(CLEAR_RETRY_S)
            return result
    except TimeoutError:
        return Unavailable(False, reason)


class _ClearStep:
    """The state of one step of `clear`."""

    def __init__(
        self, node: NodeDriver, prefix: str, cursor: str, write_id: WriteId | None
    ) -> None:
        self._node = node
        self._prefix = prefix
        self._write_id = write_id
        self._check_at_s = -math.inf  # When the next check for a cancellation is due.
        self._stop_at_s = asyncio.get_running_loop().time() + CLEAR_STEP_S
        self.cursor = cursor  # Of the first page that may still have keys.
        self.deleted = 0
        self.may_have_deleted = False  # Whether the outcome of a bulk deletion is unknown.

    async def run(self) -> ClearProgress | Unavailable:
        """Delete keys until none is left, the time is up, or an operation fails."""
        node, loop = self._node, asyncio.get_running_loop()
        while isinstance(page := await node.list_keys(self._prefix, self.cursor), KeyPage):
            if page.keys and (failure := await self._check_canceled()):
                return failure
            count, keys, is_exact = await node.bulk_deleter.delete_uncached(page)
            self.deleted += count
            self.may_have_deleted |= not is_exact
            for start in range(0, len(keys), DELETE_CHUNK_SIZE):
                if start and loop.time() >= self._stop_at_s:
                    return ClearProgress(self.deleted, self.cursor)  # The next step lists the rest.
                if failure := await self._check_canceled():
                    return failure
                count, failure = await _delete(node, keys[start : start + DELETE_CHUNK_SIZE])
                self.deleted += count
                if failure is not None:
                    return failure
            if page.next_cursor is None or loop.time() >= self._stop_at_s:
                return ClearProgress(self.deleted, page.next_cursor)
            self.cursor = page.next_cursor
        return page

    async def _check_canceled(self) -> Unavailable | None:
        """Return a failure unless a recent check has shown that the step is not canceled."""
        write_id, loop = self._write_id, asyncio.get_running_loop()
        while write_id is not None and loop.time() >= self._check_at_s:
            started_s, key = loop.time(), f"{write_id.session}-{write_id.number}"
            response = await self._node.change(key, Delete(), None, write_id)
            if isinstance(response, Unavailable):
                return Unavailable(True, response.reason)
            self._check_at_s = started_s + CANCEL_CHECK_S
        return None


async def _delete(node: NodeDriver, keys: list[str]) -> tuple[int, Unavailable | None]:
    """Delete `keys`. Return how many existed, and the least definite failure."""
    responses = await node.change_many([(key, Delete()) for key in keys])
    await asyncio.sleep(0)  # Local deletes can complete without letting other requests run.
    failures = [response for response in responses if isinstance(response, Unavailable)]
    count = sum(
        isinstance(response, WriteResult) and response.outcome.status == "done"
        for response in responses
    )
    return count, min(failures, key=lambda failure: failure.definite, default=None)
