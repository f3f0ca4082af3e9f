"""The locks and leases of one open asyncio client.

Each acquisition creates a claim. A task in the background thread handles the claim from start to
finish: it takes the local mutex, acquires the lock, waits for the claim to end and releases the
lock. The local mutex keeps tasks that share a client ID from holding the same lock together.

A claim is settled once none of its requests can still take effect and its locks are released. The
caller may be canceled at any time. The task still settles the claim, and only then releases the
local mutex. A delayed request therefore never affects the hold of a later claim.

A claim on a shared lock or a semaphore does not wait for the local mutex. If the mutex is taken,
the claim uses a separate client ID, so that the cluster treats it as a separate holder. A claim
whose caller holds other locks does the same, because deadlock detection must see its wait.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from lock_manager.client.background import CallerLoop, ClientThread
from lock_manager.client.cluster import Cluster
from lock_manager.client.errors import LockError, LockHeld, LockTimeout, Unavailable
from lock_manager.client.holds import CallerClaim, sweep
from lock_manager.client.identity import derive_client_id
from lock_manager.client.leases import Lease
from lock_manager.client.local_mutex import LocalMutexes
from lock_manager.client.nesting import ClientHolds
from lock_manager.client.protocol import RELEASE_TIMEOUT_S, LockProtocol
from lock_manager.client.renewal import Renewer
from lock_manager.client.specs import LockSpec
from lock_manager.vendor.nodekit.client.asyncio_transport import AsyncioTransport
from lock_manager.vendor.nodekit.client.settings import Settings
from lock_manager.vendor.nodekit.client.timeouts import Callback, SharedTimer, Timeouts

# How long `close` waits for releases if all remaining locks are already lost.
LOST_RELEASE_TIMEOUT_S = 0.5

log = logging.getLogger(__name__)
T = TypeVar("T")


class Claim(CallerClaim):
    """One task's request for locks, and the futures that report its progress.

    A claim is created on the caller's event loop, to which its futures belong.

    Args:
        session: The session that carries out the claim.
        spec: The locks to acquire.
        wait_ms: How long to wait for them, or None for no limit.
        outer: The first claim that the caller or one of its parent tasks holds, if any.
        is_block: Whether the claim belongs to an `async with` block.
    """

    def __init__(
        self,
        session: Session,
        spec: LockSpec,
        wait_ms: int | None,
        outer: Claim | None,
        *,
        is_block: bool,
    ) -> None:
        # A nested claim uses the client ID of the outermost one, by which the cluster detects
        # deadlocks if it does not receive `holding`.
        super().__init__(spec, (outer or session).client_id, is_block=is_block)
        self.holds_other_locks = outer is not None
        # The mutexes serialize the claims under `client_id`.
        self.mutexes: LocalMutexes = (outer or session).mutexes
        self.session: Session = session
        self.wait_ms = wait_ms
        self._caller_loop = session.caller_loop()
        loop = self._caller_loop.loop
        self.granted: asyncio.Future[Lease] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()
        self.settled: asyncio.Future[None] = loop.create_future()
        self.loss_callbacks: dict[Callable[[], None], None] = {}  # An ordered set.
        # The remaining attributes belong to the background thread.
        self.task: asyncio.Task[None] | None = None
        self.timer: SharedTimer | None = None  # Runs `on_timeout` when the lease is due to expire.
        self.on_timeout: Callback | None = None
        self.is_acquiring = True
        self.is_tracked = False  # Whether the lease is being renewed and watched.
        self.loss_reported = False
        self.abandoned = False  # Set if the client closed before it could release the locks.
        self.has_ended = False
        self.end_waiter: asyncio.Future[None] | None = None  # Awaited while the locks are held.

    def resolve(self, future: asyncio.Future[T], result: T) -> None:
        """Set the result of one of this claim's futures from the background thread."""
        self._caller_loop.call_soon(_resolve, future, result, None)

    def report_loss(self) -> None:
        """Resolve `lost` and run `loss_callbacks`, from the background thread."""
        self.resolve(self.lost, None)
        for callback in list(self.loss_callbacks):
            callback()

    def fail(self, error: Exception) -> None:
        """Fail `granted` from the background thread."""
        self._caller_loop.call_soon(_resolve, self.granted, None, error)

    async def wait_settled(self) -> None:
        """Wait until the claim is settled. After `RELEASE_TIMEOUT_S`, let it finish unattended."""
        if asyncio.get_running_loop() is not self._caller_loop.loop:
            return
        stop_waiting = partial(_resolve, self.settled, None, None)
        timer = self._caller_loop.timeouts.start(RELEASE_TIMEOUT_S, stop_waiting)
        try:
            await self.settled
        finally:
            timer.cancel(stop_waiting)


