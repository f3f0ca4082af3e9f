"""The locks and leases of one open asyncio client.

The calling task acquires and releases its locks itself, on its own event loop. A change of thread
would cost more than the request. The background thread renews the leases, and settles each claim
that its caller cannot settle: one that was canceled or lost, one whose release is not awaited, and
one whose loop is blocked.

Tasks share a client ID, so a local mutex keeps them from holding the same lock together. A claim
keeps the mutex until it is settled. A delayed request therefore never affects a later claim.

A claim on a shared lock or a semaphore does not wait for the local mutex. If the mutex is taken,
the claim uses a separate client ID, so that the cluster treats it as a separate holder. A claim
whose caller holds other locks does the same, because deadlock detection must see its wait.
"""

import asyncio
import logging
import math
from collections.abc import Iterable
from functools import partial
from typing import Any

from lock_manager.client.background import CallerLoop, ClientThread
from lock_manager.client.claims import CallerClaim
from lock_manager.client.cleanups import Cleanups
from lock_manager.client.cluster import Cluster
from lock_manager.client.errors import (
    LockError,
    LockHeld,
    LockTimeout,
    Unavailable,
    client_closed,
)
from lock_manager.client.identity import derive_client_id
from lock_manager.client.leases import Lease
from lock_manager.client.local_mutex import LocalMutexes
from lock_manager.client.ownership import ClientHolds
from lock_manager.client.protocol import RELEASE_TIMEOUT_S, LockProtocol
from lock_manager.client.renewal import Renewer
from lock_manager.client.specs import LockSpec
from lock_manager.client.watchdog import Watchdog
from lock_manager.vendor.nodekit.client.settings import Settings
from lock_manager.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport
from lock_manager.vendor.nodekit.system.tasks import set_result_if_pending

# How long `close` waits for releases if all remaining locks are already lost.
LOST_RELEASE_TIMEOUT_S = 0.5

log = logging.getLogger(__name__)


class Claim(CallerClaim):
    """One task's request for locks.

    Attributes:
        caller_loop: The event loop on which the claim was created.
        mutexes: The mutexes that serialize the claims under `client_id`.
        has_mutexes: Whether the claim has taken them for its locks.
        task: The task that is acquiring the locks, until that has succeeded or failed.
        was_interrupted: Whether the client has canceled that task, because it was closed.
    """

    has_mutexes = was_interrupted = False

    def __init__(
        self, session: Session, spec: LockSpec, task: asyncio.Task[Any] | None, *, is_block: bool
    ) -> None:
        super().__init__(spec, session.client_id, is_block=is_block)
        self.session = session
        self.mutexes = session.mutexes
        self.task = task
        self.caller_loop = session.caller_loop(task)

    def nest_in(self, outer: CallerClaim) -> None:
        """Use the ID of the caller's first claim, and the mutexes that belong to that ID."""
        super().nest_in(outer)
        if isinstance(outer, Claim):
            self.mutexes = outer.mutexes

    async def confirm(self, protocol: LockProtocol, lease: Lease) -> None:
        """Let the background thread renew a late grant, because this loop may be blocked again."""
        self.session.confirm(self, lease)
        await self.wait_until(lambda: lease.expires_s < math.inf or lease.lost, math.inf)

    def interrupt(self) -> None:
        """Stop the acquire if it is still in progress. Call this on `caller_loop`."""
        if self.task is not None:
            self.was_interrupted = self.task.cancel()

    async def wait_released(self, timeout_s: float) -> None:
        """Wait until the claim is settled. After the timeout, let it finish unattended."""
        if not self.is_released:
            await self.wait_until(lambda: self.is_released, timeout_s)


