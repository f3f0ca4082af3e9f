"""The locks and leases of one open client.

Each `async with client.lock(...)` creates a claim. A task in the background thread handles the
claim from start to finish: it takes the local mutex, acquires the lock, waits for the block to end
and releases the lock.

The caller may be canceled at any time. The task still settles the claim with the cluster, and only
then passes the local mutex on. A delayed request therefore never affects the hold of a later claim.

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

from lock_manager.client.background import Background, Program
from lock_manager.client.cluster import BACKOFF_S, Cluster, Reply
from lock_manager.client.errors import (
    LeaseLost,
    LockError,
    LockHeld,
    LockTimeout,
    Unavailable,
    refuse,
)
from lock_manager.client.local_mutex import Turn, Turns

KEEPALIVES_PER_LEASE = 3
# The bounds on retrying one keepalive. The next one also covers leases granted in the meantime.
KEEPALIVE_PERSIST_S = (0.05, 1.0)
# Even holds without a lease are checked this often, because an operator may release them.
LOOK_AFTER_S = 10.0
RELEASE_PERSIST_S = 5.0
LOST_PERSIST_S = 0.5  # The time allowed on closing to release locks that are already lost.
MOST_TOKENS = 500  # This keeps a keepalive below 1 MiB, even with the longest names.

log = logging.getLogger(__name__)
T = TypeVar("T")


class Actor(NamedTuple):
    """A client ID, with the local mutexes that serialize the claims made under it."""

    client_id: str
    turns: Turns


class Lease:
    """A grant, and the time until which it is certainly valid.

    The background thread updates the lease, and any thread may read it. `lost` reads the clock, so
    it is accurate even before the caller has been notified.
    """

    def __init__(
        self,
        owner: str,
        answer: Mapping[str, Any],
        ttl_ms: int | None,
        seconds: Callable[[], float],
    ) -> None:
        self.owner = owner  # The client ID under which the locks are held.
        self.token: int = answer["fencing_token"]
        self.tokens = _tokens(answer)
        self.length_s = math.inf if ttl_ms is None else ttl_ms / 1000
        self.until_s = math.inf
        self.keep_at_s = 0.0
        self.over = False  # Once the block has ended, expiry no longer counts as a loss.
        self._seconds = seconds
        self._lost = False

    @property
    def lost(self) -> bool:
        """Whether the lease has expired or was reported as lost."""
        if self._seconds() >= self.until_s:
            self.lose()  # A late keepalive response must not revive it.
        return self._lost

    def lose(self) -> None:
        """Mark the lease as lost, unless the block has already ended."""
        if not self.over:
            self._lost = True

    def was_gone(self) -> None:
        """Record that the release found no hold.

        If the lease had not expired, an operator must have released the lock without the block
        noticing, so this counts as a loss.
        """
        if self._seconds() < self.until_s:
            self._lost = True

    def lasts(self, sent_s: float, remains_s: float) -> None:
        """Record that `remaining_s` was left on the lease at some time after `sent_s`."""
        if not self.lost:
            self.until_s = sent_s + remains_s
            self.keep_at_s = sent_s + min(self.length_s / KEEPALIVES_PER_LEASE, LOOK_AFTER_S)


class Claim:
    """One `async with` block's request for locks, and the futures that report its progress.

    A claim is created on the caller's event loop, to which its futures belong.
    """

    def __init__(
        self,
        names: tuple[str, ...],
        ask: Mapping[str, Any],
        wait_ms: int,
        ttl_ms: int | None,
        *,
        actor: Actor,
        shares: bool,
        holds_more: bool,
        program: Program,
    ) -> None:
        self.names = names
        self.ask = ask
        self.wait_ms = wait_ms
        self.ttl_ms = ttl_ms
        self.actor = actor
        self.shares = shares  # Whether other tasks may hold one of its locks at the same time.
        self.holds_more = holds_more  # Whether the caller holds a lock while it waits for this one.
        loop = asyncio.get_running_loop()
        self.granted: asyncio.Future[Lease] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()
        self.settled: asyncio.Future[None] = loop.create_future()
        self._program = program
        # The remaining attributes belong to the background thread.
        self.job: asyncio.Task[None] | None = None
        self.lease: Lease | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.enters = True
        self.told_lost = False
        self.given_up = False  # Set if the client closed before it could release the locks.
        self.over = asyncio.Event()

    def tell(self, future: asyncio.Future[T], result: T) -> None:
        """Set the result of one of this claim's futures from the background thread."""
        self._program.call(_resolve, future, result, None)

    def refuse(self, error: Exception) -> None:
        """Fail `granted` from the background thread."""
        self._program.call(_resolve, self.granted, None, error)

    async def wait_settled(self, within_s: float) -> None:
        """Wait on the caller's loop until the claim is settled or the timeout expires."""
        loop = asyncio.get_running_loop()
        timer = loop.call_later(within_s, _resolve, self.settled, None, None)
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
        background: Background,
        urls: Sequence[str],
        *,
        client_id: str,
        persist_s: float,
        ssl: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self.actor = Actor(client_id, Turns())
        self.closed = False
        self.unsettled: set[Claim] = set()
        """The claims that may still have a request in flight, even after `close`."""
        self._background = background
        self._cluster = Cluster(urls, background.seconds, ssl, token)
        self._persist_s = persist_s
        self._requests = count(1)
        self._id = secrets.token_hex(8)  # Makes request IDs unique across sessions.
        # An ordered set, so that simulations are deterministic.
        self._claims: dict[Claim, None] = {}
        self._keeper: asyncio.Task[None] | None = None
        self._keeps_at_s = math.inf
        self._new_lease = asyncio.Event()  # Set if a new lease needs an earlier keepalive.
        self._closing: asyncio.Task[None] | None = None
        self._program: Program | None = None  # Cached for the most recent caller.

    # Called on the application's event loops

    def program(self) -> Program:
        """Return a callback queue for the running event loop."""
        program = self._program
        if program is None or program.loop is not asyncio.get_running_loop():
            program = self._program = Program()
        return program

    def begin(self, claim: Claim) -> None:
        """Start acquiring the locks of a claim."""
        self.unsettled.add(claim)
        self._background.call(self._begin, claim)

    def end(self, claim: Claim) -> None:
        """End a claim: abort its acquire, or release its locks if they were granted."""
        self._background.call(self._end, claim)

    async def close(self) -> None:
        """Notify the running blocks of their loss, release all locks and stop the thread."""
        program = self.program()
        closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def begin() -> None:
            self._closing = asyncio.create_task(self._close())
            self._closing.add_done_callback(lambda _: program.call(_resolve, closed, None, None))
            self._closing.add_done_callback(lambda _: self._background.stop())

        self._background.call(begin)
        await closed
        self._background.join()

    def forget(self) -> None:
        """Mark all leases as lost, because a forked child holds none of its parent's locks."""
        self.closed = True
        for claim in list(self._claims):
            if claim.lease is not None:
                claim.lease.lose()

    # The life cycle of a claim

    def _begin(self, claim: Claim) -> None:
        if self.closed:
            claim.refuse(RuntimeError("this LockClient was closed"))
            self.unsettled.discard(claim)
            claim.tell(claim.settled, None)
            return
        self._claims[claim] = None
        claim.job = asyncio.create_task(self._serve(claim), name=f"lock {claim.names}")
        claim.job.add_done_callback(lambda job: self._settled(claim, job))

    def _settled(self, claim: Claim, job: asyncio.Task[None]) -> None:
        self._claims.pop(claim, None)
        if not claim.given_up:
            self.unsettled.discard(claim)
        error = None if job.cancelled() else job.exception()
        # This is a bug in the client. Do not leave the caller waiting forever.
        if isinstance(error, Exception):
            log.error("unexpected error in the lock client", exc_info=error)
            claim.refuse(error)
            claim.tell(claim.lost, None)
        claim.tell(claim.settled, None)

    def _end(self, claim: Claim) -> None:
        claim.over.set()
        if claim.enters and claim.job is not None:
            claim.enters = False
            claim.job.cancel()

    async def _serve(self, claim: Claim) -> None:
        began_s = self._background.seconds()
        try:
            turn = await self._turn(claim)
            try:
                waited_ms = int((self._background.seconds() - began_s) * 1000)
                left_ms = max(claim.wait_ms and 1, claim.wait_ms - waited_ms)
                lease = await self._acquire(claim, left_ms)
                self._hold(claim, lease)
                claim.tell(claim.granted, lease)
                await claim.over.wait()
                self._let_go(claim)
                if not await self._give_back(lease.owner, lease.tokens):
                    lease.was_gone()
            finally:
                turn.end()
        except LockError as error:
            claim.refuse(error)

    async def _turn(self, claim: Claim) -> Turn:
        """Take the local mutexes for a claim, or switch a shareable claim to a new client ID."""
        if claim.shares and not claim.actor.turns.are_free(claim.names):
            claim.actor = Actor(another(self.actor.client_id), Turns())
        try:
            return await claim.actor.turns.take(claim.names, claim.wait_ms / 1000)
        except TimeoutError:
            if not claim.wait_ms:
                raise LockHeld([]) from None
            raise LockTimeout(f"another task of this client holds {claim.names}") from None

    def _new_id(self) -> str:
        """Return a new request ID, which all retries of the request must use."""
        return f"{self._id}.{next(self._requests)}"

    async def _acquire(self, claim: Claim, wait_ms: int) -> Lease:
        began_s = self._background.seconds()
        acquire = {
            **claim.ask,
            "client_id": claim.actor.client_id,
            "request_id": self._new_id(),
            "wait_ms": wait_ms,
        }
        if claim.ttl_ms is not None:
            acquire["ttl_ms"] = claim.ttl_ms
        try:
            reply = await self._cluster.ask(
                "/acquire", acquire, wait_s=wait_ms / 1000, persist_s=self._persist_s
            )
            lease = await self._begin_lease(claim, reply) if reply.status == 200 else None
        except asyncio.CancelledError:
            await self._undo(claim.names, acquire)
            raise
        except Unavailable as error:
            claim.enters = False
            claim.refuse(error)  # Report it now, because aborting may take a long time.
            if not error.definite:
                await self._undo(claim.names, acquire)
            raise
        if reply.body.get("status") == "deadlock" and not claim.holds_more:
            # The cluster treats all tasks of a client as one actor. This task holds no locks, so
            # the cycle involves locks of other tasks and is not a real deadlock. Retry under a
            # separate client ID.
            claim.actor = Actor(another(self.actor.client_id), claim.actor.turns)
            claim.holds_more = True
            waited_ms = (self._background.seconds() - began_s) * 1000
            return await self._acquire(claim, max(1, wait_ms - int(waited_ms)))
        claim.enters = False
        if lease is None:
            await self._give_back_rest(claim.names, acquire, reply)
            refuse(reply.status, reply.body)
        if lease.lost:
            await self._give_back(lease.owner, lease.tokens)
            raise LeaseLost(f"lost the lease on {', '.join(claim.names)}")
        return lease

    async def _begin_lease(self, claim: Claim, reply: Reply) -> Lease:
        """Create the lease for a grant.

        The lease started at some point between the request and the response. After a long wait,
        that bound is too loose to be useful, so the lease is renewed first. If the renewal fails,
        the lease is marked as lost.
        """
        seconds = self._background.seconds
        lease = Lease(claim.actor.client_id, reply.body, claim.ttl_ms, seconds)
        remains_ms = reply.body["expires_in_ms"]
        remains_s = math.inf if remains_ms is None else remains_ms / 1000
        if seconds() - reply.sent_s < remains_s / 2:
            lease.lasts(reply.sent_s, remains_s)
            return lease
        try:
            await self._keep([lease], persist_s=min(lease.length_s, self._persist_s))
        except LockError as error:
            log.warning("keepalive failed: %s", error)
            lease.lose()
        return lease

    # Releasing

    async def _give_back(self, owner: str, tokens: Mapping[str, int]) -> bool:
        """Release the given holds, and return whether all of them still existed.

        Each release includes its fencing token, so a delayed one cannot release a newer hold.
        """
        held = True
        for name, token in tokens.items():
            reply = await self._release(owner, name, fencing_token=token)
            held = held and reply.status != 409
        return held

    async def _give_back_rest(
        self, names: tuple[str, ...], acquire: Mapping[str, Any], refusal: Reply
    ) -> None:
        """Release the rest of a multi-lock grant if part of it was lost before it was delivered."""
        if refusal.body.get("status") == "lost":
            for name in sorted(set(names).difference(refusal.body.get("lost", ()))):
                await self._release(acquire["client_id"], name)

    async def _undo(self, names: tuple[str, ...], acquire: dict[str, Any]) -> None:
        """Abort an acquire whose outcome is unknown.

        A release with the acquire's own request ID consumes that ID, so any copy of the acquire
        that arrives later has no effect. If the acquire arrived first, the release fails with 422.
        The acquire is then either still waiting, until the leader notices that its connections are
        closed, or it has a result. Resend it to get that result, and release whatever was granted.
        """
        owner, request_id = acquire["client_id"], acquire["request_id"]
        patience_s = BACKOFF_S[0]
        while (reply := await self._release(owner, names[0], request_id)).status == 422:
            try:
                answer = await self._cluster.ask("/acquire", acquire, persist_s=patience_s)
            except Unavailable:
                patience_s = min(patience_s * 2, BACKOFF_S[1])
                continue
            if answer.status == 200:
                await self._give_back(owner, _tokens(answer.body))
            await self._give_back_rest(names, acquire, answer)
            return
        # The acquire succeeded so long ago that its request ID has expired.
        if reply.status == 200:
            for name in names[1:]:
                await self._release(owner, name)

    async def _release(self, owner: str, name: str, request_id: str = "", **more: int) -> Reply:
        """Release a lock, and retry for as long as the outcome is unknown."""
        request_id = request_id or self._new_id()
        release = {"lock_name": name, "client_id": owner, "request_id": request_id, **more}
        while True:
            try:
                reply = await self._cluster.ask("/release", release, persist_s=RELEASE_PERSIST_S)
            except Unavailable as error:
                log.warning("could not release %s, retrying: %s", name, error)
                continue
            if reply.status not in (200, 409, 422):
                log.warning("could not release %s: %s", name, reply.body.get("error"))
            return reply

    # Leases

    def _hold(self, claim: Claim, lease: Lease) -> None:
        """Start renewing a lease and watching for its loss."""
        claim.lease = lease
        self._look_at(claim, lease)
        if lease.keep_at_s < self._keeps_at_s:
            self._new_lease.set()
        if self._keeper is None:
            self._keeper = asyncio.create_task(self._keep_alive(), name="lock keepalive")

    def _look_at(self, claim: Claim, lease: Lease) -> None:
        """Report the lease if it is lost, or else check it again at its expiry time."""
        if lease.lost:
            self._let_go(claim)
            claim.told_lost = True
            claim.tell(claim.lost, None)
        elif lease.until_s < math.inf:
            left_s = max(lease.until_s - self._background.seconds(), 0.001)
            loop = asyncio.get_running_loop()
            claim.timer = loop.call_later(left_s, self._look_at, claim, lease)

    def _let_go(self, claim: Claim) -> None:
        claim.lease = None
        if claim.timer is not None:
            claim.timer.cancel()

    async def _keep_alive(self) -> None:
        """Renew all leases together whenever the earliest one is due."""
        while True:
            held = [claim.lease for claim in self._claims if claim.lease is not None]
            self._keeps_at_s = min((lease.keep_at_s for lease in held), default=math.inf)
            pause_s = self._keeps_at_s - self._background.seconds()
            if pause_s > 0:
                self._new_lease.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if pause_s == math.inf else pause_s):
                        await self._new_lease.wait()
                continue
            least_s, most_s = KEEPALIVE_PERSIST_S
            part_s = min(lease.length_s for lease in held) / KEEPALIVES_PER_LEASE
            persist_s = min(max(part_s, least_s), most_s)
            try:
                async with asyncio.TaskGroup() as keepalives:
                    for some in _in_groups(held):
                        keepalives.create_task(self._keep(some, persist_s=persist_s))
            except* Unavailable as errors:  # Retry immediately, because the leases are running out.
                log.warning("keepalive failed: %s", errors.exceptions[0])
            except* LockError as errors:
                log.warning("keepalive failed: %s", errors.exceptions[0])
                await asyncio.sleep(BACKOFF_S[1])
            for claim in self._claims:
                if claim.lease is not None and claim.lease.lost:
                    self._look_at(claim, claim.lease)

    async def _keep(self, leases: Sequence[Lease], *, persist_s: float) -> None:
        """Renew leases that have the same owner, and mark those that were lost.

        The request lists the fencing tokens. The response therefore concerns exactly these holds,
        regardless of what else the client acquired or lost, or how long it was suspended.
        """
        tokens = {name: token for lease in leases for name, token in lease.tokens.items()}
        keepalive = {"client_id": leases[0].owner}
        reply = await self._cluster.ask(
            "/keepalive", {**keepalive, "fencing_tokens": tokens}, persist_s=persist_s
        )
        if reply.status == 400:  # Nodes of the first release reject fencing_tokens.
            reply = await self._cluster.ask("/keepalive", keepalive, persist_s=persist_s)
        if reply.status not in (200, 409):
            refuse(reply.status, reply.body)
        lost = set(reply.body.get("lost", ()))
        for lease in leases:
            if lost.intersection(lease.tokens):
                lease.lose()
            else:
                lease.lasts(reply.sent_s, lease.length_s)

    # Closing

    async def _close(self) -> None:
        self.closed = True
        lost = all(claim.told_lost for claim in self._claims)
        for claim in list(self._claims):
            if claim.enters:
                claim.refuse(RuntimeError("this LockClient was closed"))
                self._end(claim)
            if claim.lease is not None:  # The lease will no longer be renewed.
                claim.lease.lose()
                self._look_at(claim, claim.lease)
        jobs = [claim.job for claim in self._claims if claim.job is not None]
        if jobs:
            _, late = await asyncio.wait(
                jobs, timeout=LOST_PERSIST_S if lost else RELEASE_PERSIST_S
            )
            for claim in self._claims:
                claim.given_up = claim.job in late
            for job in [job for job in jobs if job in late]:
                log.warning(
                    "could not release %s before closing; it stays held until its lease, if "
                    "any, expires",
                    job.get_name(),
                )
                job.cancel()
            await asyncio.wait(jobs)
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.gather(self._keeper, return_exceptions=True)
        await self._cluster.close()


def _resolve(future: asyncio.Future[T], result: T, error: Exception | None) -> None:
    if not future.done():
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)


def _tokens(answer: Mapping[str, Any]) -> dict[str, int]:
    """Return the fencing tokens in an acquire response, by lock name."""
    return {one["lock_name"]: one["fencing_token"] for one in answer.get("locks", (answer,))}


def _in_groups(leases: Sequence[Lease]) -> Iterator[list[Lease]]:
    """Split leases into groups that have one owner and fit in one keepalive."""
    owned = sorted(leases, key=lambda lease: lease.owner)
    for _, all_of_one in groupby(owned, lambda lease: lease.owner):
        group: list[Lease] = []
        named = 0
        for lease in all_of_one:
            if named + len(lease.tokens) > MOST_TOKENS:
                yield group
                group, named = [], 0
            group.append(lease)
            named += len(lease.tokens)
        yield group


def another(client_id: str) -> str:
    """Return a new client ID with `client_id` as its prefix, within the length limit."""
    name = client_id.encode()[:200].decode(errors="ignore")
    return f"{name}.{secrets.token_hex(4)}"
