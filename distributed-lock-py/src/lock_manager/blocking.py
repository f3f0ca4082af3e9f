"""The client for programs that are not asynchronous: the same names, arguments and errors.

    from lock_manager.blocking import LockClient

    client = LockClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"])
    with client.lock("jobs", ttl_ms=5_000) as held:
        write(token=held.fencing_token)

Any thread may use it, and a forked process has a client of its own. Nobody can stop code that does
not wait: when a lock is lost, `held.lost` becomes true at once, and `LeaseLost` comes at the end of
the block. Before a write that matters, look at it, and have the resource check the fencing token.
"""

from __future__ import annotations

from typing import Any

from lock_manager import client
from lock_manager.client import (
    DeadlockDetected,
    LeaseLost,
    LockError,
    LockHeld,
    LockTimeout,
    Refused,
    Unavailable,
)
from lock_manager.vendor.nodekit.client.blocking import (
    Blocking,
    Wrapped,
    signature_of,
    wrap_context_manager,
    wrap_coroutine,
)

__all__ = [
    "DeadlockDetected",
    "Held",
    "LeaseLost",
    "LockClient",
    "LockError",
    "LockHeld",
    "LockTimeout",
    "Refused",
    "Unavailable",
]


class Held(Wrapped[client.Held]):
    """A lock (or several) that this client holds."""

    def __init__(self, inner: client.Held) -> None:
        self._inner = inner
        self.names = inner.names
        self.fencing_token = inner.fencing_token
        self.ttl_ms = inner.ttl_ms

    def inner(self) -> client.Held:
        """The asynchronous one."""
        return self._inner

    @property
    def lost(self) -> bool:
        """Whether somebody else may have it by now."""
        return self._inner.lost

    wait_lost = wrap_coroutine(client.Held.wait_lost)


class LockClient(Blocking[client.LockClient]):
    """One client of the cluster; make it once and use it everywhere."""

    @signature_of(client.LockClient)
    def __init__(self, *arguments: Any, **named: Any) -> None:
        # One for good: it takes another id in a forked process, where a new one would take the
        # given `client_id` again and share its parent's locks.
        inner = self._inner = client.LockClient(*arguments, **named)
        super().__init__(lambda: inner)

    lock = wrap_context_manager(client.LockClient.lock, Held)
    locks = wrap_context_manager(client.LockClient.locks, Held)

    @property
    def client_id(self) -> str:
        """By which the cluster knows it."""
        return self._inner.client_id
