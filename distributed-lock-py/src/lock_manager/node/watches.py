"""The requests that wait for the holders of a lock to change (guarantee 12).

Watches exist only in the leader's memory. A leader that steps down fails them, and each client then
sends its last version to the next leader.

A watch is a linearizable read that compares states instead of replaying events. A client that
reconnects after any delay thus receives the current state, and needs no history that could have
been compacted. The cost is that a watch may skip intermediate states, which leader election does
not need.
"""

import asyncio

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.views import HoldersView, holders_view
from lock_manager.vendor.nodekit.system.tasks import fail_pending, set_result_if_pending


class Watches:
    """All pending watches on this node.

    The cost of applying an entry depends only on the watches of the locks that the entry changes.
    """

    def __init__(self) -> None:
        # For each watched lock, the version that each listener already knows. The lock table
        # shares this dict as its `watched_locks`, so the dict must never be replaced.
        self._listeners: dict[str, dict[asyncio.Future[HoldersView], str]] = {}

    def add(
        self,
        machine: LockMachine,
        lock_name: str,
        version: str,
        listener: asyncio.Future[HoldersView],
    ) -> None:
        """Notify `listener` once a lock no longer has `version`, which must be its current one."""
        machine.table.watched_locks = self._listeners  # A restored snapshot has a new table.
        self._listeners.setdefault(lock_name, {})[listener] = version

    def discard(self, lock_name: str, listener: asyncio.Future[HoldersView]) -> None:
        """Remove a listener, if it is still registered."""
        listeners = self._listeners.get(lock_name)
        if listeners is not None:
            listeners.pop(listener, None)
            if not listeners:
                del self._listeners[lock_name]

    def publish(self, machine: LockMachine) -> None:
        """Notify the listeners of the changed locks. Call this after applying an entry."""
        changed_locks, machine.table.changed_locks = machine.table.changed_locks, {}
        for lock_name in changed_locks:
            view = holders_view(machine, lock_name, machine.now_ms)
            for listener, version in list(self._listeners.get(lock_name, {}).items()):
                if version != view.version:
                    self.discard(lock_name, listener)
                    set_result_if_pending(listener, view)

    def fail_all(self, error: Exception) -> None:
        """Fail all watches, because this node may no longer learn of changes."""
        for listeners in self._listeners.values():
            fail_pending(listeners, error)
        self._listeners.clear()
