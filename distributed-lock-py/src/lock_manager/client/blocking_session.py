"""The locks and leases of one blocking client.

The calling thread acquires and releases its locks itself, on plain sockets. The background loop
only renews leases and cleans up after a caller that failed or was interrupted.

An exception from a signal handler can arrive between any two statements, so threads coordinate
without mutexes. A claim reserves the pair of its client ID and each lock name, which is one atomic
dictionary operation. If another claim has such a pair, the new one uses a separate client ID, and
the cluster orders the two like any other clients. A claim keeps its pairs until none of its
requests can still take effect. A delayed request therefore never affects a later hold.
"""

import asyncio
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

from lock_manager.client.claims import CallerClaim
from lock_manager.client.cleanups import Cleanups
from lock_manager.client.cluster import Cluster
from lock_manager.client.errors import Unavailable, client_closed
from lock_manager.client.identity import derive_client_id
from lock_manager.client.leases import Lease, lease_time
from lock_manager.client.ownership import ClientHolds
from lock_manager.client.protocol import LockProtocol
from lock_manager.client.renewal import Renewer
from lock_manager.client.specs import LockSpec
from lock_manager.vendor.nodekit.client.failover import Limits
from lock_manager.vendor.nodekit.client.messages import Request, Response
from lock_manager.vendor.nodekit.client.runtime import forking
from lock_manager.vendor.nodekit.client.runtime.background import Pending, shared_loop
from lock_manager.vendor.nodekit.client.runtime.blocking import run
from lock_manager.vendor.nodekit.client.settings import Settings
from lock_manager.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport
from lock_manager.vendor.nodekit.client.transport.socket_transport import (
    SocketTransport,
    run_inline,
)

CLOSE_POLL_INTERVAL_S = 0.01
MAX_CLEANUP_REQUESTS = 8

log = logging.getLogger(__name__)


class ThreadClaim(CallerClaim):
    """One caller's request for locks.

    Attributes:
        thread_id: The thread that requested the locks.
        reserved_ids: The client IDs under which the claim may have reserved its lock names.
    """

    def __init__(self, session: BlockingSession, spec: LockSpec, *, is_block: bool) -> None:
        super().__init__(spec, session.client_id, is_block=is_block)
        self.session = session
        self.thread_id = threading.get_ident()
        self.reserved_ids: list[str] = []

    def check_canceled(self) -> None:
        """Raise `RuntimeError` if the client was closed while the caller was waiting.

        A waiting thread must poll this check, because a thread cannot be canceled.
        """
        if self.is_ended:
            raise client_closed()


class _BackgroundCluster(Cluster):
    """The cluster as the background loop uses it, with a limit on concurrent cleanup requests.

    A slow cluster makes many callers time out together. Without the limit, the retries of their
    cleanups could keep it overloaded. Keepalives never wait for cleanups.
    """

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, AsyncioTransport(lease_time))
        self._cleanup_slots = asyncio.Semaphore(MAX_CLEANUP_REQUESTS)

    async def send(self, request: Request, limits: Limits) -> Response:
        if request.target == "/keepalive":
            return await super().send(request, limits)
        async with self._cleanup_slots:
            return await super().send(request, limits)


