"""What one open client has in the cluster: claims that wait for their turn, leases that are kept.

All of it runs in the client's background (background.py), one task a claim, from the wait for its
turn to its settled end. The program may leave at any moment: its claim is ended all the same, and
only then the next one of this client that wants the same lock has its turn. So nothing that is late
can meet another claim's hold. A claim that may be inside with others (shared, semaphore) waits for
no turn: it goes by a client id of its own, so that the cluster keeps it apart.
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
KEEPALIVE_PERSIST_S = (0.05, 1.0)  # then it is tried anew, with what was granted meanwhile
LOOK_AFTER_S = 10.0  # how often a hold without a lease is asked about: an operator may end it
RELEASE_PERSIST_S = 5.0
LOST_PERSIST_S = 0.5  # to give back at the end what is lost already
MOST_TOKENS = 500  # in one keepalive: below a mebibyte, whatever the names

log = logging.getLogger(__name__)
T = TypeVar("T")


class Actor(NamedTuple):
    """One client to the cluster, which cannot keep its claims apart: so they take turns."""

    client_id: str
    turns: Turns


class Lease:
    """What was granted, and how long that certainly lasts. Changed in the background, read in any
    thread: `lost` is the truth at any moment, also before somebody could be told."""

    def __init__(
        self,
        owner: str,
        answer: Mapping[str, Any],
        ttl_ms: int | None,
        seconds: Callable[[], float],
    ) -> None:
        self.owner = owner  # the client id under which it is held
        self.token: int = answer["fencing_token"]
        self.tokens = _tokens(answer)
        self.length_s = math.inf if ttl_ms is None else ttl_ms / 1000
        self.until_s = math.inf
        self.keep_at_s = 0.0
        self.over = False  # the block has ended: what was not lost by then was never lost
        self._seconds = seconds
        self._lost = False

    @property
    def lost(self) -> bool:
        if self._seconds() >= self.until_s:
            self.lose()  # for good, whatever answer comes later
        return self._lost

    def lose(self) -> None:
        if not self.over:
            self._lost = True

    def was_gone(self) -> None:
        """Its release found nothing. Before its time was over, only an operator can have done that,
        and the block did not know."""
        if self._seconds() < self.until_s:
            self._lost = True

    def lasts(self, sent_s: float, remains_s: float) -> None:
        """So much was left at some time after `sent_s`."""
        if not self.lost:
            self.until_s = sent_s + remains_s
            self.keep_at_s = sent_s + min(self.length_s / KEEPALIVES_PER_LEASE, LOOK_AFTER_S)


class Claim:
    """One `async with` of the program: what it asks for, and the futures that tell it what became
    of that. Made in the program's loop."""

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
        self.shares = shares  # others may hold one of its locks at the same time
        self.holds_more = holds_more  # whoever waits for this holds something meanwhile
        loop = asyncio.get_running_loop()
        self.granted: asyncio.Future[Lease] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()
        self.settled: asyncio.Future[None] = loop.create_future()
        self._program = program
        # The background's:
        self.job: asyncio.Task[None] | None = None
        self.lease: Lease | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.enters = True  # until it is granted, or given up
        self.told_lost = False
        self.given_up = False  # by a client that closes and cannot give it back
        self.over = asyncio.Event()

    def tell(self, future: asyncio.Future[T], result: T) -> None:
        self._program.call(_resolve, future, result, None)

    def refuse(self, error: Exception) -> None:
        self._program.call(_resolve, self.granted, None, error)

    async def wait_settled(self, within_s: float) -> None:
        """Called by the program, which goes on after that in any case."""
        loop = asyncio.get_running_loop()
        timer = loop.call_later(within_s, _resolve, self.settled, None, None)
        try:
            await self.settled
        finally:
            timer.cancel()


