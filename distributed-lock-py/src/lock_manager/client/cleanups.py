"""The release of whatever a canceled, failed or abandoned claim has left on the cluster."""

import asyncio
from collections.abc import Callable

from lock_manager.client.protocol import Acquisition, LockProtocol
from lock_manager.vendor.nodekit.system.tasks import start_restarting


class Cleanups[A: Acquisition]:
    """The cleanups in progress. Use this object only on the background loop.

    Args:
        protocol: The protocol to use on the background loop.
        settle: Called with each claim whose cleanup has succeeded.

    Attributes:
        tasks: The task of each claim. It retries until the cluster responds.
    """

    def __init__(self, protocol: LockProtocol, settle: Callable[[A], None]) -> None:
        self.tasks: dict[A, asyncio.Task[None]] = {}
        self._protocol = protocol
        self._settle = settle

    def start(self, claim: A) -> None:
        """Start the cleanup of a claim, unless it is running."""
        if claim not in self.tasks:
            self.tasks[claim] = start_restarting("lock cleanup", lambda: self._clean_up(claim))

    async def _clean_up(self, claim: A) -> None:
        await self._protocol.clean_up(claim)
        self._settle(claim)
        del self.tasks[claim]
