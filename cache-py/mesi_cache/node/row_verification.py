"""The verification of all members' rows that precedes a membership change.

A change starts by deleting the backups. Damage that the slow background scan has not reached yet
would then destroy the only copy of a key. Each member therefore reads all of its rows first. A
member that finds damage repairs itself as usual, and the change is accepted afterward.
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from mesi_cache.node.file_scan import scan_database
from mesi_cache.node.queries import Queries
from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.transport.wire import VerifyRequest, VerifyResponse
from mesi_cache.vendor.nodekit.system.tasks import BackgroundTasks

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 2.0
PAGE_ROWS: Final = 1_000
VALIDITY_FACTOR: Final = 100
"""A result stays valid for this multiple of the time that it took.

A verification that outlasts one request thus counts for its retry, and a fast one is repeated.
"""


class RowVerification:
    """One member's part in the verification, as the coordinator and as a participant."""

    def __init__(self, memory: MainMemory, queries: Queries, tasks: BackgroundTasks) -> None:
        self._memory = memory
        self._queries = queries
        self._tasks = tasks
        self._scan: asyncio.Task[None] | None = None  # The latest local verification.
        self._valid_until_s = 0.0  # Until when its result counts, on the event loop's clock.
        self._has_passed = False

    async def find_unverified(self, names: Sequence[str]) -> list[str]:
        """Return the members that have found damage, or have not finished within `TIMEOUT_S`."""
        responses = await asyncio.gather(
            *(
                self._queries.send(name, VerifyRequest(0), VerifyResponse, TIMEOUT_S)
                for name in names
            )
        )
        results = zip(names, responses, strict=True)
        return [name for name, response in results if not (response and response.has_passed)]

    def discard_result(self) -> None:
        """Make the next change verify the rows again, because this one has begun."""
        self._valid_until_s = 0.0

    async def verify_locally(self, request: VerifyRequest) -> VerifyResponse:
        """Read this member's rows, and respond within `TIMEOUT_S`."""
        if self._memory.damage:
            return VerifyResponse(request.request_id, False)
        is_outdated = asyncio.get_running_loop().time() >= self._valid_until_s
        if self._scan is None or (self._scan.done() and is_outdated):
            self._scan = self._tasks.spawn(self._run_scan())
        await asyncio.wait((self._scan,), timeout=TIMEOUT_S)
        return VerifyResponse(request.request_id, self._has_passed and not self._memory.damage)

    async def _run_scan(self) -> None:
        loop, store = asyncio.get_running_loop(), self._memory.store
        self._has_passed, started_s = False, loop.time()
        try:
            if isinstance(store, FileStore):
                await store.verify_complete()
                async for _ in scan_database(store, PAGE_ROWS):
                    pass
        except (OSError, StoreUnavailableError) as e:  # The store has recorded any damage.
            log.warning("cannot verify the rows before a membership change: %s", e)
            return
        self._has_passed = True
        self._valid_until_s = loop.time() + VALIDITY_FACTOR * (loop.time() - started_s)
