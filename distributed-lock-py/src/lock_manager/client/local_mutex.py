"""Mutual exclusion among the tasks of one client.

All tasks use the same client ID, so the cluster cannot keep them from holding a lock together.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Sequence


class LocalMutexes:
    """A first-come, first-served mutex for each lock name."""

    def __init__(self) -> None:
        # The names that are held, each with its waiters or None. A mutex passes directly to its
        # next waiter, so a name stays here for as long as any task holds or awaits it.
        self._waiters: dict[str, OrderedDict[asyncio.Future[None], None] | None] = {}

    def are_free(self, names: Sequence[str]) -> bool:
        """Return whether no task holds or awaits any of these names."""
        return self._waiters.keys().isdisjoint(names)

    def try_acquire(self, names: Sequence[str]) -> bool:
        """Acquire the mutexes for `names` if all of them are free, and return whether they were."""
        if not self.are_free(names):
            return False
        for name in names:
            self._waiters[name] = None
        return True

    async def acquire(self, names: Sequence[str], timeout_s: float | None) -> None:
        """Acquire the mutexes for `names`, which must be sorted to avoid deadlocks.

        Raises:
            TimeoutError: They were not all available within `timeout_s`, which may be 0 or None.
        """
        deadline_s = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        for count, name in enumerate(names):
            try:
                if not self.try_acquire((name,)):
                    await self._wait_for(name, deadline_s)
            except BaseException:
                self.release(names[:count])
                raise

    def release(self, names: Sequence[str]) -> None:
        """Pass each mutex to its next waiter, or free it."""
        for name in names:
            waiters = self._waiters[name]
            while waiters and next(iter(waiters)).cancelled():
                waiters.popitem(last=False)
            if waiters:
                waiters.popitem(last=False)[0].set_result(None)
            else:
                del self._waiters[name]

    async def _wait_for(self, name: str, deadline_s: float | None) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._waiters[name]
        if waiters is None:
            waiters = self._waiters[name] = OrderedDict()
        waiters[turn] = None
        try:
            async with asyncio.timeout_at(deadline_s):
                await turn
        except BaseException:
            if turn in waiters:
                del waiters[turn]
            elif not turn.cancelled():  # The task was canceled just after it got the mutex.
                self.release((name,))
            raise
