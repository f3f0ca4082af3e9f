"""`LockHandle`, which represents a grant to the application."""

import asyncio
import math
from collections.abc import Awaitable, Callable

from lock_manager.client.claims import CallerClaim
from lock_manager.client.errors import lease_lost, not_held
from lock_manager.client.leases import Lease
from lock_manager.vendor.nodekit.client.arguments import Duration, to_seconds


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
        self._claim: CallerClaim | None = None
        self._release: Callable[[], Awaitable[None]] | None = None  # Set while the hold lasts.
        # Unlike a lost lease, this raises no `LeaseLost` and affects no hold that shares the claim.
        self._was_interrupted = False

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost, so that another client may hold it now.

        This reads the clock, so it is accurate even while the event loop is blocked. It also
        becomes true if the block is canceled or interrupted, before the lock is released.
        """
        return self._was_interrupted or (self._lease is not None and self._lease.lost)

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is certain to last without another renewal.

        This is 0 once the lock is lost or released, and infinite if it has no lease.
        """
        if self._was_interrupted:
            return 0.0
        return math.inf if self._lease is None else self._lease.remaining_s

    def release(self) -> Awaitable[None]:
        """Start releasing this hold and no other. Any task may call this method.

        Returns:
            An awaitable like the result of `Lock.release`.

        Raises:
            LeaseLost: The hold was lost, and has already ended.
            RuntimeError: The hold was already released.
        """
        release, self._release = self._release, None
        if release is None:
            raise lease_lost(self.names) if self._lease and self._lease.lost else not_held()
        return release()

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lock is lost or released.

        Use this after `Lock.acquire`, or from outside an `async with` block. The block itself is
        canceled when its lock is lost.

        Args:
            timeout: How long to wait. By default there is no limit.

        Returns:
            Whether the lock is lost.
        """
        timeout_s = math.inf if timeout is None else to_seconds(timeout, "timeout")
        if (claim := self._claim) is None:
            await asyncio.sleep(timeout_s)
        else:
            await claim.wait_until(lambda: claim.is_released or self.lost, timeout_s)
        return self.lost

    def _check_released(self) -> None:
        """Raise an error if an ended hold was lost, or if the cluster has rejected its release."""
        if self.lost:
            raise lease_lost(self.names)
        if self._lease is not None and self._lease.release_error is not None:
            raise self._lease.release_error

    def _mark_if_interrupted(self, error: BaseException | None) -> None:
        """Report a loss if `error` may end the block while a thread is still doing its work."""
        # A timeout or a task group ends only the wait for a thread, and not its work.
        is_interruption = error is not None and (
            isinstance(error, TimeoutError | ExceptionGroup) or not isinstance(error, Exception)
        )
        if is_interruption and self._claim is not None:
            self._was_interrupted = True
            if len(self._claim.holds) == 1:  # Otherwise the lock stays held.
                self._claim.report_change()


def create_handle(names: tuple[str, ...], claim: CallerClaim, lease: Lease) -> LockHandle:
    """Return a handle for some or all of the locks of a granted claim."""
    handle = LockHandle(names, lease.token, claim.spec.options.ttl_ms)
    handle._lease, handle._claim = lease, claim
    return handle
