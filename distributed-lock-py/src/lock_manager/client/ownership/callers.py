"""`Caller`, the identity of the code that uses a lock."""

import asyncio
import sys
import threading
import weakref
from collections.abc import Hashable
from contextvars import ContextVar
from itertools import count
from typing import Any

from lock_manager.client.errors import invalid_argument


class _ThreadToken:
    """The identity of a thread. Unlike a thread ID, it is never reused."""


class _Thread(threading.local):
    def __init__(self) -> None:
        self.token = _ThreadToken()


_thread = _Thread()
_serial_numbers = count()
# A worker, and the locks that it has requested in this context. Another worker that inherits a
# copy of the context starts with none.
_requests: ContextVar[tuple[weakref.ref[object], weakref.WeakSet[object]] | None] = ContextVar(
    "requested locks", default=None
)


class Caller:
    """The origin of one operation on a lock. The caller of an acquire owns the resulting hold.

    Attributes:
        name: The lock's `owner` argument, or None.
        task: The running task, if any.
        worker: That task, or else the current greenlet or thread.
        key: The name if there is one, and otherwise the worker.
        keys: The keys of the holds that this caller may own. A task also owns those of its thread,
            because a block around `asyncio.run` cannot end before the task does.
        number: A serial number, which is higher for later operations.
    """

    def __init__(self, name: Hashable) -> None:
        thread = _current_thread()
        self.name = name
        self.task = _current_task()
        self.worker = self.task or thread
        self.key: Hashable = self.worker if name is None else ("owner", name)
        self.keys = {self.key, thread} if name is None else {self.key}
        self.number = next(_serial_numbers)

    @property
    def requested_locks(self) -> weakref.WeakSet[object]:
        """The locks that this worker has requested in the current context, successfully or not."""
        record = _requests.get()
        if record is None or record[0]() is not self.worker:
            _requests.set(record := (weakref.ref(self.worker), weakref.WeakSet()))
        return record[1]


def check_owner(owner: Hashable) -> None:
    """Raise `InvalidArgument` unless the value can be used as an owner."""
    try:
        hash(owner)
    except TypeError:
        raise invalid_argument(f"expected a hashable value, got {owner!r}", field="owner") from None


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # No event loop is running.
        return None


def _current_thread() -> object:
    """Return the current greenlet, or the thread's token if that is the thread's main greenlet."""
    # Only a program that has imported greenlet can be running in one.
    greenlet = (module := sys.modules.get("greenlet")) and module.getcurrent()
    return greenlet if greenlet and greenlet.parent is not None else _thread.token
