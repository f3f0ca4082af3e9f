"""The event loop that a node runs on, seen from elsewhere in the program.

All of a node happens on the loop that started it. Calls from other loops, in other threads, are
done there and waited for here. Where that loop is none any more (it has ended, or this process is a
fork of the one that has it) nothing can be done, and that is said at once.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

ANSWER_S = 5.0  # every call is answered within that, so who waits longer waits for a blocked loop

T = TypeVar("T")


class HostLoop:
    """The running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.thread = threading.get_ident()

    def is_here(self) -> bool:
        """Whether it is the caller's."""
        return threading.get_ident() == self.thread and self._loop.is_running()

    def has_ended(self) -> bool:
        """Whether nothing will ever happen on it."""
        return not self._loop.is_running()

    async def call(self, work: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
        """Have it do `work`, and wait for that. Raises TimeoutError if it does not get to it."""
        doing = asyncio.run_coroutine_threadsafe(work(*arguments), self._loop)
        async with asyncio.timeout(ANSWER_S):
            return await asyncio.wrap_future(doing)


class Host(Protocol):
    """Somebody with a loop."""

    def forked(self) -> None:
        """This process is a copy: the original goes on elsewhere."""


hosts: weakref.WeakSet[Host] = weakref.WeakSet()
"""Those that run in this process."""


def _tell_hosts() -> None:
    for host in list(hosts):
        host.forked()
    hosts.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_tell_hosts)
