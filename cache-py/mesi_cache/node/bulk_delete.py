"""Bulk deletion of keys, which makes `clear` fast.

An ordinary delete is a transaction of the coherence protocol. A key that no node has cached needs
none, so its home logs the tombstones of many such keys in one step. This is only a shortcut: the
caller deletes all remaining keys in the ordinary way.

A request must not take effect late, because it would delete values that were written after `clear`
had returned. The home therefore accepts it only for `REQUEST_TTL_MS` after it listed the keys, by
its own clock. The sender waits longer than that for the response.

Each delete is linearizable, but `clear` as a whole is not atomic. A generation number would take
constant time, but every hit would have to check it, it could not cover arbitrary prefixes, and it
would free no storage.
"""

import asyncio
from collections import defaultdict

from mesi_cache.core.machine import Machine
from mesi_cache.node.executor import StepExecutor
from mesi_cache.node.queries import Queries
from mesi_cache.node.results import BulkDeletion, KeyPage
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.transport.wire import DeleteRequest, DeleteResponse

MIN_KEYS = 500  # Fewer keys are deleted in the ordinary way, whose count is exact in a failover.
REQUEST_TTL_MS = 1_250
REPLY_TIMEOUT_S = 1.5

# The number of deleted values and the keys that remain, or None if the outcome is unknown.
type _Result = tuple[int, list[str]] | None


class BulkDeleter:
    """Both sides of the bulk deletion on one member."""

    def __init__(
        self, machine: Machine, memory: MainMemory, executor: StepExecutor, queries: Queries
    ) -> None:
        self._machine = machine
        self._memory = memory
        self._executor = executor
        self._queries = queries
        queries.serve(DeleteRequest, self._delete)

    async def delete_uncached(self, page: KeyPage) -> BulkDeletion:
        """Let the homes delete those keys of `page` that no node has cached."""
        if len(page.keys) < MIN_KEYS or not page.listed_ms:
            return BulkDeletion(0, page.keys, True)
        by_home, home_of = defaultdict[str, list[str]](list), self._machine.placement.home
        for key in page.keys:
            by_home[home_of(key)].append(key)
        results = await asyncio.gather(
            *(self._request(home, keys, page) for home, keys in by_home.items())
        )
        deleted, remaining = 0, list[str]()
        for keys, result in zip(by_home.values(), results, strict=True):
            count, remaining_keys = result or (0, keys)
            deleted += count
            remaining += remaining_keys
        return BulkDeletion(deleted, remaining, None not in results)

    async def _request(self, home: str, keys: list[str], page: KeyPage) -> _Result:
        if home not in page.listed_ms:  # The keys have moved since they were listed.
            return 0, keys
        request = DeleteRequest(0, keys, page.listed_ms[home])
        response = await self._queries.send(home, request, DeleteResponse, REPLY_TIMEOUT_S)
        return None if response is None else response.result

    async def _delete(self, request: DeleteRequest) -> DeleteResponse:
        """Delete the uncached keys as their home, and wait until that is durable."""
        machine, memory, epoch = self._machine, self._memory, self._machine.epoch
        records = await memory.loader.read_current(request.keys)
        step = self._executor.step()
        is_in_time = 0 <= step.now_ms - request.listed_ms < REQUEST_TTL_MS
        if records is None or not is_in_time or machine.epoch != epoch:
            return DeleteResponse(request.request_id, (0, request.keys))
        result = machine.delete_uncached(step, dict(zip(request.keys, records, strict=True)))
        self._executor.execute(step)
        # This also waits for earlier deletes, whose keys were skipped because they have no value.
        is_durable = await self._executor.wait_until_durable(REPLY_TIMEOUT_S)
        return DeleteResponse(request.request_id, result if is_durable else None)
