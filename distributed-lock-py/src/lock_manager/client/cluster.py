"""The nodes as a client sees them: who leads, and asking until the outcome is known.

A request goes from node to node until one answers for the cluster. All it needs for that is its
request id: however often and by whatever way it arrives, it takes effect once, and all that wait
under one id wait at one place. So whoever is not answered for a while asks again by another
connection *before* the old one is given up: a wait outlives connections that are cut when idle, and
a leader that hangs.

Nodes say under which address the leader is to be reached. That may be of no use here (published
ports, NAT, a balancer): then the URLs that the program gave are asked in turn.
"""

from __future__ import annotations

import asyncio
import random
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from lock_manager.client.errors import Unavailable
from lock_manager.client.pool import CONNECT_TIMEOUT_S, Answer, Exchange, Pool

BACKOFF_S = (0.02, 0.5)
ANSWER_TIMEOUT_S = 5.0  # beyond what the request itself may wait
ANOTHER_WAY_S = (1.0, 4.0)  # a request that waits is sent again after the first, then less often
ROUNDS = 4  # a balancer leads to another node by another connection
LAST_WORD_S = 0.05  # beyond the deadline, to learn whether the request ever left
SHUN_S = (1.0, 60.0)  # an address that leads nowhere is not tried again for so long, then longer


class Reply(NamedTuple):
    """The service's own word on a request: a success, or a refusal (errors.py)."""

    status: int
    body: dict[str, Any]
    sent_s: float  # when the request left that this answers


class _Request:
    """One request on its ways."""

    def __init__(self, path: str, body: dict[str, Any], began_s: float, limit_s: float) -> None:
        self.path = path
        self.body = msgspec.json.encode(body)
        self.began_s = began_s
        self.limit_s = limit_s  # for one answer
        self.every_s = ANOTHER_WAY_S[1]  # to be sent again at least so often
        self.definite = True  # as far as is known it had no effect
        self.trouble = ""  # the last
        self.asked_s: dict[asyncio.Task[Any] | None, float] = {}  # by attempt: its present question

    def waits(self, attempt: asyncio.Task[Any], now_s: float) -> bool:
        """Whether that attempt has a connection, and only the answer is missing."""
        return now_s - self.asked_s.get(attempt, now_s) > CONNECT_TIMEOUT_S

    def failed(self, url: str, why: object, *, definite: bool) -> None:
        self.definite = self.definite and definite
        self.trouble = f" ({url}: {why})"

    def cut(self, lasted_s: float) -> None:
        """It had waited so long. If that is how connections are cut when idle, the next one must be
        there before."""
        if lasted_s >= ANOTHER_WAY_S[0]:
            self.every_s = min(self.every_s, lasted_s / 2)


