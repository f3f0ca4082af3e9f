"""Leader discovery and request retries.

A request is sent to one node after another until it gets an authoritative reply. Resending is safe
because of the request ID: a request takes effect at most once, and all copies of a waiting request
share one position in the queue.

If there is no response for a while, the request is sent again on another connection before the old
one is closed. A waiting request therefore survives proxies that close idle connections, as well as
a leader that hangs.

The leader's advertised address may be unreachable from the client because of NAT, published ports
or a load balancer. The client then falls back to the URLs that the application provided.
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
ANSWER_TIMEOUT_S = 5.0  # In addition to the time that the request may wait for a lock.
ANOTHER_WAY_S = (1.0, 4.0)  # The first and the longest interval between resends.
ROUNDS = 4  # Retrying a load balancer on a new connection may reach a different node.
LAST_WORD_S = 0.05  # Extra time to find out whether the request was ever sent.
SHUN_S = (1.0, 60.0)  # The first and the longest time for which an unreachable address is skipped.


class Reply(NamedTuple):
    """An authoritative response from the lock service, either a success or a rejection."""

    status: int
    body: dict[str, Any]
    sent_s: float  # When the corresponding request was sent.


class _Request:
    """The state of one request across all attempts to send it."""

    def __init__(self, path: str, body: dict[str, Any], began_s: float, limit_s: float) -> None:
        self.path = path
        self.body = msgspec.json.encode(body)
        self.began_s = began_s
        self.limit_s = limit_s  # For one response.
        self.every_s = ANOTHER_WAY_S[1]  # The longest interval between resends.
        self.definite = True  # Whether the request is known to have had no effect.
        self.trouble = ""
        # When each attempt started to contact its current node.
        self.asked_s: dict[asyncio.Task[Any] | None, float] = {}

    def waits(self, attempt: asyncio.Task[Any], now_s: float) -> bool:
        """Return whether the attempt must have connected by now and is awaiting a response."""
        return now_s - self.asked_s.get(attempt, now_s) > CONNECT_TIMEOUT_S

    def failed(self, url: str, why: object, *, definite: bool) -> None:
        self.definite = self.definite and definite
        self.trouble = f" ({url}: {why})"

    def cut(self, lasted_s: float) -> None:
        """Shorten the resend interval after a connection was closed while the request waited.

        If a proxy closes idle connections, the next one must be open before that happens again.
        """
        if lasted_s >= ANOTHER_WAY_S[0]:
            self.every_s = min(self.every_s, lasted_s / 2)


class Cluster:
    """A connection to the cluster as a whole. It must be used from a single event loop.

    Args:
        urls: The HTTP addresses of one or more nodes. The others are discovered.
        clock: The lease clock.
        ssl: The TLS context for `https` URLs.
        token: The bearer token to send.
    """

    def __init__(
        self,
        urls: Sequence[str],
        seconds: Callable[[], float],
        ssl: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self._given = tuple(dict.fromkeys(urls))
        self._learned: list[str] = []
        self._leader = self._given[0]  # The URL that last gave an authoritative reply.
        self._shunned: dict[str, tuple[float, float]] = {}  # URL -> (end time, duration)
        self._seconds = seconds
        self._ssl = ssl
        self._token = token
        self._pools: dict[str, Pool] = {}
        self._meeting: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Stop discovering members and close the idle connections."""
        if self._meeting is not None:
            self._meeting.cancel()
            await asyncio.gather(self._meeting, return_exceptions=True)
        for pool in self._pools.values():
            pool.close()
        await asyncio.sleep(0)  # Let the transports finish closing.

    async def ask(
        self, path: str, body: dict[str, Any], *, persist_s: float, wait_s: float = 0.0
    ) -> Reply:
        """Send a POST request and retry it until there is an authoritative reply.

        Args:
            path: The path of the endpoint.
            body: The JSON body.
            persist_s: How long to keep retrying after `wait_s` has passed.
            wait_s: How long the server may legitimately delay its response.

        Raises:
            Unavailable: No node gave an authoritative reply in time.
        """
        began_s = asyncio.get_running_loop().time()
        request = _Request(path, body, began_s, wait_s + ANSWER_TIMEOUT_S)
        begun = self._pool(self._leader).send_now("POST", path, request.body)
        if begun is not None:  # Fast path: the last known leader responds promptly.
            with suppress(OSError):
                answer = await begun.answer(min(ANOTHER_WAY_S[0], wait_s + persist_s))
                if answer is not None and (reply := self._reply(begun, answer)) is not None:
                    return reply
        return await self._insist(request, began_s + wait_s + persist_s, begun)

    async def _insist(self, request: _Request, deadline_s: float, begun: Exchange | None) -> Reply:
        """Keep sending a request, possibly on several connections at once, until the deadline.

        `exchange_in_flight` is the first attempt, if the fast path has already sent it.
        """
        loop = asyncio.get_running_loop()
        attempts: list[asyncio.Task[Reply | None]] = []  # Oldest first.
        next_s = request.began_s
        every_s, backoff_s = ANOTHER_WAY_S[0], BACKOFF_S[0]
        if begun is not None:
            attempts.append(asyncio.create_task(self._attempt(request, begun=begun)))
            # Disconnect even if the task is canceled before it starts.
            attempts[0].add_done_callback(lambda _: begun.hang_up())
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
                        _drop(attempts)  # A newer attempt now keeps the queue position.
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
                    jitter = random.uniform(0.5, 1.0)  # noqa: S311 - jitter is not security sensitive
                    next_s = min(next_s, loop.time() + backoff_s * jitter)
                    backoff_s = min(backoff_s * 2, BACKOFF_S[1])
            self._look_elsewhere(self._leader)
            raise Unavailable(
                f"no node responded to {request.path}{request.trouble}",
                definite=request.definite and not attempts,
            )
        finally:
            if attempts:
                rest = set(attempts)
                while attempts:
                    _drop(attempts)
                await asyncio.wait(rest)  # Wait until their connections are closed.

    async def _attempt(
        self, request: _Request, *, beside: bool = False, begun: Exchange | None = None
    ) -> Reply | None:
        """Try one node after another. Return `None` if none gives an authoritative reply.

        If `is_parallel` is set, an earlier attempt is still waiting, so first check whether the
        leader has changed. `exchange_in_flight` is a request already sent to the first node.
        """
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
        """Send a request to one node. Return its reply, a redirect URL, or `None` on failure."""
        request.asked_s[asyncio.current_task()] = asyncio.get_running_loop().time()
        try:
            exchange = begun or await self._pool(url).send("POST", request.path, request.body)
        except (OSError, ValueError) as error:
            # The request was never sent.
            request.failed(url, str(error) or type(error).__name__, definite=True)
            self._look_elsewhere(url)
            if isinstance(error, TimeoutError):
                self._shun(url)
            return None
        try:
            answer = await exchange.answer(request.limit_s)
            if answer is None:
                exchange.hang_up()
                raise TimeoutError(f"no response within {request.limit_s:g} s")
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
        # The response is from a gateway, or from a node that cannot serve the request.
        definite = own and body.get("definite") is not False
        request.failed(url, f"{status} {body.get('error', '')}".strip(), definite=definite)
        request.cut(self._seconds() - exchange.sent_s)
        if not own:
            self._shun(url)
        return None

    def _reply(self, exchange: Exchange, answer: Answer) -> Reply | None:
        """Convert a response to a `Reply`, or return `None` if it is not authoritative."""
        url = exchange.url
        if not _is_definite(answer.status, answer.body, given=url in self._given):
            return None
        self._reached(url)
        return Reply(answer.status, answer.body, exchange.sent_s)

    # Leader discovery

    def _reached(self, url: str) -> None:
        """Record that `url` gave an authoritative reply."""
        self._leader = url
        self._shunned.pop(url, None)
        if self._meeting is None:
            self._meeting = asyncio.create_task(self._meet_the_others(url))

    def _look_elsewhere(self, url: str) -> None:
        """Start future requests at the next URL, unless a new leader was found meanwhile."""
        if self._leader == url:
            urls = [*self._given, *filter(self._may_try, self._learned)]
            at = urls.index(url) if url in urls else -1
            self._leader = urls[(at + 1) % len(urls)]

    def _may_try(self, url: str) -> bool:
        """Return whether an address learned from a node should be tried.

        The client never downgrades from TLS to plain HTTP. It also never follows a remote node to a
        loopback address, where a different cluster might be listening.
        """
        if url in self._given:
            return True
        until_s, _ = self._shunned.get(url, (0.0, 0.0))
        secure = self._given[0].startswith("https:")
        if self._seconds() < until_s or (secure and not url.startswith("https:")):
            return False
        return not _is_here(url) or any(map(_is_here, self._given))

    def _shun(self, url: str) -> None:
        """Skip an unreachable URL for a while. Configured URLs are never skipped."""
        _, before_s = self._shunned.get(url, (0.0, 0.0))
        pause_s = min(max(before_s * 2, SHUN_S[0]), SHUN_S[1])
        self._shunned[url] = (self._seconds() + pause_s, pause_s)

    async def _who_leads(self) -> str | None:
        """Ask the other nodes for the leader's URL. Return `None` if there is no usable one."""
        others = sorted({*self._given, *filter(self._may_try, self._learned)} - {self._leader})
        random.shuffle(others)
        for other in others:
            leader = (await self._status(other)).get("leader")
            if isinstance(leader, str):
                return leader if self._may_try(leader) else None
        return None

    async def _meet_the_others(self, url: str) -> None:
        """Learn the addresses of all members, in case the configured nodes go down."""
        scheme = url.partition("://")[0]
        peers = (await self._status(url)).get("peers", ())
        if not peers:
            self._meeting = None  # Try again after the next reply.
        for peer in peers:
            other = f"{scheme}://{peer['http_addr']}"
            if peer["http_addr"] and other not in (*self._given, *self._learned):
                self._learned.append(other)

    async def _status(self, url: str) -> dict[str, Any]:
        """Return a node's `/status`, or an empty dict if it does not respond."""
        with suppress(OSError, ValueError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                exchange = await self._pool(url).send("GET", "/status")
                answer = await exchange.answer(CONNECT_TIMEOUT_S)
                return answer.body if answer is not None else {}
        return {}

    # Connections

    def _pool(self, url: str) -> Pool:
        pool = self._pools.get(url)
        if pool is None:
            pool = self._pools[url] = Pool(url, self._seconds, self._ssl, self._token)
        return pool

    def _retire(self, url: str) -> None:
        """Make the next request to `url` use a new connection. Requests in flight continue."""
        if url in self._pools:
            self._pools.pop(url).close()


def _is_definite(status: int, body: dict[str, Any], *, given: bool) -> bool:
    """Return whether a response is a lock node's final decision on the request.

    Gateways also return JSON errors, and a discovered address may lead to an unrelated server.
    """
    if status == 200:
        return "status" in body
    if status in (408, 429) or (status in (404, 405) and not given):
        return False
    return 400 <= status < 500 and "error" in body


def _is_here(url: str) -> bool:
    """Return whether a URL refers to the local machine."""
    try:
        address = ip_address(urlsplit(url).hostname or "")
    except ValueError:  # A host name or an invalid address.
        return "//localhost:" in f"{url}:"
    return address.is_loopback or address.is_unspecified


def _drop(attempts: list[asyncio.Task[Reply | None]]) -> None:
    """Cancel the oldest attempt and discard its result."""
    attempt = attempts.pop(0)
    attempt.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    attempt.cancel()
