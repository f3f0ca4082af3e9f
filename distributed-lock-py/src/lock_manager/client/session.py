"""The locks and leases of one open asyncio client.

Each acquisition creates a claim. A task in the background thread handles the claim from start to
finish: it takes the local mutex, acquires the lock, waits for the claim to end and releases the
lock. The local mutex keeps tasks that share a client ID from holding the same lock together.

A claim is settled once none of its requests can still take effect and its locks are released. The
caller may be canceled at any time. The task still settles the claim, and only then releases the
local mutex. A delayed request therefore never affects the hold of a later claim.

A claim on a shared lock or a semaphore does not wait for the local mutex. If the mutex is taken,
the claim uses a separate client ID, so that the cluster treats it as a separate holder.
"""

from __future__ import annotations

import asyncio
import logging
import math
from functools import partial
from typing import Any, TypeVar

from lock_manager.client.background import CallerLoop, ClientThread
from lock_manager.client.cluster import Cluster
from lock_manager.client.errors import LockError, LockHeld, LockTimeout, Unavailable
from lock_manager.client.identity import derive_client_id
from lock_manager.client.leases import Lease
from lock_manager.client.local_mutex import LocalMutexes, MutexGuard
from lock_manager.client.protocol import RELEASE_TIMEOUT_S, Acquisition, LockProtocol
from lock_manager.client.renewal import Renewer
from lock_manager.client.specs import LockSpec
from lock_manager.vendor.nodekit.client.asyncio_transport import AsyncioTransport
from lock_manager.vendor.nodekit.client.settings import Settings

# How long `close` waits for releases if all remaining locks are already lost.
LOST_RELEASE_TIMEOUT_S = 0.5

log = logging.getLogger(__name__)
T = TypeVar("T")