class Cluster:
    """`urls`: some nodes' HTTP addresses; the others are learned. `seconds`: the clock of leases.
    All of it runs in one loop."""

    def __init__(
        self,
        urls: Sequence[str],
        seconds: Callable[[], float],
        ssl: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self._given = tuple(dict.fromkeys(urls))
        self._learned: list[str] = []
        self._leader = self._given[0]  # the URL by which the cluster was last reached
        self._shunned: dict[str, tuple[float, float]] = {}  # URL -> until when, and for how long
        self._seconds = seconds
        self._ssl = ssl
        self._token = token
        self._pools: dict[str, Pool] = {}
        self._meeting: asyncio.Task[None] | None = None

    async def close(self) -> None:
        if self._meeting is not None:
            self._meeting.cancel()
            await asyncio.gather(self._meeting, return_exceptions=True)
        for pool in self._pools.values():
            pool.close()
        await asyncio.sleep(0)  # then they are closed

    async def ask(
        self, path: str, body: dict[str, Any], *, persist_s: float, wait_s: float = 0.0
    ) -> Reply:
        """`wait_s`: how long the request itself may wait for its answer; `persist_s`: how long
        beyond that it is tried while no node answers. Raises Unavailable."""
        began_s = asyncio.get_running_loop().time()
        request = _Request(path, body, began_s, wait_s + ANSWER_TIMEOUT_S)
        begun = self._pool(self._leader).send_now("POST", path, request.body)
        if begun is not None:  # the usual way: who led until now answers soon
            with suppress(OSError):
                answer = await begun.answer(min(ANOTHER_WAY_S[0], wait_s + persist_s))
                if answer is not None and (reply := self._reply(begun, answer)) is not None:
                    return reply
        return await self._insist(request, began_s + wait_s + persist_s, begun)

    async def _insist(self, request: _Request, deadline_s: float, begun: Exchange | None) -> Reply:
        """Ask again and again, by several ways at once. `begun`: what there was of the first."""
        loop = asyncio.get_running_loop()
        attempts: list[asyncio.Task[Reply | None]] = []  # oldest first
        next_s = request.began_s
        every_s, backoff_s = ANOTHER_WAY_S[0], BACKOFF_S[0]
        if begun is not None:
            attempts.append(asyncio.create_task(self._attempt(request, begun=begun)))
            attempts[0].add_done_callback(lambda _: begun.hang_up())  # if it was never run
            next_s += every_s
            every_s *= 2
        try:
            while (now_s := loop.time()) < deadline_s or (
                attempts and request.definite and now_s < deadline_s + LAST_WORD_S
            ):
                if next_s <= now_s < deadline_s:
                    if not attempts:
                        every_s = ANOTHER_WAY_S[0]
                    if any(request.waits(later, now_s) for later in attempts[1:]):
                        _drop(attempts)  # nobody needs the oldest any more
                        request.definite = False
                    attempt = self._attempt(request, beside=bool(attempts))
                    attempts.append(asyncio.create_task(attempt))
                    next_s = now_s + min(every_s, request.every_s)
                    every_s *= 2
                over = now_s >= deadline_s
                pause_s = (deadline_s + LAST_WORD_S if over else min(next_s, deadline_s)) - now_s
                if not attempts:
                    await asyncio.sleep(pause_s)
                    continue
                done, _ = await asyncio.wait(
                    attempts, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED
                )
                for ended in [attempt for attempt in attempts if attempt in done]:
                    attempts.remove(ended)
                    if (reply := ended.result()) is not None:
                        return reply
                    jitter = random.uniform(0.5, 1.0)  # noqa: S311 - nothing secret
                    next_s = min(next_s, loop.time() + backoff_s * jitter)
                    backoff_s = min(backoff_s * 2, BACKOFF_S[1])
            self._look_elsewhere(self._leader)
            raise Unavailable(
                f"no node answers {request.path}{request.trouble}",
                definite=request.definite and not attempts,
            )
        finally:
            if attempts:
                rest = set(attempts)
                while attempts:
                    _drop(attempts)
                await asyncio.wait(rest)  # their connections are closed by then

    async def _attempt(
        self, request: _Request, *, beside: bool = False, begun: Exchange | None = None
    ) -> Reply | None:
        """Ask node after node; None: none of them answers for the cluster. `beside` another attempt
        that is not answered: see first whether somebody else leads by now. `begun`: the first node
        was asked already."""
        leader = await self._who_leads() if beside else begun and begun.url
        route = deque(url for url in (leader, self._leader, *self._given) if url)
        asked: set[str] = set()
        redirecting: list[str] = []
        rounds = 0
        while True:
            while route:
                url = route.popleft()
                if url in asked:
                    continue
                asked.add(url)
                reply = await self._ask_one(url, request, begun)
                begun = None
                if isinstance(reply, Reply):
                    return reply
                if reply is not None:
                    redirecting.append(url)
                    if self._may_try(reply):
                        route.appendleft(reply)
            rounds += 1
            if redirecting and rounds < ROUNDS:
                asked.difference_update(redirecting)
                route.extend(redirecting)
                redirecting.clear()
            elif rounds == 1:
                route.extend(url for url in self._learned if self._may_try(url))
            else:
                return None

    async def _ask_one(
        self, url: str, request: _Request, begun: Exchange | None
    ) -> Reply | str | None:
        """Its answer for the cluster; or the URL that it redirects to; or nothing of use."""
        request.asked_s[asyncio.current_task()] = asyncio.get_running_loop().time()
        try:
            exchange = begun or await self._pool(url).send("POST", request.path, request.body)
        except (OSError, ValueError) as error:
            request.failed(url, str(error) or type(error).__name__, definite=True)  # it never left
            self._look_elsewhere(url)
            if isinstance(error, TimeoutError):
                self._shun(url)
            return None
        try:
            answer = await exchange.answer(request.limit_s)
            if answer is None:
                exchange.hang_up()
                raise TimeoutError(f"no answer within {request.limit_s:g} s")
        except OSError as error:
            request.failed(url, error, definite=False)
            request.cut(self._seconds() - exchange.sent_s)
            self._look_elsewhere(url)
            return None
        if (reply := self._reply(exchange, answer)) is not None:
            return reply
        status, body, own = answer
        self._retire(url)
        if status == 307 and isinstance(leader := body.get("leader"), str):
            request.failed(url, f"redirects to {leader}", definite=True)
            return leader
        # A gateway's word, or a node that cannot say.
        definite = own and body.get("definite") is not False
        request.failed(url, f"{status} {body.get('error', '')}".strip(), definite=definite)
        request.cut(self._seconds() - exchange.sent_s)
        if not own:
            self._shun(url)
        return None

    def _reply(self, exchange: Exchange, answer: Answer) -> Reply | None:
        """None: it does not answer for the cluster."""
        url = exchange.url
        if not _is_definite(answer.status, answer.body, given=url in self._given):
            return None
        self._reached(url)
        return Reply(answer.status, answer.body, exchange.sent_s)

    # ---------------------------------------------------------------------------------- who leads

    def _reached(self, url: str) -> None:
        """It answers for the cluster."""
        self._leader = url
        self._shunned.pop(url, None)
        if self._meeting is None:
            self._meeting = asyncio.create_task(self._meet_the_others(url))

    def _look_elsewhere(self, url: str) -> None:
        """Begin with the next one from now on, unless a better one was found meanwhile."""
        if self._leader == url:
            urls = [*self._given, *filter(self._may_try, self._learned)]
            at = urls.index(url) if url in urls else -1
            self._leader = urls[(at + 1) % len(urls)]

    def _may_try(self, url: str) -> bool:
        """Whether an address that a node named is worth a try: never from TLS to none, nor from
        another machine to this one, where somebody else's locks may be."""
        if url in self._given:
            return True
        until_s, _ = self._shunned.get(url, (0.0, 0.0))
        secure = self._given[0].startswith("https:")
        if self._seconds() < until_s or (secure and not url.startswith("https:")):
            return False
        return not _is_here(url) or any(map(_is_here, self._given))

    def _shun(self, url: str) -> None:
        """It leads nowhere from here. The given URLs are tried all the same."""
        _, before_s = self._shunned.get(url, (0.0, 0.0))
        pause_s = min(max(before_s * 2, SHUN_S[0]), SHUN_S[1])
        self._shunned[url] = (self._seconds() + pause_s, pause_s)

    async def _who_leads(self) -> str | None:
        """What somebody says who is not asked already; None: nobody knows an address that can be
        tried."""
        others = sorted({*self._given, *filter(self._may_try, self._learned)} - {self._leader})
        random.shuffle(others)
        for other in others:
            leader = (await self._status(other)).get("leader")
            if isinstance(leader, str):
                return leader if self._may_try(leader) else None
        return None

    async def _meet_the_others(self, url: str) -> None:
        """Learn every member's address, for when the ones we were given are all down."""
        scheme = url.partition("://")[0]
        peers = (await self._status(url)).get("peers", ())
        if not peers:
            self._meeting = None  # after the next answer, then
        for peer in peers:
            other = f"{scheme}://{peer['http_addr']}"
            if peer["http_addr"] and other not in (*self._given, *self._learned):
                self._learned.append(other)

    async def _status(self, url: str) -> dict[str, Any]:
        """A node's /status; empty if it does not answer."""
        with suppress(OSError, ValueError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                exchange = await self._pool(url).send("GET", "/status")
                answer = await exchange.answer(CONNECT_TIMEOUT_S)
                return answer.body if answer is not None else {}
        return {}

    # -------------------------------------------------------------------------------- connections

    def _pool(self, url: str) -> Pool:
        pool = self._pools.get(url)
        if pool is None:
            pool = self._pools[url] = Pool(url, self._seconds, self._ssl, self._token)
        return pool

    def _retire(self, url: str) -> None:
        """Its next request goes by a new connection. What waits on the old ones goes on."""
        if url in self._pools:
            self._pools.pop(url).close()


def _is_definite(status: int, body: dict[str, Any], *, given: bool) -> bool:
    """Whether this is a lock node's yes or no. Gateways speak JSON too, and an address that a node
    named may be somebody else's here."""
    if status == 200:
        return "status" in body
    if status in (408, 429) or (status in (404, 405) and not given):
        return False
    return 400 <= status < 500 and "error" in body


def _is_here(url: str) -> bool:
    """Whether it means the machine that reads it, whichever that is."""
    try:
        address = ip_address(urlsplit(url).hostname or "")
    except ValueError:  # a name, or no address at all
        return "//localhost:" in f"{url}:"
    return address.is_loopback or address.is_unspecified


def _drop(attempts: list[asyncio.Task[Reply | None]]) -> None:
    """Give up the oldest."""
    attempt = attempts.pop(0)
    attempt.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    attempt.cancel()
