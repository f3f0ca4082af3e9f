"""`LockHandle`, which represents a grant to the application."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from lock_manager.client.leases import Lease
from lock_manager.vendor.nodekit.client.arguments import Duration, to_seconds

_POLL_INTERVAL_S = 0.05


class LockHandle:
    """A handle to one or more locks that the client holds.

    Entering a `Lock` yields a handle. Tests can also create one directly, in which case it is never
    lost.

    Args:
        names: The names of the locks.
        token: The fencing token.
        ttl_ms: The duration of the lease.

    Attributes:
        names: The names of the locks, in sorted order.
        fencing_token: The token to pass to the protected resource. Later grants have higher tokens.
        ttl_ms: The duration of the lease, or `None` if the locks do not expire.
    """

    def __init__(self, names: tuple[str, ...], token: int, ttl_ms: int | None) -> None:
        self.names = names
        self.fencing_token = token
        self.ttl_ms = ttl_ms
        # `create_handle` sets these.
        self._lease: Lease | None = None
        self._lost_future: asyncio.Future[None] | None = None

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost, so that another client may hold it now.

        This reads the clock, so it is accurate even while the event loop is blocked.
        """
        return self._lease is not None and self._lease.lost

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is certain to last without another renewal.

        This is 0 once the lock is lost or released, and infinite if it has no lease.
        """
        return math.inf if self._lease is None else self._lease.remaining_s

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lock is lost.

        Use this after `Lock.acquire`, or from outside an `async with` block. The block itself is
        canceled when its lock is lost.

        Args:
            timeout: How long to wait. By default there is no limit.

        Returns:
            Whether the lock is lost.
        """
        future = self._lost_future
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout is None else to_seconds(timeout, "timeout")):
                if future is not None and future.get_loop() is asyncio.get_running_loop():
                    await asyncio.wait((future,))
                    return True
                while not self.lost:  # noqa: ASYNC110 - the lease belongs to another thread
                    await asyncio.sleep(_POLL_INTERVAL_S)
        return self.lost


Held = LockHandle
"""The former name of `LockHandle`, kept for backward compatibility."""


def create_handle(
    names: tuple[str, ...],
    lease: Lease,
    ttl_ms: int | None,
    lost_future: asyncio.Future[None] | None = None,
) -> LockHandle:
    """Return the handle for a lease. `lost_future` is resolved when the lease is lost."""
    handle = LockHandle(names, lease.token, ttl_ms)
    handle._lease, handle._lost_future = lease, lost_future
    return handle
