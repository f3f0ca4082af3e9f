"""Mutual exclusion among the tasks of one client.

All tasks use the same client ID, so the cluster cannot keep them from holding a lock together.
"""

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Sequence

from lock_manager.client.background import CallerLoop
from lock_manager.vendor.nodekit.client.runtime.stalls import ResponseTimeout
from lock_manager.vendor.nodekit.system.tasks import set_result_if_pending


class _Turn:
    """One task's wait for a mutex, which any thread can end."""

    is_granted = False

    def __init__(self) -> None:
        self._caller = CallerLoop()
        self.future: asyncio.Future[None] = self._caller.loop.create_future()

    def grant(self) -> bool:
        """Wake the task. Return false if its event loop is closed."""
        self.is_granted = self._caller.call_soon(set_result_if_pending, self.future, None)
        return self.is_granted


class LocalMutexes:
    """A first-come, first-served mutex for each lock name, for the tasks of any event loops."""

    def __init__(self) -> None:
        # The names that are held, each with its waiters or None. A mutex passes directly to its
        # next waiter, so a name stays here for as long as any task holds or awaits it.
        self._waiters: dict[str, OrderedDict[_Turn, None] | None] = {}
        # The garbage collector can end the wait of an abandoned task at any point.
        self._guard = threading.RLock()

    def are_free(self, names: Sequence[str]) -> bool:
        """Return whether no task holds or awaits any of these names."""
        return self._waiters.keys().isdisjoint(names)

    def try_acquire(self, names: Sequence[str]) -> bool:
        """Acquire the mutexes for `names` if all of them are free, and return whether they were."""
        with self._guard:
            if not self.are_free(names):
                return False
            for name in names:
                self._waiters[name] = None
        return True

    async def acquire(self, names: Sequence[str], timeout_s: float) -> float:
        """Acquire the mutexes for `names`, which must be sorted to avoid deadlocks.

        Returns:
            The remaining time. Like `timeout_s`, it may be 0 or infinite.

        Raises:
            TimeoutError: They were not all available in time.
        """
        for count, name in enumerate(names):
            try:
                timeout_s = await self._acquire_one(name, timeout_s)
            except BaseException:
                self.release(names[:count])
                raise
        return timeout_s

    def release(self, names: Sequence[str]) -> None:
        """Pass each mutex to its next waiter, or free it."""
        with self._guard:
            for name in names:
                waiters = self._waiters[name]
                while waiters:
                    if waiters.popitem(last=False)[0].grant():
                        break
                else:
                    del self._waiters[name]

    async def _acquire_one(self, name: str, timeout_s: float) -> float:
        with self._guard:
            if self.try_acquire((name,)):
                return timeout_s
            waiters = self._waiters[name] = self._waiters[name] or OrderedDict()
            waiters[turn := _Turn()] = None
        try:
            async with ResponseTimeout(timeout_s, is_cumulative=False) as timeout:
                await turn.future
        except BaseException as error:
            with self._guard:
                waiters.pop(turn, None)
            if turn.is_granted and isinstance(error, TimeoutError):
                return 0.0  # The grant arrived together with the timeout.
            if turn.is_granted:
                self.release((name,))
            raise
        return min(timeout_s, max(0.0, timeout.deadline_s - asyncio.get_running_loop().time()))