class Session:
    """Made, used and closed by the program's loops (any of them); the rest is the background's."""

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
        """Begun and not given back: a request of theirs may be on its way, also after `close`."""
        self._background = background
        self._cluster = Cluster(urls, background.seconds, ssl, token)
        self._persist_s = persist_s
        self._requests = count(1)
        self._id = secrets.token_hex(8)  # so that no other session's requests have the same ids
        self._claims: dict[Claim, None] = {}  # oldest first: a simulation replays from its seed
        self._keeper: asyncio.Task[None] | None = None
        self._keeps_at_s = math.inf  # when the keeper looks again
        self._new_lease = asyncio.Event()  # one is due before that
        self._closing: asyncio.Task[None] | None = None
        self._program: Program | None = None  # the one that was here last

    # ------------------------------------------------------------------- called by the program

    def program(self) -> Program:
        """The one that calls."""
        program = self._program
        if program is None or program.loop is not asyncio.get_running_loop():
            program = self._program = Program()
        return program

    def begin(self, claim: Claim) -> None:
        self.unsettled.add(claim)
        self._background.call(self._begin, claim)

    def end(self, claim: Claim) -> None:
        """Whatever it has come to: the program does not want it any more."""
        self._background.call(self._end, claim)

    async def close(self) -> None:
        """Tell whoever is still inside, give everything back, stop."""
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
        """In a forked process: it has none of this."""
        self.closed = True
        for claim in list(self._claims):
            if claim.lease is not None:
                claim.lease.lose()

    # ----------------------------------------------------------------------------- one claim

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
        if isinstance(error, Exception):  # a mistake of ours: nobody may wait for ever
            log.error("the client failed", exc_info=error)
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
        """The right to ask for its names."""
        if claim.shares and not claim.actor.turns.are_free(claim.names):
            claim.actor = Actor(another(self.actor.client_id), Turns())
        try:
            return await claim.actor.turns.take(claim.names, claim.wait_ms / 1000)
        except TimeoutError:
            if not claim.wait_ms:
                raise LockHeld([]) from None
            raise LockTimeout(f"another task of this client holds {claim.names}") from None

    def _new_id(self) -> str:
        """For one request, however often it is sent."""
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
            claim.refuse(error)  # at once; the rest may take long
            if not error.definite:
                await self._undo(claim.names, acquire)
            raise
        if reply.body.get("status") == "deadlock" and not claim.holds_more:
            # To the cluster a client is one actor. But this wait keeps nobody waiting: what the
            # client holds is other tasks'. So it is asked for by an actor of its own.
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
            raise LeaseLost(f"{', '.join(claim.names)} lost")
        return lease

    async def _begin_lease(self, claim: Claim, reply: Reply) -> Lease:
        """It began somewhere between the request and its answer. After a long wait that says
        little, so it is counted anew; what cannot be is lost."""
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

    # ----------------------------------------------------------------------------- giving back

    async def _give_back(self, owner: str, tokens: Mapping[str, int]) -> bool:
        """Whether all were still held. Each release names its token: one that is late frees nobody
        else's hold."""
        held = True
        for name, token in tokens.items():
            reply = await self._release(owner, name, fencing_token=token)
            held = held and reply.status != 409
        return held

    async def _give_back_rest(
        self, names: tuple[str, ...], acquire: Mapping[str, Any], refusal: Reply
    ) -> None:
        """Of several locks granted together, one was lost before we heard of it: not the others."""
        if refusal.body.get("status") == "lost":
            for name in sorted(set(names).difference(refusal.body.get("lost", ()))):
                await self._release(acquire["client_id"], name)

    async def _undo(self, names: tuple[str, ...], acquire: dict[str, Any]) -> None:
        """End an acquire of which nobody knows whether it took effect, or will.

        A release under the acquire's own request id uses that up: no copy of the acquire that is
        still on its way does anything after it. It is refused if the acquire was there first. Then
        that waits, until the leader sees that its connections are closed, or it has an answer,
        which is asked for once more.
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
        if reply.status == 200:  # it was so long ago that its id is forgotten
            for name in names[1:]:
                await self._release(owner, name)

    async def _release(self, owner: str, name: str, request_id: str = "", **more: int) -> Reply:
        """Until its outcome is known, however long that takes."""
        request_id = request_id or self._new_id()
        release = {"lock_name": name, "client_id": owner, "request_id": request_id, **more}
        while True:
            try:
                reply = await self._cluster.ask("/release", release, persist_s=RELEASE_PERSIST_S)
            except Unavailable as error:
                log.warning("could not release %s: %s; trying on", name, error)
                continue
            if reply.status not in (200, 409, 422):
                log.warning("could not release %s: %s", name, reply.body.get("error"))
            return reply

    # --------------------------------------------------------------------------------- leases

    def _hold(self, claim: Claim, lease: Lease) -> None:
        """From now on it is kept, and its loss is told."""
        claim.lease = lease
        self._look_at(claim, lease)
        if lease.keep_at_s < self._keeps_at_s:
            self._new_lease.set()
        if self._keeper is None:
            self._keeper = asyncio.create_task(self._keep_alive(), name="lock keepalive")

    def _look_at(self, claim: Claim, lease: Lease) -> None:
        """Whether it is lost; and again when its time is over."""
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
        """The leases of all claims are renewed together, when the first one needs it."""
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
            except* Unavailable as errors:  # the leases' own ends draw nearer
                log.warning("keepalive failed: %s", errors.exceptions[0])
            except* LockError as errors:
                log.warning("keepalive failed: %s", errors.exceptions[0])
                await asyncio.sleep(BACKOFF_S[1])
            for claim in self._claims:
                if claim.lease is not None and claim.lease.lost:
                    self._look_at(claim, claim.lease)

    async def _keep(self, leases: Sequence[Lease], *, persist_s: float) -> None:
        """Renew those of one owner, or learn that they are lost. The tokens are named: so the
        answer is about them, whatever this client acquired or lost besides, and however long the
        process slept."""
        tokens = {name: token for lease in leases for name, token in lease.tokens.items()}
        keepalive = {"client_id": leases[0].owner}
        reply = await self._cluster.ask(
            "/keepalive", {**keepalive, "fencing_tokens": tokens}, persist_s=persist_s
        )
        if reply.status == 400:  # a node of the first release, which knows no such field
            reply = await self._cluster.ask("/keepalive", keepalive, persist_s=persist_s)
        if reply.status not in (200, 409):
            refuse(reply.status, reply.body)
        lost = set(reply.body.get("lost", ()))
        for lease in leases:
            if lost.intersection(lease.tokens):
                lease.lose()
            else:
                lease.lasts(reply.sent_s, lease.length_s)

    # -------------------------------------------------------------------------------- the end

    async def _close(self) -> None:
        self.closed = True
        lost = all(claim.told_lost for claim in self._claims)
        for claim in list(self._claims):
            if claim.enters:
                claim.refuse(RuntimeError("this LockClient was closed"))
                self._end(claim)
            if claim.lease is not None:  # nobody keeps it any more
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
                log.warning("gave up on %s; what has a lease ends with that", job.get_name())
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
    """By lock name: of one lock, or of several together."""
    return {one["lock_name"]: one["fencing_token"] for one in answer.get("locks", (answer,))}


def _in_groups(leases: Sequence[Lease]) -> Iterator[list[Lease]]:
    """As many of one owner as one keepalive may name."""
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
    """An id of its own, which tells whose it is; as long as an id may be."""
    name = client_id.encode()[:200].decode(errors="ignore")
    return f"{name}.{secrets.token_hex(4)}"
