"""The locks and leases of one open client.

Each `async with client.lock(...)` creates a claim, which represents that block's request for locks.
A task in the background thread handles the claim from start to finish: it takes the local mutex,
acquires the lock, waits for the block to end and releases the lock. The local mutex keeps tasks
that share a client ID from holding the same lock together.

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
import secrets
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count, groupby
from typing import Any, NamedTuple, TypeVar

from lock_manager.client.background import BackgroundLoop, CallerLoop
from lock_manager.client.cluster import MAX_BACKOFF_S, MIN_BACKOFF_S, Cluster, Reply
from lock_manager.client.errors import (
    LeaseLost,
    LockError,
    LockHeld,
    LockTimeout,
    Unavailable,
    raise_for_response,
)
from lock_manager.client.local_mutex import LocalMutexes, MutexGuard

KEEPALIVES_PER_LEASE = 3
# The bounds on how long one keepalive is retried. The upper bound is low because leases that are
# granted in the meantime are not renewed until the next keepalive.
MIN_KEEPALIVE_TIMEOUT_S = 0.05
MAX_KEEPALIVE_TIMEOUT_S = 1.0
# Even locks without a lease are checked this often, because an operator may release them.
MAX_KEEPALIVE_INTERVAL_S = 10.0
RELEASE_TIMEOUT_S = 5.0
# How long `close` waits for releases if all remaining locks are already lost.
LOST_RELEASE_TIMEOUT_S = 0.5
MAX_KEEPALIVE_TOKENS = 500  # This keeps a keepalive below 1 MiB, even with the longest names.

log = logging.getLogger(__name__)
T = TypeVar("T")


class ClientIdentity(NamedTuple):
    """A client ID, with the local mutexes that serialize the claims made under it."""

    client_id: str
    mutexes: LocalMutexes


class Lease:
    """A grant, and the time until which it is certainly valid.

    The background thread updates the lease, and any thread may read it. `lost` reads the clock, so
    it is accurate even before the caller has been notified.
    """

    def __init__(
        self,
        owner: str,
        grant: Mapping[str, Any],
        ttl_ms: int | None,
        clock: Callable[[], float],
    ) -> None:
        self.owner = owner  # The client ID under which the locks are held.
        self.token: int = grant["fencing_token"]
        self.tokens = _tokens_by_name(grant)
        self.duration_s = math.inf if ttl_ms is None else ttl_ms / 1000
        self.expires_s = math.inf
        self.renew_at_s = 0.0
        self.block_ended = False  # Once the caller's block has ended, expiry is no longer a loss.
        self._clock = clock
        self._lost = False

    @property
    def lost(self) -> bool:
        """Whether the lease has expired or was reported as lost."""
        if self._clock() >= self.expires_s:
            self.mark_lost()  # A late keepalive response must not revive it.
        return self._lost

    def mark_lost(self) -> None:
        """Mark the lease as lost, unless the block has already ended."""
        if not self.block_ended:
            self._lost = True

    def mark_not_held(self) -> None:
        """Record that the cluster rejected the release because the lock was not held.

        If the lease had not expired, an operator must have released the lock without the block
        noticing, so this counts as a loss.
        """
        if self._clock() < self.expires_s:
            self._lost = True

    def extend(self, sent_s: float, remaining_s: float) -> None:
        """Record that `remaining_s` was left on the lease at some time after `sent_s`."""
        if not self.lost:
            self.expires_s = sent_s + remaining_s
            self.renew_at_s = sent_s + min(
                self.duration_s / KEEPALIVES_PER_LEASE, MAX_KEEPALIVE_INTERVAL_S
            )


class Claim:
    """One `async with` block's request for locks, and the futures that report its progress.

    A claim is created on the caller's event loop, to which its futures belong.
    """

    def __init__(
        self,
        names: tuple[str, ...],
        fields: Mapping[str, Any],
        wait_ms: int,
        ttl_ms: int | None,
        *,
        identity: ClientIdentity,
        is_shareable: bool,
        holds_other_locks: bool,
        caller: CallerLoop,
    ) -> None:
        self.names = names
        self.fields = fields  # The part of the acquire request that describes the locks.
        self.wait_ms = wait_ms
        self.ttl_ms = ttl_ms
        self.identity = identity
        # Whether other tasks may hold one of its locks at the same time.
        self.is_shareable = is_shareable
        # Whether the caller holds a lock while it waits for this one.
        self.holds_other_locks = holds_other_locks
        loop = asyncio.get_running_loop()
        self.granted: asyncio.Future[Lease] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()
        self.settled: asyncio.Future[None] = loop.create_future()
        self._caller = caller
        # The remaining attributes belong to the background thread.
        self.task: asyncio.Task[None] | None = None
        self.lease: Lease | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.is_acquiring = True
        self.loss_reported = False
        self.abandoned = False  # Set if the client closed before it could release the locks.
        self.ended = asyncio.Event()

    def resolve(self, future: asyncio.Future[T], result: T) -> None:
        """Set the result of one of this claim's futures from the background thread."""
        self._caller.call_soon(_resolve, future, result, None)

    def fail(self, error: Exception) -> None:
        """Fail `granted` from the background thread."""
        self._caller.call_soon(_resolve, self.granted, None, error)

    async def wait_settled(self, timeout_s: float) -> None:
        """Wait on the caller's loop until the claim is settled or the timeout expires."""
        loop = asyncio.get_running_loop()
        timer = loop.call_later(timeout_s, _resolve, self.settled, None, None)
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
        self,
        background: BackgroundLoop,
        urls: Sequence[str],
        *,
        client_id: str,
        retry_timeout_s: float,
        ssl: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self.identity = ClientIdentity(client_id, LocalMutexes())
        self.closed = False
        self.unsettled: set[Claim] = set()
        """The claims that may still have a request in flight, even after `close`."""
        self._background = background
        self._cluster = Cluster(urls, background.now, ssl, token)
        self._retry_timeout_s = retry_timeout_s
        self._request_counter = count(1)
        self._id = secrets.token_hex(8)  # Makes request IDs unique across sessions.
        # An ordered set, so that simulations are deterministic.
        self._claims: dict[Claim, None] = {}
        self._keepalive_task: asyncio.Task[None] | None = None
        self._next_keepalive_s = math.inf
        self._new_lease = asyncio.Event()  # Set if a new lease needs an earlier keepalive.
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
        claim.task = asyncio.create_task(self._run_claim(claim), name=f"lock {claim.names}")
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
                waited_ms = int((self._background.now() - started_s) * 1000)
                # Do not let the remaining wait drop to 0, which would turn LockTimeout into
                # LockHeld.
                remaining_wait_ms = max(1, claim.wait_ms - waited_ms) if claim.wait_ms else 0
                lease = await self._acquire(claim, remaining_wait_ms)
                self._track_lease(claim, lease)
                claim.resolve(claim.granted, lease)
                await claim.ended.wait()
                self._untrack_lease(claim)
                if not await self._release_tokens(lease.owner, lease.tokens):
                    lease.mark_not_held()
            finally:
                guard.release()
        except LockError as error:
            claim.fail(error)

    async def _acquire_mutexes(self, claim: Claim) -> MutexGuard:
        """Take the local mutexes for a claim, or switch a shareable claim to a new client ID."""
        if claim.is_shareable and not claim.identity.mutexes.are_free(claim.names):
            claim.identity = ClientIdentity(
                derive_client_id(self.identity.client_id), LocalMutexes()
            )
        try:
            return await claim.identity.mutexes.acquire(claim.names, claim.wait_ms / 1000)
        except TimeoutError:
            if not claim.wait_ms:
                raise LockHeld([]) from None
            raise LockTimeout(f"another task of this client holds {claim.names}") from None

    def _new_request_id(self) -> str:
        """Return a new request ID, which all retries of the request must use."""
        return f"{self._id}.{next(self._request_counter)}"

    async def _acquire(self, claim: Claim, wait_ms: int) -> Lease:
        """Send the acquire request and return the lease. Clean up on the cluster if it fails."""
        started_s = self._background.now()
        acquire_body = {
            **claim.fields,
            "client_id": claim.identity.client_id,
            "request_id": self._new_request_id(),
            "wait_ms": wait_ms,
        }
        if claim.ttl_ms is not None:
            acquire_body["ttl_ms"] = claim.ttl_ms
        try:
            reply = await self._cluster.request(
                "/acquire",
                acquire_body,
                wait_s=wait_ms / 1000,
                retry_timeout_s=self._retry_timeout_s,
            )
            lease = await self._begin_lease(claim, reply) if reply.status == 200 else None
        except asyncio.CancelledError:
            await self._abort_acquire(claim.names, acquire_body)
            raise
        except Unavailable as error:
            claim.is_acquiring = False
            claim.fail(error)  # Report it now, because aborting may take a long time.
            if not error.definite:
                await self._abort_acquire(claim.names, acquire_body)
            raise
        if reply.body.get("status") == "deadlock" and not claim.holds_other_locks:
            # The cluster treats all tasks that share a client ID as one client. This task holds no
            # locks, so the cycle involves locks of other tasks and is not a real deadlock. Retry
            # under a separate client ID.
            claim.identity = ClientIdentity(
                derive_client_id(self.identity.client_id), claim.identity.mutexes
            )
            claim.holds_other_locks = True  # Do not retry a second time.
            waited_ms = (self._background.now() - started_s) * 1000
            return await self._acquire(claim, max(1, wait_ms - int(waited_ms)))
        claim.is_acquiring = False
        if lease is None:
            await self._release_remaining(claim.names, acquire_body, reply)
            raise_for_response(reply.status, reply.body)
        if lease.lost:
            await self._release_tokens(lease.owner, lease.tokens)
            raise LeaseLost(f"lost the lease on {', '.join(claim.names)}")
        return lease

    async def _begin_lease(self, claim: Claim, reply: Reply) -> Lease:
        """Create the lease for a grant.

        The lease started at some point between the request and the response, so the client counts
        it from the request. After a long wait, that would leave little or no time, so the lease is
        renewed first. If the renewal fails, the lease is marked as lost.
        """
        clock = self._background.now
        lease = Lease(claim.identity.client_id, reply.body, claim.ttl_ms, clock)
        remaining_ms = reply.body["expires_in_ms"]
        remaining_s = math.inf if remaining_ms is None else remaining_ms / 1000
        if clock() - reply.sent_s < remaining_s / 2:
            lease.extend(reply.sent_s, remaining_s)
            return lease
        try:
            await self._renew([lease], retry_timeout_s=min(lease.duration_s, self._retry_timeout_s))
        except LockError as error:
            log.warning("keepalive failed: %s", error)
            lease.mark_lost()
        return lease

    # Releasing

    async def _release_tokens(self, owner: str, tokens: Mapping[str, int]) -> bool:
        """Release the locks in `tokens`, and return whether all of them were still held.

        Each release includes its fencing token, so a delayed release cannot affect a later grant of
        the same lock.
        """
        all_held = True
        for name, token in tokens.items():
            reply = await self._release(owner, name, fencing_token=token)
            all_held = all_held and reply.status != 409
        return all_held

    async def _release_remaining(
        self, names: tuple[str, ...], acquire_body: Mapping[str, Any], rejection: Reply
    ) -> None:
        """Release the rest of a multi-lock grant if part of it was lost before it was delivered."""
        if rejection.body.get("status") == "lost":
            for name in sorted(set(names).difference(rejection.body.get("lost", ()))):
                await self._release(acquire_body["client_id"], name)

    async def _abort_acquire(self, names: tuple[str, ...], acquire_body: dict[str, Any]) -> None:
        """Abort an acquire whose outcome is unknown.

        First send a release with the acquire's own request ID. This consumes the ID, so any copy of
        the acquire that arrives later has no effect.

        If the acquire arrived first, the release fails with 422 (request ID reused). The acquire
        then either has a result, or keeps waiting until the leader notices that its connections are
        closed. Resend the acquire to get its result, and release whatever was granted.
        """
        owner, request_id = acquire_body["client_id"], acquire_body["request_id"]
        timeout_s = MIN_BACKOFF_S
        while (reply := await self._release(owner, names[0], request_id)).status == 422:
            try:
                acquire_reply = await self._cluster.request(
                    "/acquire", acquire_body, retry_timeout_s=timeout_s
                )
            except Unavailable:
                timeout_s = min(timeout_s * 2, MAX_BACKOFF_S)
                continue
            if acquire_reply.status == 200:
                await self._release_tokens(owner, _tokens_by_name(acquire_reply.body))
            await self._release_remaining(names, acquire_body, acquire_reply)
            return
        if reply.status == 200:
            # The acquire succeeded so long ago that its request ID has expired. Release the
            # remaining locks as well.
            for name in names[1:]:
                await self._release(owner, name)

    async def _release(self, owner: str, name: str, request_id: str = "", **extra: int) -> Reply:
        """Release a lock, and retry for as long as the outcome is unknown."""
        request_id = request_id or self._new_request_id()
        release_body = {"lock_name": name, "client_id": owner, "request_id": request_id, **extra}
        while True:
            try:
                reply = await self._cluster.request(
                    "/release", release_body, retry_timeout_s=RELEASE_TIMEOUT_S
                )
            except Unavailable as error:
                log.warning("could not release %s, retrying: %s", name, error)
                continue
            # 409 (lock not held) and 422 (request ID reused) are expected, so they are not logged.
            if reply.status not in (200, 409, 422):
                log.warning("could not release %s: %s", name, reply.body.get("error"))
            return reply

    # Leases

    def _track_lease(self, claim: Claim, lease: Lease) -> None:
        """Start renewing a lease and watching for its loss."""
        claim.lease = lease
        self._check_lease(claim, lease)
        if lease.renew_at_s < self._next_keepalive_s:
            self._new_lease.set()
        if self._keepalive_task is None:
            self._keepalive_task = asyncio.create_task(self._keep_alive(), name="lock keepalive")

    def _check_lease(self, claim: Claim, lease: Lease) -> None:
        """Report the lease if it is lost, or else check it again at its expiry time."""
        if lease.lost:
            self._untrack_lease(claim)
            claim.loss_reported = True
            claim.resolve(claim.lost, None)
        elif lease.expires_s < math.inf:
            remaining_s = max(lease.expires_s - self._background.now(), 0.001)
            loop = asyncio.get_running_loop()
            claim.timer = loop.call_later(remaining_s, self._check_lease, claim, lease)

    def _untrack_lease(self, claim: Claim) -> None:
        claim.lease = None
        if claim.timer is not None:
            claim.timer.cancel()

    async def _keep_alive(self) -> None:
        """Renew all leases together whenever the earliest one is due."""
        while True:
            leases = [claim.lease for claim in self._claims if claim.lease is not None]
            self._next_keepalive_s = min((lease.renew_at_s for lease in leases), default=math.inf)
            pause_s = self._next_keepalive_s - self._background.now()
            if pause_s > 0:
                self._new_lease.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if pause_s == math.inf else pause_s):
                        await self._new_lease.wait()
                continue
            interval_s = min(lease.duration_s for lease in leases) / KEEPALIVES_PER_LEASE
            retry_timeout_s = min(max(interval_s, MIN_KEEPALIVE_TIMEOUT_S), MAX_KEEPALIVE_TIMEOUT_S)
            try:
                async with asyncio.TaskGroup() as keepalives:
                    for group in _keepalive_groups(leases):
                        keepalives.create_task(self._renew(group, retry_timeout_s=retry_timeout_s))
            except* Unavailable as errors:  # Retry immediately, because the leases are running out.
                log.warning("keepalive failed: %s", errors.exceptions[0])
            except* LockError as errors:
                log.warning("keepalive failed: %s", errors.exceptions[0])
                await asyncio.sleep(MAX_BACKOFF_S)
            for claim in self._claims:
                if claim.lease is not None and claim.lease.lost:
                    self._check_lease(claim, claim.lease)

    async def _renew(self, leases: Sequence[Lease], *, retry_timeout_s: float) -> None:
        """Renew leases that have the same owner, and mark those that were lost.

        The request lists the fencing tokens. The response therefore concerns exactly these holds,
        regardless of what else the client acquired or lost, or how long it was suspended.
        """
        tokens = {name: token for lease in leases for name, token in lease.tokens.items()}
        keepalive_body = {"client_id": leases[0].owner}
        reply = await self._cluster.request(
            "/keepalive",
            {**keepalive_body, "fencing_tokens": tokens},
            retry_timeout_s=retry_timeout_s,
        )
        if reply.status == 400:  # Nodes of the first release reject fencing_tokens, so omit it.
            reply = await self._cluster.request(
                "/keepalive", keepalive_body, retry_timeout_s=retry_timeout_s
            )
        if reply.status not in (200, 409):
            raise_for_response(reply.status, reply.body)
        lost_names = set(reply.body.get("lost", ()))
        for lease in leases:
            if lost_names.intersection(lease.tokens):
                lease.mark_lost()
            else:
                lease.extend(reply.sent_s, lease.duration_s)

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
            if claim.lease is not None:
                claim.lease.mark_lost()
                self._check_lease(claim, claim.lease)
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
        if self._keepalive_task is not None:
            self._keepalive_task.cancel()
            await asyncio.gather(self._keepalive_task, return_exceptions=True)
        await self._cluster.close()


def _resolve(future: asyncio.Future[T], result: T, error: Exception | None) -> None:
    if not future.done():
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)


def _tokens_by_name(body: Mapping[str, Any]) -> dict[str, int]:
    """Return the fencing tokens in an acquire response, by lock name."""
    return {grant["lock_name"]: grant["fencing_token"] for grant in body.get("locks", (body,))}


def _keepalive_groups(leases: Sequence[Lease]) -> Iterator[list[Lease]]:
    """Split leases into groups that have one owner and fit in one keepalive."""
    by_owner = sorted(leases, key=lambda lease: lease.owner)
    for _, owner_leases in groupby(by_owner, lambda lease: lease.owner):
        group: list[Lease] = []
        token_count = 0
        for lease in owner_leases:
            if token_count + len(lease.tokens) > MAX_KEEPALIVE_TOKENS:
                yield group
                group, token_count = [], 0
            group.append(lease)
            token_count += len(lease.tokens)
        yield group


def derive_client_id(client_id: str) -> str:
    """Return a new client ID with `client_id` as its prefix, within the length limit."""
    # IDs are limited to 256 bytes, so leave space for the suffix.
    prefix = client_id.encode()[:200].decode(errors="ignore")
    return f"{prefix}.{secrets.token_hex(4)}"
