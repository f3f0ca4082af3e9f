"""A synchronous client with the same names, arguments and errors as `lock_manager.client`.

Example:
    from lock_manager.blocking import LockClient

    client = LockClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"])
    with client.lock("jobs", ttl_ms=5_000) as held:
        write(token=held.fencing_token)

The client can be used from any thread. In a forked child, it acts as a separate client.

Synchronous code cannot be canceled. When a lock is lost, `held.lost` becomes true immediately, but
`LeaseLost` is raised only at the end of the block. Check `held.lost` before an important write, and
have the protected resource check the fencing token.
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
    "LockHandle",
    "LockHeld",
    "LockTimeout",
    "Refused",
    "Unavailable",
]


class LockHandle(Wrapped[client.LockHandle]):
    """A handle to one or more locks that the client holds.

    Attributes:
        names: The names of the locks, in sorted order.
        fencing_token: The token to pass to the protected resource.
        ttl_ms: The duration of the lease, or `None` if the locks do not expire.
    """

    def __init__(self, inner: client.LockHandle) -> None:
        self._inner = inner
        self.names = inner.names
        self.fencing_token = inner.fencing_token
        self.ttl_ms = inner.ttl_ms

    def inner(self) -> client.LockHandle:
        """Return the underlying asynchronous handle."""
        return self._inner

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost, so that another client may hold it now."""
        return self._inner.lost

    wait_lost = wrap_coroutine(client.LockHandle.wait_lost)


Held = LockHandle
"""The former name of `LockHandle`, kept for backward compatibility."""


class LockClient(Blocking[client.LockClient]):
    """A synchronous client for a lock manager cluster.

    Create one client and share it across the application. It takes the same arguments as
    `lock_manager.client.LockClient`.
    """

    @signature_of(client.LockClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Create the async client once, because it switches to a new ID after a fork. A client newly
        # created in the child would use the given `client_id` again and share the parent's locks.
        inner = self._inner = client.LockClient(*args, **kwargs)
        super().__init__(lambda: inner)

    lock = wrap_context_manager(client.LockClient.lock, LockHandle)
    locks = wrap_context_manager(client.LockClient.locks, LockHandle)

    @property
    def client_id(self) -> str:
        """The ID under which the cluster knows this client."""
        return self._inner.client_id
