"""`CallerClaim`, the life of one grant from its request to its release. Both clients use it."""

import asyncio
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from lock_manager.client.background import CallerLoop
from lock_manager.client.protocol import Acquisition
from lock_manager.client.specs import LockSpec


class CallerClaim(Acquisition):
    """A request for locks by one caller.

    A claim is settled once none of its requests can still take effect and its locks are released.

    Attributes:
        is_block: Whether a `with` block has created the claim, and ends it after a loss.
        holds: The holds that share this claim. There are several if the lock was reentered.
        is_joinable: Whether a hold can join. It is false once the last hold has ended.
        holds_mutex: Guards `holds` and `is_joinable`, because the threads of one owner may reenter
            and release concurrently. It is reentrant for signal handlers and finalizers.
        is_ended: Whether the caller no longer has or wants the locks.
        is_abandoned: Whether the background thread has the task of settling the claim.
        is_released: Whether the claim has ended, and it is known whether its locks were lost.
        observers: An ordered set of functions that `report_change` calls, on any thread.
    """

    is_joinable = True
    is_ended = is_abandoned = is_released = False

    def __init__(self, spec: LockSpec, client_id: str, *, is_block: bool) -> None:
        super().__init__(spec, client_id)
        self.is_block = is_block
        self.holds: set[Any] = set()
        self.holds_mutex = threading.RLock()
        self.observers: dict[Callable[[], object], None] = {}

    @property
    def description(self) -> str:
        """The names of the locks, for messages."""
        return ", ".join(self.spec.names)

    @property
    def is_lost(self) -> bool:
        """Whether the locks were granted and then lost."""
        return self.lease is not None and self.lease.lost

    def nest_in(self, outer: CallerClaim) -> None:
        """Use the ID of the caller's first claim. It reveals deadlocks even without `holding`."""
        self.client_id, self.holds_other_locks = outer.client_id, True

    def report_change(self) -> None:
        """Notify the observers that the locks were lost or released."""
        for observer in list(self.observers):
            observer()

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Wait on any event loop until a change makes a condition true, or the time is up."""
        changed = asyncio.Event()
        observer = partial(CallerLoop().call_soon, changed.set)
        self.observers[observer] = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                    while not condition():
                        await changed.wait()
                        changed.clear()
        finally:
            del self.observers[observer]