class Session:
    """The state of an open client. Any thread may call its public methods.

    Attributes:
        unsettled: An ordered set of the claims that are not settled. After `close`, it contains
            those that may still hold locks or have a request in flight.
    """

    def __init__(
        self, background: ClientThread, settings: Settings, *, client_id: str, timeout_s: float
    ) -> None:
        self.client_id = client_id
        self.mutexes = LocalMutexes()
        self.unsettled: dict[Claim, bool] = {}
        self.holds = ClientHolds()
        self._is_closed = False
        self._ending: dict[Claim, None] = {}  # The unsettled claims that have ended.
        self._caller: CallerLoop | None = None  # Cached for the most recent caller.
        self._background = background
        transport = AsyncioTransport(background.now, home_loop=asyncio.get_running_loop())
        # Renewals need the list of members even if the caller blocks its loop after the grant.
        discover = partial(background.call_soon, self._start_discovery)
        self._protocol = LockProtocol(Cluster(settings, transport, discover), timeout_s)
        self._background_protocol = LockProtocol(
            Cluster(settings, AsyncioTransport(background.now)), timeout_s
        )
        self._renewer = Renewer(self._background_protocol, background.call_soon)
        self._cleanups = Cleanups(self._background_protocol, self._settle)
        self._watchdog = Watchdog(background, self._background_protocol.cluster, self.abandon)
        self._closing: asyncio.Task[None] | None = None

    def caller_loop(self, task: asyncio.Task[Any] | None = None) -> CallerLoop:
        """Return the running event loop. Passing the current task saves a system call."""
        caller, loop = self._caller, task.get_loop() if task else asyncio.get_running_loop()
        if caller is None or caller.loop is not loop:
            caller = self._caller = CallerLoop()
        return caller

    def _start_discovery(self) -> None:
        if not self._is_closed:
            self._background_protocol.cluster.start_discovery()

    # Acquiring

    async def acquire(self, claim: Claim, wait_ms: int | None) -> Lease:
        """Acquire the locks of a claim. If that fails or is canceled, leave nothing behind."""
        task = claim.task
        cancel_count = 0 if task is None else task.cancelling()
        # `_close` sets its flag before it reads the claims, so one of the two sees the other.
        self.unsettled[claim] = True
        self._watchdog.watch(claim, claim.caller_loop)
        try:
            self._check_open()
            if not claim.mutexes.try_acquire(claim.spec.names):
                wait_ms = await self._wait_for_mutexes(claim, wait_ms)
            claim.has_mutexes = True
            lease = await self._protocol.acquire(claim, wait_ms)
            claim.task = None
            self._check_open()
        except BaseException as error:
            claim.task = None
            is_ordinary = isinstance(error, LockError | asyncio.CancelledError)
            if is_ordinary and not self._protocol.needs_clean_up(claim):
                self._settle(claim)
            else:
                self.abandon(claim)
            if task is not None and claim.was_interrupted and task.uncancel() <= cancel_count:
                raise client_closed() from None
            if is_ordinary and not isinstance(error, Unavailable):
                await claim.wait_released(RELEASE_TIMEOUT_S)
            raise
        self._watchdog.forget(claim)
        self._renewer.add(lease, partial(self._on_lost, claim))
        return lease

    def confirm(self, claim: Claim, lease: Lease) -> None:
        """Renew a late grant on the background thread, and from then on keep renewing it."""

        async def confirm() -> None:
            await self._background_protocol.confirm(lease)
            if not (claim.is_ended or lease.lost):
                self._renewer.add(lease, claim.report_change)
            claim.report_change()

        transport = self._background_protocol.cluster.transport
        self._background.call_soon(lambda: transport.spawn(confirm()))

    def _check_open(self) -> None:
        if self._is_closed:
            raise client_closed()

    async def _wait_for_mutexes(self, claim: Claim, wait_ms: int | None) -> int | None:
        """Take the local mutexes for a claim, or switch the claim to a new client ID.

        Returns:
            The remaining part of the claim's wait.
        """
        names = claim.spec.names
        if wait_ms == 0:  # Let earlier releases finish, because their callers need not await them.
            is_unrelated = frozenset(names).isdisjoint
            ending = [each for each in list(self._ending) if not is_unrelated(each.spec.names)]
            await self._wait_for_releases(ending, RELEASE_TIMEOUT_S)
        claim.prepare_wait()
        can_deadlock = wait_ms != 0 and claim.holding is not None and claim.holding.own
        if (claim.spec.is_shareable or can_deadlock) and not claim.mutexes.are_free(names):
            claim.compete_as(derive_client_id(self.client_id))
            claim.mutexes = LocalMutexes()
        try:
            remaining_s = await claim.mutexes.acquire(
                names, math.inf if wait_ms is None else wait_ms / 1000
            )
        except TimeoutError:
            if not wait_ms:
                raise LockHeld([], ", ".join(names)) from None
            raise LockTimeout(f"another task of this client holds {', '.join(names)}") from None
        # Do not let the remaining wait drop to 0, which would turn LockTimeout into LockHeld.
        return wait_ms and max(1, round(remaining_s * 1000))

    async def _wait_for_releases(self, claims: Iterable[Claim], timeout_s: float) -> None:
        deadline_s = self._background.now() + timeout_s
        for claim in claims:
            if (remaining_s := deadline_s - self._background.now()) > 0:
                await claim.wait_released(remaining_s)

    # Releasing

    def end(self, claim: Claim) -> Lease | None:
        """Stop renewing a claim. Return the lease to pass to `release`, unless it is lost."""
        lease = claim.lease
        if lease is None or lease.lost:
            self.abandon(claim)
            return None
        lease.block_ended = claim.is_ended = True
        self._renewer.remove(lease)
        self._ending[claim] = None
        self._watchdog.watch(claim, None)
        return lease

    async def release(self, claim: Claim, lease: Lease) -> None:
        """Release an ended claim. If no node responds soon, continue in the background."""
        deadline_s = self._background.now() + RELEASE_TIMEOUT_S
        if not (claim.is_abandoned or claim.is_released):
            self._watchdog.watch(claim, self.caller_loop())
            try:
                await self._protocol.release(lease, keep_trying=False)
                self._settle(claim)
                return
            except BaseException as error:
                self.abandon(claim)
                if not isinstance(error, Unavailable):
                    raise
                log.warning("could not release %s, retrying: %s", claim.description, error)
        await claim.wait_released(deadline_s - self._background.now())

    def abandon(self, claim: Claim) -> None:
        """Have the background thread settle a claim. This takes no mutex, to suit finalizers."""
        self._watchdog.forget(claim)
        if not (claim.is_abandoned or claim.is_released):
            claim.is_ended = claim.is_abandoned = True
            self._ending[claim] = None
            self._background.call_soon(self._start_cleanup, claim)

    def _start_cleanup(self, claim: Claim) -> None:
        if claim.lease is not None:
            self._renewer.remove(claim.lease)
        if claim in self.unsettled:
            self._cleanups.start(claim)
        else:
            self._ending.pop(claim, None)

    def _settle(self, claim: Claim) -> None:
        claim.is_ended = claim.is_released = True
        self._ending.pop(claim, None)
        self._watchdog.forget(claim)
        if self.unsettled.pop(claim, False):  # The caller and the background thread may both try.
            claim.close_request()
            if claim.has_mutexes:
                claim.mutexes.release(claim.spec.names)
            for hold in list(claim.holds):  # The caller may never release a lost hold.
                self.holds.discard(hold)
            claim.report_change()

    def _on_lost(self, claim: Claim) -> None:
        claim.report_change()
        # A block ends its own claim once it has been canceled. Other callers need not release a
        # lost lock to acquire it again.
        if not claim.is_block:
            self.abandon(claim)

    # Closing

    async def close(self) -> None:
        """Mark the locks of running blocks as lost, release all locks and stop the thread."""
        caller = self.caller_loop()
        closed: asyncio.Future[None] = caller.loop.create_future()

        def start_closing() -> None:
            self._closing = asyncio.create_task(self._close())
            self._closing.add_done_callback(
                lambda _: caller.call_soon(set_result_if_pending, closed, None)
            )
            self._closing.add_done_callback(lambda _: self._background.stop())

        self._background.call_soon(start_closing)
        try:
            await closed
            self._background.join()
        finally:
            await self._protocol.cluster.close()

    def detach_after_fork(self) -> None:
        """Mark all leases as lost, because a forked child holds none of its parent's locks."""
        self._is_closed = True
        self._background.disconnect_after_fork()
        for claim in list(self.unsettled):
            if claim.lease is not None:
                claim.lease.mark_lost()

    async def _close(self) -> None:
        """End all claims on the background thread, wait briefly for them, and disconnect."""
        self._is_closed = True
        claims = list(self.unsettled)
        are_lost = all(claim.is_lost for claim in claims)
        for claim in claims:
            if claim.task is not None:
                claim.is_ended = True
                claim.caller_loop.call_soon(claim.interrupt)
            elif claim.lease is not None and not claim.is_ended:
                claim.lease.mark_lost()  # The lease will no longer be renewed.
                self._on_lost(claim)
        await self._renewer.close()
        await self._wait_for_releases(
            claims, LOST_RELEASE_TIMEOUT_S if are_lost else RELEASE_TIMEOUT_S
        )
        for claim in list(self.unsettled):
            log.warning(
                "could not release lock %s before closing; it stays held until its lease, if any, "
                "expires",
                claim.description,
            )
            claim.is_released = True
            claim.report_change()
        if tasks := list(self._cleanups.tasks.values()):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        await self._background_protocol.cluster.close()
