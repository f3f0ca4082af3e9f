"""The requests that wait for the holders of a lock to change (guarantee 12).

Watches exist only in the leader's memory. A leader that steps down fails them, and each client then
sends its last version to the next leader.
"""

from __future__ import annotations

from typing import Protocol

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.views import HoldersView, holders_view


class WatchListener(Protocol):
    """The receiver of a watch's result, such as an `asyncio.Future`."""

    def done(self) -> bool:
        """Return whether the listener is no longer interested in the result."""

    def set_result(self, view: HoldersView, /) -> None:
        """Receive the lock's new holders."""

    def set_exception(self, error: Exception, /) -> None:
        """Receive the error with which the watch failed."""


class Watches:
    """All pending watches on this node.

    The cost of applying an entry depends only on the watches of the locks that the entry changes.

    Attributes:
        changed_locks: The watched locks whose holders may have changed since the last `publish`.
    """

    def __init__(self) -> None:
        # For each watched lock, the version that each listener already knows.
        self._listeners: dict[str, dict[WatchListener, str]] = {}
        self.changed_locks: dict[str, None] = {}

    def add(
        self, machine: LockMachine, lock_name: str, version: str, listener: WatchListener
    ) -> None:
        """Notify `listener` once a lock no longer has `version`, which must be its current one."""
        machine.table.on_holders_change = self._on_holders_change
        self._listeners.setdefault(lock_name, {})[listener] = version

    def discard(self, lock_name: str, listener: WatchListener) -> None:
        """Remove a listener, if it is still registered."""
        listeners = self._listeners.get(lock_name)
        if listeners is not None:
            listeners.pop(listener, None)
            if not listeners:
                del self._listeners[lock_name]

    def _on_holders_change(self, lock_name: str) -> None:
        if lock_name in self._listeners:
            self.changed_locks[lock_name] = None

    def publish(self, machine: LockMachine) -> None:
        """Notify the listeners of the changed locks. Call this after applying an entry."""
        changed_locks, self.changed_locks = self.changed_locks, {}
        for lock_name in changed_locks:
            view = holders_view(machine, lock_name, machine.now_ms)
            for listener, version in list(self._listeners.get(lock_name, {}).items()):
                if version != view.version:
                    self.discard(lock_name, listener)
                    if not listener.done():
                        listener.set_result(view)

    def fail_all(self, error: Exception) -> None:
        """Fail all watches, because this node may no longer learn of changes."""
        listeners_by_lock, self._listeners = self._listeners, {}
        for listeners in listeners_by_lock.values():
            for listener in listeners:
                if not listener.done():
                    listener.set_exception(error)
