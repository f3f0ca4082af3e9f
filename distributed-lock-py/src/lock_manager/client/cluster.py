"""Leader discovery and request retries.

A request is sent to one node after another until it gets an authoritative reply, which is a lock
node's final decision rather than a redirect or a temporary error. Resending is safe because of the
request ID: a request takes effect at most once, and all copies of a waiting request share one
position in the queue.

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
from lock_manager.client.pool import CONNECT_TIMEOUT_S, ConnectionPool, Exchange, Response

# The delay before the next attempt after one has failed.
MIN_BACKOFF_S = 0.02
MAX_BACKOFF_S = 0.5
RESPONSE_TIMEOUT_S = 5.0  # In addition to the time that the request may wait for a lock.
# The interval at which a request is sent again while earlier attempts are still waiting.
MIN_RESEND_INTERVAL_S = 1.0
MAX_RESEND_INTERVAL_S = 4.0
# How often one attempt returns to a URL that redirected it. If the URL is a load balancer, a new
# connection may reach a different node.
MAX_REDIRECT_ROUNDS = 4
DEADLINE_GRACE_S = 0.05  # Extra time to find out whether the request was ever sent.
# How long an unreachable address is skipped.
MIN_AVOID_S = 1.0
MAX_AVOID_S = 60.0


class Reply(NamedTuple):
    """An authoritative response from the lock service, either a success or a rejection."""

    status: int
    body: dict[str, Any]
    sent_s: float  # When the request was sent, on the clock that measures leases.


class _Request:
    """The state of one request across all attempts to send it."""

    def __init__(self, path: str, body: dict[str, Any], started_s: float, timeout_s: float) -> None:
        self.path = path
        self.body = msgspec.json.encode(body)
        self.started_s = started_s
        self.response_timeout_s = timeout_s
        self.max_interval_s = MAX_RESEND_INTERVAL_S
        self.definite = True  # Whether the request is known to have had no effect.
        self.last_error = ""
        # When each attempt started to contact its current node.
        self.attempt_started_s: dict[asyncio.Task[Any] | None, float] = {}

    def is_awaiting_response(self, attempt: asyncio.Task[Any], now_s: float) -> bool:
        """Return whether the attempt must have connected by now and is awaiting a response."""
        return now_s - self.attempt_started_s.get(attempt, now_s) > CONNECT_TIMEOUT_S

    def record_failure(self, url: str, reason: object, *, definite: bool) -> None:
        """Record why an attempt failed. `definite` means that the attempt had no effect."""
        self.definite = self.definite and definite
        self.last_error = f" ({url}: {reason})"

    def record_disconnect(self, connection_age_s: float) -> None:
        """Shorten the resend interval after a connection was closed while the request waited.

        If a proxy closes idle connections, the next one must be open before that happens again.
        """
        if connection_age_s >= MIN_RESEND_INTERVAL_S:
            self.max_interval_s = min(self.max_interval_s, connection_age_s / 2)


class Cluster:
    """A connection to the cluster as a whole. It must be used from a single event loop.

    Args:
        urls: The HTTP addresses of one or more nodes. The others are discovered.
        clock: Returns the time in seconds on the clock that measures leases.
        ssl: The TLS context for `https` URLs.
        token: The bearer token to send.
    """

    def __init__(
        self,
        urls: Sequence[str],
        clock: Callable[[], float],
        ssl: ssl.SSLContext | None,
        token: str | None,
    ) -> None:
        self._configured_urls = tuple(dict.fromkeys(urls))
        self._discovered_urls: list[str] = []
        self._leader = self._configured_urls[0]  # The URL that last gave an authoritative reply.
        self._avoided: dict[str, tuple[float, float]] = {}  # URL -> (end time, duration)
        self._clock = clock
        self._ssl = ssl
        self._token = token
        self._pools: dict[str, ConnectionPool] = {}
        self._discovery_task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Stop discovering members and close the idle connections."""
        if self._discovery_task is not None:
            self._discovery_task.cancel()
            await asyncio.gather(self._discovery_task, return_exceptions=True)
        for pool in self._pools.values():
            pool.close()
        await asyncio.sleep(0)  # Let the transports finish closing.

    async def request(
        self, path: str, body: dict[str, Any], *, retry_timeout_s: float, wait_s: float = 0.0
    ) -> Reply:
        """Send a POST request and retry it until there is an authoritative reply.

        Args:
            path: The path of the endpoint.
            body: The JSON body.
            retry_timeout_s: How long to keep retrying after `wait_s` has passed.
            wait_s: How long the server may legitimately delay its response.

        Raises:
            Unavailable: No node gave an authoritative reply in time.
        """
        started_s = asyncio.get_running_loop().time()
        request = _Request(path, body, started_s, wait_s + RESPONSE_TIMEOUT_S)
        exchange_in_flight = self._get_pool(self._leader).send_now("POST", path, request.body)
        if exchange_in_flight is not None:  # Fast path: the last known leader responds promptly.
            with suppress(OSError):
                response = await exchange_in_flight.wait_for_response(
                    min(MIN_RESEND_INTERVAL_S, wait_s + retry_timeout_s)
                )
                if (
                    response is not None
                    and (reply := self._to_reply(exchange_in_flight, response)) is not None
                ):
                    return reply
        return await self._retry(request, started_s + wait_s + retry_timeout_s, exchange_in_flight)

    async def _retry(
        self, request: _Request, deadline_s: float, exchange_in_flight: Exchange | None
    ) -> Reply:
        """Keep sending a request, possibly on several connections at once, until the deadline.

        `exchange_in_flight` is the first attempt, if the fast path has already sent it.
        """
        loop = asyncio.get_running_loop()
        attempts: list[asyncio.Task[Reply | None]] = []  # Oldest first.
        next_attempt_s = request.started_s
        interval_s, backoff_s = MIN_RESEND_INTERVAL_S, MIN_BACKOFF_S
        if exchange_in_flight is not None:
            attempts.append(
                asyncio.create_task(self._attempt(request, exchange_in_flight=exchange_in_flight))
            )
            # Disconnect even if the task is canceled before it starts.
            attempts[0].add_done_callback(lambda _: exchange_in_flight.disconnect())
            next_attempt_s += interval_s
            interval_s *= 2
        try:
            while (now_s := loop.time()) < deadline_s or (
                attempts and request.definite and now_s < deadline_s + DEADLINE_GRACE_S
            ):
                if next_attempt_s <= now_s < deadline_s:
                    if not attempts:
                        interval_s = MIN_RESEND_INTERVAL_S
                    if any(
                        request.is_awaiting_response(newer_attempt, now_s)
                        for newer_attempt in attempts[1:]
                    ):
                        _cancel_oldest(attempts)  # A newer attempt now keeps the queue position.
                        request.definite = False
                    attempt = self._attempt(request, is_parallel=bool(attempts))
                    attempts.append(asyncio.create_task(attempt))
                    next_attempt_s = now_s + min(interval_s, request.max_interval_s)
                    interval_s *= 2
                if now_s < deadline_s:
                    pause_s = min(next_attempt_s, deadline_s) - now_s
                else:
                    pause_s = deadline_s + DEADLINE_GRACE_S - now_s
                if not attempts:
                    await asyncio.sleep(pause_s)
                    continue
                finished_attempts, _ = await asyncio.wait(
                    attempts, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED
                )
                for finished in [attempt for attempt in attempts if attempt in finished_attempts]:
                    attempts.remove(finished)
                    if (reply := finished.result()) is not None:
                        return reply
                    jitter = random.uniform(0.5, 1.0)  # noqa: S311 - jitter is not security sensitive
                    next_attempt_s = min(next_attempt_s, loop.time() + backoff_s * jitter)
                    backoff_s = min(backoff_s * 2, MAX_BACKOFF_S)
            self._try_next_url_first(self._leader)
            raise Unavailable(
                f"no node responded to {request.path}{request.last_error}",
                definite=request.definite and not attempts,
            )
        finally:
            if attempts:
                unfinished = set(attempts)
                while attempts:
                    _cancel_oldest(attempts)
                await asyncio.wait(unfinished)  # Wait until their connections are closed.

    async def _attempt(
        self,
        request: _Request,
        *,
        is_parallel: bool = False,
        exchange_in_flight: Exchange | None = None,
    ) -> Reply | None:
        """Try one node after another. Return `None` if none gives an authoritative reply.

        If `is_parallel` is set, an earlier attempt is still waiting, so first check whether the
        leader has changed. `exchange_in_flight` is a request already sent to the first node.
        """
        if is_parallel:
            leader = await self._find_leader()
        else:
            leader = exchange_in_flight.url if exchange_in_flight else None
        candidates = deque(url for url in (leader, self._leader, *self._configured_urls) if url)
        tried_urls: set[str] = set()
        redirecting_urls: list[str] = []
        rounds = 0
        while True:
            while candidates:
                url = candidates.popleft()
                if url in tried_urls:
                    continue
                tried_urls.add(url)
                reply = await self._try_node(url, request, exchange_in_flight)
                exchange_in_flight = None
                if isinstance(reply, Reply):
                    return reply
                if reply is not None:
                    redirecting_urls.append(url)
                    if self._may_try(reply):
                        candidates.appendleft(reply)
            rounds += 1
            if redirecting_urls and rounds < MAX_REDIRECT_ROUNDS:
                tried_urls.difference_update(redirecting_urls)
                candidates.extend(redirecting_urls)
                redirecting_urls.clear()
            elif rounds == 1:  # No node redirected the request, so try the discovered members.
                candidates.extend(url for url in self._discovered_urls if self._may_try(url))
            else:
                return None

    async def _try_node(
        self, url: str, request: _Request, exchange_in_flight: Exchange | None
    ) -> Reply | str | None:
        """Send a request to one node. Return its reply, a redirect URL, or `None` on failure."""
        request.attempt_started_s[asyncio.current_task()] = asyncio.get_running_loop().time()
        try:
            exchange = exchange_in_flight or await self._get_pool(url).send(
                "POST", request.path, request.body
            )
        except (OSError, ValueError) as error:
            # The request was never sent.
            request.record_failure(url, str(error) or type(error).__name__, definite=True)
            self._try_next_url_first(url)
            if isinstance(error, TimeoutError):
                self._avoid(url)
            return None
        try:
            response = await exchange.wait_for_response(request.response_timeout_s)
            if response is None:
                exchange.disconnect()
                raise TimeoutError(f"no response within {request.response_timeout_s:g} s")
        except OSError as error:
            request.record_failure(url, error, definite=False)
            request.record_disconnect(self._clock() - exchange.sent_s)
            self._try_next_url_first(url)
            return None
        if (reply := self._to_reply(exchange, response)) is not None:
            return reply
        status, body, from_lock_node = response
        self._discard_pool(url)
        if status == 307 and isinstance(leader := body.get("leader"), str):
            request.record_failure(url, f"redirects to {leader}", definite=True)
            return leader
        # The response is from a gateway, or from a node that cannot serve the request.
        definite = from_lock_node and body.get("definite") is not False
        request.record_failure(url, f"{status} {body.get('error', '')}".strip(), definite=definite)
        request.record_disconnect(self._clock() - exchange.sent_s)
        if not from_lock_node:
            self._avoid(url)
        return None

    def _to_reply(self, exchange: Exchange, response: Response) -> Reply | None:
        """Convert a response to a `Reply`, or return `None` if it is not authoritative."""
        url = exchange.url
        if not _is_authoritative(
            response.status, response.body, is_configured=url in self._configured_urls
        ):
            return None
        self._record_leader(url)
        return Reply(response.status, response.body, exchange.sent_s)

    # Leader discovery

    def _record_leader(self, url: str) -> None:
        """Record that `url` gave an authoritative reply."""
        self._leader = url
        self._avoided.pop(url, None)
        if self._discovery_task is None:
            self._discovery_task = asyncio.create_task(self._discover_members(url))

    def _try_next_url_first(self, url: str) -> None:
        """Make future requests start at the URL after `url`, unless a new leader was found."""
        if self._leader == url:
            urls = [*self._configured_urls, *filter(self._may_try, self._discovered_urls)]
            index = urls.index(url) if url in urls else -1
            self._leader = urls[(index + 1) % len(urls)]

    def _may_try(self, url: str) -> bool:
        """Return whether an address learned from a node should be tried.

        The client never downgrades from TLS to plain HTTP. It also never follows a remote node to a
        loopback address, where a different cluster might be listening.
        """
        if url in self._configured_urls:
            return True
        until_s, _ = self._avoided.get(url, (0.0, 0.0))
        secure = self._configured_urls[0].startswith("https:")
        if self._clock() < until_s or (secure and not url.startswith("https:")):
            return False
        return not _is_local(url) or any(map(_is_local, self._configured_urls))

    def _avoid(self, url: str) -> None:
        """Skip an unreachable URL for a while. Configured URLs are never skipped."""
        _, previous_s = self._avoided.get(url, (0.0, 0.0))
        pause_s = min(max(previous_s * 2, MIN_AVOID_S), MAX_AVOID_S)
        self._avoided[url] = (self._clock() + pause_s, pause_s)

    async def _find_leader(self) -> str | None:
        """Query the other nodes for the leader's URL. Return `None` if there is no usable one."""
        other_urls = sorted(
            {*self._configured_urls, *filter(self._may_try, self._discovered_urls)} - {self._leader}
        )
        random.shuffle(other_urls)
        for other_url in other_urls:
            leader = (await self._fetch_status(other_url)).get("leader")
            if isinstance(leader, str):
                return leader if self._may_try(leader) else None
        return None

    async def _discover_members(self, url: str) -> None:
        """Learn the addresses of all members, in case the configured nodes go down."""
        scheme = url.partition("://")[0]
        peers = (await self._fetch_status(url)).get("peers", ())
        if not peers:
            self._discovery_task = None  # Try again after the next reply.
        for peer in peers:
            peer_url = f"{scheme}://{peer['http_addr']}"
            if peer["http_addr"] and peer_url not in (
                *self._configured_urls,
                *self._discovered_urls,
            ):
                self._discovered_urls.append(peer_url)

    async def _fetch_status(self, url: str) -> dict[str, Any]:
        """Return a node's `/status`, or an empty dict if it does not respond."""
        with suppress(OSError, ValueError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                exchange = await self._get_pool(url).send("GET", "/status")
                response = await exchange.wait_for_response(CONNECT_TIMEOUT_S)
                return response.body if response is not None else {}
        return {}

    # Connections

    def _get_pool(self, url: str) -> ConnectionPool:
        pool = self._pools.get(url)
        if pool is None:
            pool = self._pools[url] = ConnectionPool(url, self._clock, self._ssl, self._token)
        return pool

    def _discard_pool(self, url: str) -> None:
        """Make the next request to `url` use a new connection. Requests in flight continue."""
        if url in self._pools:
            self._pools.pop(url).close()


def _is_authoritative(status: int, body: dict[str, Any], *, is_configured: bool) -> bool:
    """Return whether a response is a lock node's final decision on the request.

    Gateways also return JSON errors, and a discovered address may lead to an unrelated server.
    """
    if status == 200:
        return "status" in body
    if status in (408, 429) or (status in (404, 405) and not is_configured):
        return False
    return 400 <= status < 500 and "error" in body


def _is_local(url: str) -> bool:
    """Return whether a URL refers to the local machine."""
    try:
        address = ip_address(urlsplit(url).hostname or "")
    except ValueError:  # A host name or an invalid address.
        return "//localhost:" in f"{url}:"
    return address.is_loopback or address.is_unspecified


def _cancel_oldest(attempts: list[asyncio.Task[Reply | None]]) -> None:
    """Cancel the oldest attempt and discard its result."""
    attempt = attempts.pop(0)
    attempt.add_done_callback(lambda finished: finished.cancelled() or finished.exception())
    attempt.cancel()