class Session:
    """The state of an open client.

    The public methods may be called from any of the application's event loops. The private methods
    run in the background thread.
    """

    def __init__(
        self, background: ClientThread, settings: Settings, *, client_id: str, timeout_s: float
    ) -> None:
        self.client_id = client_id
        self.mutexes = LocalMutexes()
        self.closed = False
        self.unsettled: set[Claim] = set()
        """The claims that may still have a request in flight, even after `close`."""
        self.holds = ClientHolds()
        self._background = background
        self._protocol = LockProtocol(
            Cluster(settings, AsyncioTransport(background.now)), timeout_s
        )
        # An ordered set, so that simulations are deterministic.
        self._claims: dict[Claim, None] = {}
        self._ending: dict[str, set[Claim]] = {}  # The ended claims among them, by lock name.
        self._renewer = Renewer(
            self._protocol, background.call_soon, partial(sweep, self._claims, may_collect=False)
        )
        self._closing: asyncio.Task[None] | None = None
        self._lease_timeouts: Timeouts | None = None  # Created on the background loop.
        self._caller: CallerLoop | None = None  # Cached for the most recent caller.

    # Called on the application's event loops

    def caller_loop(self) -> CallerLoop:
        """Return a callback queue for the running event loop."""
        caller = self._caller
        if caller is None or caller.loop is not asyncio.get_running_loop():
            caller = self._caller = CallerLoop()
        return caller

    def begin(self, claim: Claim) -> None:
        """Start acquiring the locks of a claim."""
        self.unsettled.add(claim)
        self._background.call_soon(self._begin, claim)

    def end(self, claim: Claim) -> None:
        """End a claim: abort its acquire, or release its locks if they were granted."""
        self._background.call_soon(self._end, claim)

    async def close(self) -> None:
        """Mark the locks of running blocks as lost, release all locks and stop the thread."""
        caller = self.caller_loop()
        closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def start_closing() -> None:
            self._closing = asyncio.create_task(self._close())
            self._closing.add_done_callback(
                lambda _: caller.call_soon(_resolve, closed, None, None)
            )
            self._closing.add_done_callback(lambda _: self._background.stop())

        self._background.call_soon(start_closing)
        await closed
        self._background.join()

    def detach_after_fork(self) -> None:
        """Mark all leases as lost, because a forked child holds none of its parent's locks."""
        self.closed = True
        self._background.disconnect_after_fork()
        for claim in list(self._claims):
            if claim.lease is not None:
                claim.lease.mark_lost()

    # The life cycle of a claim

    def _begin(self, claim: Claim) -> None:
        if self.closed:
            claim.fail(RuntimeError("this LockClient was closed"))
            self.unsettled.discard(claim)
            claim.resolve(claim.settled, None)
            return
        self._claims[claim] = None
        claim.task = asyncio.get_running_loop().create_task(self._run_claim(claim))

    def _end(self, claim: Claim) -> None:
        claim.has_ended = True
        if claim in self._claims:
            for name in claim.spec.names:
                self._ending.setdefault(name, set()).add(claim)
        if claim.end_waiter is not None:
            _resolve(claim.end_waiter, None, None)
        if claim.is_acquiring and claim.task is not None:
            claim.is_acquiring = False
            claim.task.cancel()
            # A task that is canceled before its first step runs none of its code.
            claim.task.add_done_callback(lambda _: self._settle(claim))

    def _settle(self, claim: Claim) -> None:
        self._claims.pop(claim, None)
        for name in claim.spec.names:
            ending = self._ending.get(name, set())
            ending.discard(claim)
            if not ending:
                self._ending.pop(name, None)
        for hold in list(claim.holds):  # The caller may never release a lost hold.
            self.holds.unlink(hold)
        if not claim.abandoned:
            self.unsettled.discard(claim)
        claim.resolve(claim.settled, None)

    async def _run_claim(self, claim: Claim) -> None:
        """Acquire the locks of a claim, keep them until the claim ends, and release them."""
        names, wait_ms = claim.spec.names, claim.wait_ms
        try:
            if not claim.mutexes.try_acquire(names):
                wait_ms = await self._wait_for_mutexes(claim)
            try:
                lease = await self._acquire(claim, wait_ms)
                claim.is_tracked = True
                self._renewer.add(lease, partial(self._check_lease, claim, lease))
                self._check_lease(claim, lease)
                claim.resolve(claim.granted, lease)
                if not claim.has_ended:
                    claim.end_waiter = asyncio.get_running_loop().create_future()
                    await claim.end_waiter
                self._untrack_lease(claim, lease)
                await self._protocol.release(lease)
            finally:
                claim.mutexes.release(names)
        except LockError as error:
            claim.fail(error)
        except Exception as error:
            # This is a bug in the client. Do not leave the caller waiting forever.
            log.exception("unexpected error in the lock client")
            claim.fail(error)
            claim.report_loss()
        finally:
            self._settle(claim)

    async def _wait_for_mutexes(self, claim: Claim) -> int | None:
        """Take the local mutexes for a claim, or switch the claim to a new client ID.

        Returns:
            The remaining part of the claim's wait.
        """
        names, wait_ms, started_s = claim.spec.names, claim.wait_ms, self._background.now()
        if wait_ms == 0:
            await self._wait_for_releases(names)
        can_deadlock = wait_ms != 0 and claim.holding is not None and claim.holding.own
        if (claim.spec.is_shareable or can_deadlock) and not claim.mutexes.are_free(names):
            claim.compete_as(derive_client_id(self.client_id))
            claim.mutexes = LocalMutexes()
        try:
            await claim.mutexes.acquire(names, None if wait_ms is None else wait_ms / 1000)
        except TimeoutError:
            if not wait_ms:
                raise LockHeld([]) from None
            raise LockTimeout(f"another task of this client holds {', '.join(names)}") from None
        # Do not let the remaining wait drop to 0, which would turn LockTimeout into LockHeld.
        return wait_ms and max(1, wait_ms - int((self._background.now() - started_s) * 1000))

    async def _wait_for_releases(self, names: tuple[str, ...]) -> None:
        """Let the releases of these locks finish, because their callers need not await them."""
        releases = [
            claim.task for name in names for claim in self._ending.get(name, ()) if claim.task
        ]
        if releases:
            await asyncio.wait(releases, timeout=RELEASE_TIMEOUT_S)

    async def _acquire(self, claim: Claim, wait_ms: int | None) -> Lease:
        """Acquire the locks and return the lease. Clean up on the cluster if that fails."""
        try:
            lease = await self._protocol.acquire(claim, wait_ms)
        except (asyncio.CancelledError, LockError) as error:
            claim.is_acquiring = False
            if isinstance(error, Unavailable):
                claim.fail(error)  # Report it now, because cleaning up may take a long time.
            await self._protocol.clean_up(claim)
            raise
        claim.is_acquiring = False
        return lease

    # Leases

    def _check_lease(self, claim: Claim, lease: Lease) -> None:
        """Report the lease if it is lost, or else check it again at its expiry time."""
        if lease.lost:
            self._untrack_lease(claim, lease)
            claim.loss_reported = True
            claim.report_loss()
            if not claim.is_block:  # The caller need not release a lost lock to acquire it again.
                self._end(claim)
        elif lease.expires_s < math.inf:
            remaining_s = max(lease.expires_s - self._background.now(), 0.001)
            if self._lease_timeouts is None:
                self._lease_timeouts = Timeouts(asyncio.get_running_loop())
            claim.on_timeout = partial(self._check_lease, claim, lease)
            claim.timer = self._lease_timeouts.start(remaining_s, claim.on_timeout)

    def _untrack_lease(self, claim: Claim, lease: Lease) -> None:
        claim.is_tracked = False
        self._renewer.remove(lease)
        if claim.timer is not None and claim.on_timeout is not None:
            claim.timer.cancel(claim.on_timeout)
        claim.on_timeout = None

    # Closing

    async def _close(self) -> None:
        """End all claims, wait briefly for their releases, and close the connections."""
        self.closed = True
        all_lost = all(claim.loss_reported for claim in self._claims)
        for claim in list(self._claims):
            if claim.is_acquiring:
                claim.fail(RuntimeError("this LockClient was closed"))
                self._end(claim)
            # The lease will no longer be renewed, so report it as lost.
            if claim.is_tracked and claim.lease is not None:
                claim.lease.mark_lost()
                self._check_lease(claim, claim.lease)
            if not claim.is_block:  # A block ends its own claim, once it has been canceled.
                self._end(claim)
        tasks = [claim.task for claim in self._claims if claim.task is not None]
        if tasks:
            _, unfinished = await asyncio.wait(
                tasks, timeout=LOST_RELEASE_TIMEOUT_S if all_lost else RELEASE_TIMEOUT_S
            )
            for claim in self._claims:
                if claim.task is not None and claim.task in unfinished:
                    log.warning(
                        "could not release lock %s before closing; it stays held until its lease, "
                        "if any, expires",
                        ", ".join(claim.spec.names),
                    )
                    claim.abandoned = True
                    claim.task.cancel()
            await asyncio.wait(tasks)
        await self._renewer.close()
        await self._protocol.cluster.close()


def _resolve(future: asyncio.Future[T], result: T, error: Exception | None) -> None:
    if not future.done():
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)
