"""The verification of all members' rows that precedes a membership change.

A change starts by deleting the backups. Damage that the slow background scan has not reached yet
would then destroy the only copy of a key. Each member therefore reads all of its rows first. A
member that finds damage repairs itself as usual, and the change is accepted afterward.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from mesi_cache.node.queries import PendingReplies
from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.integrity.scan import scan_database
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.storage.tasks import BackgroundTasks
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import VerifyRequest, VerifyResponse

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 2.0
PAGE_ROWS: Final = 1_000
VALIDITY_FACTOR: Final = 100
"""A result stays valid for this multiple of the time that it took.

A verification that outlasts one request thus counts for its retry, and a fast one is repeated.
"""


class RowVerification:
    """One member's part in the verification, as the coordinator and as a participant."""

    def __init__(
        self, me: str, memory: MainMemory, peers: Callable[[], Peers], tasks: BackgroundTasks
    ) -> None:
        self._me = me
        self._memory = memory
        self._peers = peers
        self._tasks = tasks
        self._replies = PendingReplies[VerifyResponse]()
        self._scan: asyncio.Task[None] | None = None  # The latest local verification.
        self._valid_until_s = 0.0  # Until when its result counts, on the event loop's clock.
        self._has_passed = False

    async def find_unverified(self, names: Iterable[str]) -> list[str]:
        """Return the members that have found damage, or have not finished within `TIMEOUT_S`."""
        names = list(names)
        results = await asyncio.gather(*map(self._verify_member, names))
        return [name for name, has_passed in zip(names, results, strict=True) if not has_passed]

    async def _verify_member(self, name: str) -> bool:
        if name == self._me:
            return await self._verify_locally()
        with self._replies.expect() as (request_id, reply):
            self._peers().send(name, VerifyRequest(request_id))
            await asyncio.wait((reply,), timeout=TIMEOUT_S)
            return reply.done() and reply.result().has_passed

    def on_request(self, source: str, request: VerifyRequest) -> None:
        """Verify this member's rows for the coordinator."""

        async def reply() -> None:
            has_passed = await self._verify_locally()
            self._peers().send(source, VerifyResponse(request.request_id, has_passed))

        self._tasks.spawn(reply())

    def on_response(self, response: VerifyResponse) -> None:
        """Deliver a member's result to the waiting `find_unverified` call."""
        self._replies.resolve(response.request_id, response)

    def discard_result(self) -> None:
        """Make the next change verify the rows again, because this one has begun."""
        self._valid_until_s = 0.0

    async def _verify_locally(self) -> bool:
        if self._memory.damage:
            return False
        is_outdated = asyncio.get_running_loop().time() >= self._valid_until_s
        if self._scan is None or (self._scan.done() and is_outdated):
            self._scan = self._tasks.spawn(self._run_scan())
        await asyncio.wait((self._scan,), timeout=TIMEOUT_S)
        return self._has_passed and not self._memory.damage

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