class Claim(Acquisition):
    """One task's request for locks, and the futures that report its progress.

    A claim is created on the caller's event loop, to which its futures belong.

    Args:
        session: The session that carries out the claim.
        spec: The locks to acquire.
        wait_ms: How long to wait for them, or None for no limit.
        enclosing: The claims that the caller and its parent tasks hold, outermost first.
        is_block: Whether the claim belongs to an `async with` block.
    """

    def __init__(
        self,
        session: Session,
        spec: LockSpec,
        wait_ms: int | None,
        enclosing: list[Claim],
        *,
        is_block: bool,
    ) -> None:
        # A nested claim uses the client ID of the outermost one, so that the cluster can detect
        # deadlocks that involve both.
        outer = next((claim for claim in enclosing if claim.session is session), session)
        super().__init__(spec, outer.client_id, holds_other_locks=bool(enclosing))
        self.mutexes: LocalMutexes = outer.mutexes  # They serialize the claims under `client_id`.
        self.session: Session = session
        self.wait_ms = wait_ms
        self.is_block = is_block
        self.holds: set[Any] = set()  # There are several if the lock was reentered.
        loop = asyncio.get_running_loop()
        self.granted: asyncio.Future[Lease] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()
        self.settled: asyncio.Future[None] = loop.create_future()
        self._caller_loop = session.caller_loop()
        # The remaining attributes belong to the background thread.
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.is_acquiring = True
        self.is_tracked = False  # Whether the lease is being renewed and watched.
        self.loss_reported = False
        self.abandoned = False  # Set if the client closed before it could release the locks.
        self.ended = asyncio.Event()

    def resolve(self, future: asyncio.Future[T], result: T) -> None:
        """Set the result of one of this claim's futures from the background thread."""
        self._caller_loop.call_soon(_resolve, future, result, None)

    def fail(self, error: Exception) -> None:
        """Fail `granted` from the background thread."""
        self._caller_loop.call_soon(_resolve, self.granted, None, error)

    async def wait_settled(self) -> None:
        """Wait until the claim is settled. After `RELEASE_TIMEOUT_S`, let it finish unattended."""
        loop = asyncio.get_running_loop()
        if loop is not self.settled.get_loop():
            return
        timer = loop.call_later(RELEASE_TIMEOUT_S, _resolve, self.settled, None, None)
        try:
            await self.settled
        finally:
            timer.cancel()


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
        self.movable_claims: dict[Claim, None] = {}
        """The granted claims that belong to generators, which any task may resume."""
        self._background = background
        self._protocol = LockProtocol(
            Cluster(settings, AsyncioTransport(background.now)), timeout_s
        )
        self._renewer = Renewer(self._protocol, background.call_soon)
        # An ordered set, so that simulations are deterministic.
        self._claims: dict[Claim, None] = {}
        self._closing: asyncio.Task[None] | None = None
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
        claim.task = asyncio.create_task(
            self._run_claim(claim), name=f"lock {', '.join(claim.spec.names)}"
        )
        claim.task.add_done_callback(lambda task: self._on_settled(claim, task))

    def _on_settled(self, claim: Claim, task: asyncio.Task[None]) -> None:
        self._claims.pop(claim, None)
        if not claim.abandoned:
            self.unsettled.discard(claim)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            # This is a bug in the client. Do not leave the caller waiting forever.
            log.error("unexpected error in the lock client", exc_info=error)
            claim.fail(error)
            claim.resolve(claim.lost, None)
        claim.resolve(claim.settled, None)

    def _end(self, claim: Claim) -> None:
        claim.ended.set()
        if claim.is_acquiring and claim.task is not None:
            claim.is_acquiring = False
            claim.task.cancel()

    async def _run_claim(self, claim: Claim) -> None:
        """Acquire the locks of a claim, keep them until the claim ends, and release them."""
        started_s = self._background.now()
        try:
            guard = await self._acquire_mutexes(claim)
            try:
                wait_ms = claim.wait_ms
                if wait_ms:
                    # Do not let the remaining wait drop to 0, which would turn LockTimeout into
                    # LockHeld.
                    wait_ms = max(1, wait_ms - int((self._background.now() - started_s) * 1000))
                lease = await self._acquire(claim, wait_ms)
                claim.is_tracked = True
                self._renewer.add(lease, partial(self._check_lease, claim, lease))
                self._check_lease(claim, lease)
                claim.resolve(claim.granted, lease)
                await claim.ended.wait()
                self._untrack_lease(claim, lease)
                await self._protocol.release(lease)
            finally:
                guard.release()
        except LockError as error:
            claim.fail(error)

    async def _acquire_mutexes(self, claim: Claim) -> MutexGuard:
        """Take the local mutexes for a claim, or switch a shareable claim to a new client ID."""
        names = claim.spec.names
        if claim.wait_ms == 0 and not claim.mutexes.are_free(names):
            await self._wait_for_releases(names)
        if claim.spec.is_shareable and not claim.mutexes.are_free(names):
            claim.client_id, claim.mutexes = derive_client_id(self.client_id), LocalMutexes()
        try:
            timeout_s = None if claim.wait_ms is None else claim.wait_ms / 1000
            return await claim.mutexes.acquire(names, timeout_s)
        except TimeoutError:
            if not claim.wait_ms:
                raise LockHeld([]) from None
            raise LockTimeout(f"another task of this client holds {', '.join(names)}") from None

    async def _wait_for_releases(self, names: tuple[str, ...]) -> None:
        """Let the releases of these locks finish, because their callers need not await them."""
        releases = [
            claim.task
            for claim in self._claims
            if claim.task is not None
            and claim.ended.is_set()
            and any(name in claim.spec.types for name in names)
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
            claim.resolve(claim.lost, None)
            if not claim.is_block:  # The caller need not release a lost lock to acquire it again.
                self._end(claim)
        elif lease.expires_s < math.inf:
            remaining_s = max(lease.expires_s - self._background.now(), 0.001)
            loop = asyncio.get_running_loop()
            claim.timer = loop.call_later(remaining_s, self._check_lease, claim, lease)

    def _untrack_lease(self, claim: Claim, lease: Lease) -> None:
        claim.is_tracked = False
        self._renewer.remove(lease)
        if claim.timer is not None:
            claim.timer.cancel()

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
                claim.abandoned = claim.task in unfinished
            for task in [task for task in tasks if task in unfinished]:
                log.warning(
                    "could not release %s before closing; it stays held until its lease, if "
                    "any, expires",
                    task.get_name(),
                )
                task.cancel()
            await asyncio.wait(tasks)
        await self._renewer.close()
        await self._protocol.cluster.close()


def _resolve(future: asyncio.Future[T], result: T, error: Exception | None) -> None:
    if not future.done():
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)