class BlockingSession:
    """The state of a blocking client in one process. Any thread may call its methods."""

    def __init__(self, settings: Settings, *, client_id: str, timeout_s: float) -> None:
        self.client_id = client_id
        self.protocol = LockProtocol(Cluster(settings, SocketTransport(lease_time)), timeout_s)
        self.claims: dict[ThreadClaim, None] = {}  # The unsettled claims, as an ordered set.
        self.holds = ClientHolds()
        self._reservations: dict[tuple[str, str], ThreadClaim] = {}
        self._pid = os.getpid()
        # The remaining attributes are for use on the background loop.
        background_cluster = _BackgroundCluster(settings)
        self._background = LockProtocol(background_cluster, timeout_s)
        self._renewer = Renewer(self._background, self._call_in_background)
        self._cleanups = Cleanups(self._background, self._settle)
        self._uses_background = False
        weakref.finalize(self, _close_in_background, background_cluster, self._pid).atexit = False

    @property
    def is_in_own_process(self) -> bool:
        """False in a forked child, which must leave its parent's locks alone."""
        return os.getpid() == self._pid

    def acquire(self, claim: ThreadClaim, wait_ms: int | None) -> Lease:
        """Acquire the locks of a claim. If this fails in any way, the caller must `abandon` it."""
        self.claims[claim] = None
        while not self._reserve(claim):
            claim.compete_as(derive_client_id(self.client_id))
        lease = run_inline(self.protocol.acquire(claim, wait_ms))
        claim.check_canceled()
        if claim.client_id not in claim.reserved_ids:  # The protocol has switched to a new ID.
            self._reserve(claim)
        self._renewer.add(lease, claim.report_change)
        return lease

    def release(self, claim: ThreadClaim) -> None:
        """Release the locks of a claim. If no node responds soon, continue in the background."""
        lease = claim.lease
        if lease is None or claim.is_ended or not self.is_in_own_process:
            return
        was_lost = lease.lost
        lease.block_ended = claim.is_ended = True
        self._renewer.remove(lease)
        if forking.is_uwsgi_master():  # The background thread must not wake during a fork.
            run(self._renewer.cancel_idle_timers())
        if not was_lost:
            try:
                run_inline(self.protocol.release(lease, keep_trying=False))
            except Unavailable as error:
                log.warning("could not release %s, retrying: %s", claim.description, error)
            else:
                self._settle(claim)
                claim.is_released = True
                claim.report_change()
                return
        self.abandon(claim)

    def abandon(self, claim: ThreadClaim) -> None:
        """End a claim in any state, without waiting. Repeated calls have no further effect."""
        if claim not in self.claims or not self.is_in_own_process:
            return
        claim.is_ended = True
        for hold in list(claim.holds):
            self.holds.discard(hold)
        if claim.lease is not None:
            self._renewer.remove(claim.lease)
            claim.lease.mark_lost()
            claim.is_released = True
            claim.report_change()
        if self.protocol.needs_clean_up(claim):
            self._call_in_background(self._start_cleanup, claim)
            claim.is_abandoned = True
        else:
            self._settle(claim)

    def close(self, timeout_s: float, should_end: Callable[[ThreadClaim], bool]) -> None:
        """End the selected claims, and wait briefly until all ended claims are settled."""
        deadline_s = lease_time() + timeout_s
        waiting = []
        for claim in filter(should_end, list(self.claims)):
            # `acquire` sets the lease and then reads this flag. With the opposite order here, at
            # least one of the two threads abandons the claim.
            claim.is_ended = True
            if claim.lease is not None:
                self.abandon(claim)
            elif claim.thread_id != threading.get_ident():  # `close` in a signal handler.
                waiting.append(claim)
        for claim in waiting:  # Their own threads abandon these claims.
            while claim in self.claims and not claim.is_abandoned and lease_time() < deadline_s:
                time.sleep(CLOSE_POLL_INTERVAL_S)
        timeout_s = max(0.0, deadline_s - lease_time())
        if self._uses_background and not shared_loop().is_current:
            pending = Pending(shared_loop(), self._finish_cleanups(timeout_s))
            pending.start()
            pending.result()
        run_inline(self.protocol.cluster.close())

    def detach_after_fork(self) -> None:
        """Mark all leases as lost, because a forked child holds none of its parent's locks."""
        forking.abandon(self)
        for claim in list(self.claims):
            if claim.lease is not None:
                claim.lease.mark_lost()

    def _reserve(self, claim: ThreadClaim) -> bool:
        """Reserve the claim's lock names under its client ID, and return whether all were free."""
        claim.reserved_ids.append(claim.client_id)
        for name in claim.spec.names:
            if self._reservations.setdefault((claim.client_id, name), claim) is not claim:
                return False
        return True

    def _settle(self, claim: ThreadClaim) -> None:
        for client_id in claim.reserved_ids:
            for name in claim.spec.names:
                if self._reservations.get((client_id, name)) is claim:
                    self._reservations.pop((client_id, name), None)
        self.claims.pop(claim, None)

    def _call_in_background(self, function: Callable[..., object], *args: Any) -> None:
        try:
            background = shared_loop()
        except RuntimeError as error:  # Python starts no threads during shutdown.
            log.warning("leases cannot be renewed: %s", error)
            return
        self._uses_background = True
        background.call_soon(function, *args)

    # Called on the background loop

    def _start_cleanup(self, claim: ThreadClaim) -> None:
        if claim in self.claims:
            self._cleanups.start(claim)

    async def _finish_cleanups(self, timeout_s: float) -> None:
        """Wait for the cleanups, and disconnect if no claim remains."""
        if self._cleanups.tasks:
            await asyncio.wait(list(self._cleanups.tasks.values()), timeout=timeout_s)
        for claim in self._cleanups.tasks:
            log.warning(
                "could not release %s before closing; it stays held until a node responds or its "
                "lease, if any, expires",
                claim.description,
            )
        if not self.claims:
            await self._background.cluster.close()


def _close_in_background(cluster: Cluster, pid: int) -> None:
    """Close the background connections of a client that was garbage collected without `close`."""
    if cluster.has_responded and os.getpid() == pid:
        Pending(shared_loop(), cluster.close()).start()
