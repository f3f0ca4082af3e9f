"""Mutual exclusion among the tasks of one client.

All tasks use the same client ID, so the cluster cannot keep them from holding a lock together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from weakref import WeakValueDictionary


class MutexGuard:
    """Ownership of one or more local mutexes."""

    def __init__(self) -> None:
        self.locks: list[asyncio.Lock] = []

    def release(self) -> None:
        """Release the mutexes to their next waiters."""
        while self.locks:
            self.locks.pop().release()


class LocalMutexes:
    """A first-come, first-served mutex for each lock name."""

    def __init__(self) -> None:
        # The references are weak, so a mutex exists only while a task holds or awaits it.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def are_free(self, names: Sequence[str]) -> bool:
        """Return whether no task holds or awaits any of these names."""
        return not any(name in self._locks for name in names)

    async def acquire(self, names: Sequence[str], timeout_s: float | None) -> MutexGuard:
        """Acquire the mutexes for `names`, which must be sorted to avoid deadlocks.

        Raises:
            TimeoutError: They were not all available within `timeout_s`, which may be 0 or None.
        """
        deadline_s = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        guard = MutexGuard()
        try:
            for name in names:
                lock = self._locks.get(name)
                if lock is None:
                    lock = self._locks[name] = asyncio.Lock()
                    await lock.acquire()  # A new lock never blocks.
                else:
                    async with asyncio.timeout_at(deadline_s):
                        await lock.acquire()
                guard.locks.append(lock)
        except BaseException:
            guard.release()
            raise
        return guard
