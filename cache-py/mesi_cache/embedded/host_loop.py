"""Access to a node's event loop from other threads, and detection of forks.

A node runs entirely on the event loop that started it. A call from another thread's loop is
forwarded to that loop. If the loop has ended, or the process is a fork of the one that owns it,
calls fail immediately.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

ANSWER_S = 5.0  # The node responds within this time unless its loop is blocked.

T = TypeVar("T")


class HostLoop:
    """A handle on the event loop that was running when this object was created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.thread = threading.get_ident()

    def is_here(self) -> bool:
        """Return whether the caller is running on this loop."""
        return threading.get_ident() == self.thread and self._loop.is_running()

    def has_ended(self) -> bool:
        """Return whether the loop has stopped running."""
        return not self._loop.is_running()

    async def call(self, work: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
        """Run `function` on this loop. Raise TimeoutError if the loop is blocked."""
        doing = asyncio.run_coroutine_threadsafe(work(*arguments), self._loop)
        async with asyncio.timeout(ANSWER_S):
            return await asyncio.wrap_future(doing)


class Host(Protocol):
    """An object that must be notified when the process forks."""

    def forked(self) -> None:
        """Release inherited resources. This is called in the child process."""


hosts: weakref.WeakSet[Host] = weakref.WeakSet()
"""The embedded members that are running in this process."""


def _tell_hosts() -> None:
    for host in list(hosts):
        host.forked()
    hosts.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_tell_hosts)
