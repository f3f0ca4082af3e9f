"""The client's connection to the cluster, which sends each request over the best link.

Every queue belongs to a partition, and every partition has a *route*: the link that currently
carries its requests and subscriptions. The best link leads to the partition's owner, which saves a
network hop. Any other node that knows an owner can forward to it. Nodes report the owners on the
stream, so routing costs no request.

A route changes its link in two ways:

* If the old link is responsive, new requests wait until the requests in flight have their
  responses. A producer's messages therefore stay in order.
* If the old link is late or lost, the requests that are safe to repeat are resent on the new link,
  in their original order. A request that is not safe to repeat waits for a late link until
  `GIVE_UP_SILENCE_S` has passed, and then fails with an unknown outcome.

A late link is given up only when another one is responsive, so a slow cluster causes no failover.
"""

import asyncio
import logging
import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from websockets.frames import CloseCode

from message_queue.client._deadlines import TICK_S, Deadline, Ticker
from message_queue.client.dialer import Dialer
from message_queue.client.errors import OutcomeUnknown, QueueError, Unavailable
from message_queue.client.flushing import FlushScheduler
from message_queue.client.items import MAX_FRAME_BYTES, PendingRequest, Reply, StaleItem
from message_queue.client.link import Link
from message_queue.vendor.nodekit.client.failover import SINGLE_ROUND_TIMEOUT_S
from message_queue.vendor.nodekit.client.group import NodeGroup
from message_queue.vendor.nodekit.client.nodes import Health
from message_queue.vendor.nodekit.client.runtime import forking
from message_queue.vendor.nodekit.client.settings import Settings
from message_queue.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport
from message_queue.vendor.nodekit.formats.json_codec import encode
from message_queue.vendor.nodekit.system.tasks import set_result_if_pending, wait_for_event

if TYPE_CHECKING:
    from message_queue.client.subscription import Subscription

log = logging.getLogger(__name__)

MIN_RETRY_DELAY_S = 0.02
MAX_RETRY_DELAY_S = 0.25
AVOID_S = 2.0
"""How long a route prefers other links after a node has responded with 503."""
GIVE_UP_SILENCE_S = 2.0
"""How long a silent link is kept while another link is responsive."""
OUTAGE_WARNING_S = 3.0
"""How long consumers wait without a responsive link before the client logs a warning."""
MAX_BATCH_BYTES = 1 << 20
MAX_IN_FLIGHT = 2048
"""The limit on the requests per link, which keeps the client below the server's limit."""
NO_ROOM_STATUSES = (429, 507)
_TEMPORARY_STATUSES = (503, *NO_ROOM_STATUSES)
# What a node can do for a partition, from worst to best.
_NO_OWNER, _FORWARDS, _OWNS = range(3)


@dataclass(slots=True, eq=False)
class _Route:
    """The way to one partition."""

    partition: int
    link: Link | None = None
    open_link: Link | None = None
    """The same as `link` if a new request may be sent on it immediately, or else None."""
    waiting: deque[PendingRequest] = field(default_factory=deque)
    subscriptions: list[Subscription] = field(default_factory=list)
    avoided: dict[Link, float] = field(default_factory=dict)
    """The time until which each link that recently responded with 503 is avoided."""


class StreamConnection:
    """A set of links to `/stream` that reconnects and retries automatically.

    Args:
        settings: How to reach the nodes.
        on_stray_delivery: Receives the deliveries for subscriptions that have moved or ended.

    Attributes:
        group: The client for HTTP requests, which shares the health of the nodes with the links.
        has_connected: Whether any link has ever opened.
        failovers: The number of late or lost links that a route has left.
        closing: Set by `close`.
    """

    def __init__(
        self, settings: Settings, on_stray_delivery: Callable[[Reply], None] = lambda item: None
    ) -> None:
        self.group = NodeGroup(settings, AsyncioTransport())
        self.closed = False
        self.has_connected = False
        self.failovers = 0
        self.closing = asyncio.Event()
        self.flush_scheduler = FlushScheduler()
        self._on_stray_delivery = on_stray_delivery
        self._loop = asyncio.get_running_loop()
        self._generation = forking.generation()
        self._dialer = Dialer(
            self.group, partial(Link, listener=self), self._on_link, self._on_dial_failure
        )
        self._links: list[Link] = []
        self._abandoned_links: set[Link] = set()
        """The late and lost links that already count in `failovers`."""
        self._closed_link_frames = 0
        self._routes: dict[int, _Route] = {}
        self._blocked: dict[_Route, None] = {}
        """An ordered set of the routes that wait for responses on their link."""
        self._cid = 0
        self._next_deadline_s = math.inf
        self.ticker = Ticker(self._tick)
        self._paused_requests = 0
        self._outage_s = 0.0
        """For how long subscriptions have been without a responsive link."""

    @property
    def connected(self) -> bool:
        """Whether any link is responsive."""
        return any(not link.is_late for link in self._links)

    @property
    def frames(self) -> int:
        """The number of data frames sent so far."""
        return self._closed_link_frames + sum(link.frames for link in self._links)

    @property
    def max_item_bytes(self) -> int:
        """The size of an item that fits on every link."""
        limits = (link.max_frame_bytes for link in self._links)
        return min(MAX_BATCH_BYTES, min(limits, default=MAX_FRAME_BYTES))

    def start(self) -> None:
        """Start connecting in the background, ahead of the first request."""
        self._dialer.dial_any()

    async def close(self) -> None:
        """Close all links. Pending requests end as if they had timed out."""
        self.closed = True
        self.ticker.cancel()
        self._expire_requests(math.inf)
        self.closing.set()
        for link in self._links:
            link.close()
        try:
            await self._dialer.close()
        finally:
            await self.group.close()
        await asyncio.sleep(0)  # Let the transports finish closing.

    def disconnect_threadsafe(self) -> None:
        """End all deliveries from another thread, even if the event loop is not running."""
        self.closed = True
        for link in list(self._links):
            if link.subscriptions:
                link.disconnect_threadsafe()

    # --- Requests ---------------------------------------------------------------------------------

    def next_cid(self) -> int:
        """Return a new correlation ID for an item or a subscription."""
        self._cid += 1
        return self._cid

    async def request(
        self,
        partition: int,
        item: dict[str, Any],
        *,
        repeatable: bool,
        timeout_s: float,
        deadline: Deadline | None = None,
        min_timeout_s: float = 0.0,
        waits_for_room: bool = True,
        is_stale: Callable[[], bool] | None = None,
        top_up: Callable[[], dict[str, Any] | None] | None = None,
    ) -> Reply:
        """Send an item toward a partition's owner, and return its response, which may be an error.

        Temporary errors (429, 503 and 507) are retried until the timeout expires. If an attempt may
        have taken effect, the item is sent again only if it is `repeatable`. `deadline` is the
        end of a timeout that has begun earlier. If it is less than `min_timeout_s` away, the client
        allows that time for the response. Without `waits_for_room`, a definite 429 or 507 is
        returned immediately. `top_up` may extend `item` in place (see `PendingRequest`).

        Raises:
            Unavailable: No node received the item in time, or the client is misconfigured.
            OutcomeUnknown: No definite response arrived in time.
            Refused: Every node has rejected the token.
            StaleItem: `is_stale` returned true before a delayed or repeated attempt.
        """
        route = self._routes.get(partition) or self._add_route(partition)
        now_s = self._loop.time()
        response_deadline = deadline = deadline or Deadline(self.ticker, now_s + timeout_s)
        # A timeout of 0 allows no retries, but the first attempt still needs time.
        if (remaining_s := deadline.at_s - now_s) <= 0:
            response_deadline = Deadline(self.ticker, now_s + SINGLE_ROUND_TIMEOUT_S)
        elif remaining_s < min_timeout_s:
            response_deadline = Deadline(self.ticker, now_s + min_timeout_s)
        # This becomes true once an attempt may have taken effect: it was sent and got no response,
        # or its error was not definite. A later rejection then no longer proves a failure.
        in_doubt = False
        last_reply: Reply | None = None
        pause_s = MIN_RETRY_DELAY_S
        while not self.closed:
            self._cid = item["cid"] = self._cid + 1
            future = self._loop.create_future()
            request = PendingRequest(
                self._cid,
                encode(item),
                partition,
                repeatable,
                response_deadline,
                future,
                is_stale,
                None if last_reply else top_up,
            )
            self._submit(route, request)
            try:
                reply: Reply | None = await future
            except QueueError as error:
                if in_doubt or request.sends:
                    raise OutcomeUnknown(f"no response to {item['op']}: {error}") from None
                raise
            if reply is None:
                in_doubt |= request.sends > 0
                break
            in_doubt |= request.sends > 1
            if reply.status not in _TEMPORARY_STATUSES or (
                reply.status != 503 and reply.definite and not waits_for_room
            ):
                reply.again = in_doubt
                return reply
            in_doubt |= not reply.definite
            last_reply = reply
            remaining_s = deadline.at_s - self._loop.time()
            if remaining_s <= 0 or (in_doubt and not repeatable):
                break
            if reply.status == 503:
                # Another node may serve the request immediately, so `retry_after_s` does not apply.
                self._avoid(route, route.link)
            jitter = random.uniform(0.5, 1.0)  # noqa: S311 - jitter
            await self.pause(min(pause_s * jitter, remaining_s))
            if self._loop.time() >= deadline.at_s or (is_stale and is_stale()):
                break
            pause_s = min(2 * pause_s, MAX_RETRY_DELAY_S)
        has_time = not self.closed and self._loop.time() < response_deadline.at_s
        if is_stale and has_time and (repeatable or not in_doubt) and is_stale():
            raise StaleItem(in_doubt)
        if last_reply is not None and not in_doubt:
            return last_reply
        raise self._failure(item["op"], in_doubt, last_reply, timeout_s)

    def send_ack_now(
        self, partition: int, item: dict[str, Any], *, more: bool, flushes: bool
    ) -> asyncio.Future[Reply | None]:
        """Make a first attempt at an ack, and with `flushes`, write it now if possible.

        `more` indicates that the next job starts without waiting for the response. The future
        receives the response, which may be an error, or None after a short timeout. In either
        case, the caller continues with `request`.
        """
        route, future = self._routes[partition], self._loop.create_future()
        if more:
            item["more"] = True
        item["cid"] = cid = self.next_cid()
        deadline = Deadline(self.ticker, self._loop.time() + SINGLE_ROUND_TIMEOUT_S)
        self._submit(route, PendingRequest(cid, encode(item), partition, True, deadline, future))
        if flushes and route.open_link is not None:
            route.open_link.flush(lingers=False)  # The next job's own requests must not wait.
        return future

    async def pause(self, pause_s: float) -> None:
        """Wait before a retry, or until the connection closes. Keep measuring stalls meanwhile."""
        self._paused_requests += 1
        self.ticker.start()
        try:
            await wait_for_event(self.closing, pause_s)
        finally:
            self._paused_requests -= 1

    def _failure(
        self, op: str, in_doubt: bool, last_reply: Reply | None, timeout_s: float
    ) -> QueueError:
        """Return the error for a request that has ended without a final response."""
        when = "before the client was closed" if self.closed else f"within {timeout_s:g} s"
        if not in_doubt:
            return Unavailable(
                f"no node could be reached {when}: {self._dialer.describe_failures()}"
            )
        cause = (
            f"; last error: {last_reply.status} {last_reply.body.get('error')}"
            if last_reply
            else ""
        )
        return OutcomeUnknown(f"no definite response to {op} {when}{cause}")

    def _submit(self, route: _Route, request: PendingRequest) -> None:
        self._next_deadline_s = min(self._next_deadline_s, request.deadline.at_s)
        link = route.open_link
        if link is not None and len(link.pending) < MAX_IN_FLIGHT:
            link.send_request(request)
        else:
            route.waiting.append(request)
            if len(route.waiting) == 1:
                self._update(route)
        self.ticker.start()

    def _all_requests(self) -> list[PendingRequest]:
        requests = [request for link in self._links for request in link.pending.values()]
        return requests + [request for route in self._routes.values() for request in route.waiting]

    def _expire_requests(self, now_s: float) -> None:
        """End the requests whose deadline has passed."""
        self._next_deadline_s = math.inf
        for request in self._all_requests():
            if request.future.done():
                continue
            if request.deadline.at_s <= now_s:
                request.future.set_result(None)
            else:
                self._next_deadline_s = min(self._next_deadline_s, request.deadline.at_s)
        for route in self._routes.values():
            route.waiting = deque([item for item in route.waiting if not item.future.done()])

    # --- Subscriptions ----------------------------------------------------------------------------

    def add_subscription(self, subscription: Subscription) -> None:
        """Keep a subscription on the best link for its partition."""
        route = self._routes.get(subscription.partition) or self._add_route(subscription.partition)
        route.subscriptions.append(subscription)
        self._update(route)
        self.ticker.start()

    def remove_subscription(self, subscription: Subscription) -> None:
        """Stop routing a subscription that has ended."""
        self._routes[subscription.partition].subscriptions.remove(subscription)

    def refresh(self, partition: int) -> None:
        """Offer the best link to the partition's subscriptions now, instead of at the next tick."""
        self._update(self._routes[partition])

    # --- Routes -----------------------------------------------------------------------------------

    def _add_route(self, partition: int) -> _Route:
        route = self._routes[partition] = _Route(partition)
        return route

    def _avoid(self, route: _Route, link: Link | None) -> None:
        """Prefer other links for a while, because this one's node cannot serve the partition."""
        if link is not None and not link.is_lost:
            route.avoided[link] = self._loop.time() + AVOID_S
            self._update(route)

    def _update_all(self) -> None:
        for route in self._routes.values():
            self._update(route)

    def _update(self, route: _Route) -> None:
        """Move a route to its best link if that is possible now, and send what has been waiting."""
        if self.closed or self._generation != forking.generation():
            return
        # Reset the route's status. The code below marks it as open or blocked, or as neither if
        # there is no responsive link.
        route.open_link = None
        self._blocked.pop(route, None)
        best, is_better_imminent = self._choose_link(route)
        if best is None:
            return
        if not is_better_imminent:  # Moving a subscription is more expensive than waiting.
            for subscription in list(route.subscriptions):
                subscription.follow(best)
        if route.link is not None and route.link is not best:
            if route.link.is_late or route.link.is_lost:
                self._count_failover(route.link)
                self._take_back(route.link)
            elif any(item.partition == route.partition for item in route.link.pending.values()):
                self._blocked[route] = None
                return
        route.link = best
        while route.waiting and len(best.pending) < MAX_IN_FLIGHT:
            request = route.waiting.popleft()
            if request.future.done():
                continue
            if request.is_stale and request.is_stale():
                request.future.set_result(None)
            else:
                best.send_request(request)
        if route.waiting:
            self._blocked[route] = None
        else:
            route.open_link = best

    def _choose_link(self, route: _Route) -> tuple[Link | None, bool]:
        """Return the best responsive link, and whether a link to the owner is about to open.

        If the best link does not lead to the owner, this starts to look for a better one.
        """
        now_s = self._loop.time()

        def rank(link: Link) -> tuple[float, int, bool]:
            avoided_for_s = max(0.0, route.avoided.get(link, 0.0) - now_s)
            return -avoided_for_s, _ability(link, route.partition), link is route.link

        # Every tick checks every route, so avoid ranking all links if none can be better.
        link = route.link
        if link and not link.is_late and rank(link) == (0, _OWNS, True) and link in self._links:
            return link, False
        best = max((link for link in self._links if not link.is_late), key=rank, default=None)
        if best is None or rank(best)[0] < 0 or _ability(best, route.partition) == _NO_OWNER:
            self._dialer.dial_any()
            return best, False
        owner = best.owners[route.partition]
        if owner is None or owner == best.address:
            return best, False
        is_owner_link_imminent = self._dialer.dial(owner)
        return best, is_owner_link_imminent

    def _take_back(self, link: Link) -> None:
        """Return the repeatable requests of a late or lost link to the front of their routes."""
        for request in reversed(list(link.pending.values())):
            if request.repeatable:
                del link.pending[request.cid]
                route = self._routes[request.partition]
                route.waiting.appendleft(request)
                route.open_link = None

    def _count_failover(self, link: Link) -> None:
        if link not in self._abandoned_links:
            in_use = {route.link for route in self._routes.values()}
            self._abandoned_links = (self._abandoned_links & in_use) | {link}
            self.failovers += 1

    # --- Events of the links ----------------------------------------------------------------------

    def _on_link(self, link: Link, replaced: Link | None) -> None:
        """Start using a new link, which may replace a late link to the same URL."""
        if self.closed or link.is_lost:
            link.close()
            return
        self.has_connected = True
        self._links.append(link)
        if replaced in self._links and all(item.repeatable for item in replaced.pending.values()):
            replaced.close()
            self._remove_link(replaced)
        self._update_all()

    def _on_dial_failure(self, error: QueueError | None) -> None:
        """Try the next node, or fail everything that waits if no node can ever be used."""
        if error is not None:
            for route in self._routes.values():
                while route.waiting:
                    if not (future := route.waiting.popleft().future).done():
                        future.set_exception(error)
                for subscription in list(route.subscriptions):
                    subscription.fail(error)
            return
        if not self.has_connected and any(route.waiting for route in self._routes.values()):
            failures = self._dialer.describe_failures()
            self.group.settings.first_contact.on_retry(failures, self._loop.time())
        for route in self._routes.values():
            if route.waiting or route.subscriptions:
                self._update(route)

    def on_change(self, link: Link) -> None:
        """Handle a link that was lost, became late or recovered, or has reported new owners."""
        if link not in self._links:
            return
        if link.is_lost:
            self._remove_link(link)
        elif link.is_late:
            self.group.monitor.mark(link.node, Health.SILENT)
        else:
            self._dialer.learn_addresses(link)
        self._update_all()

    def _remove_link(self, link: Link) -> None:
        """Forget a closed link, and resend or fail its requests.

        If the link was closed because a frame was too large, the largest request fails with 413.
        """
        self._links.remove(link)
        self._closed_link_frames += link.frames
        for route in self._routes.values():
            route.avoided.pop(link, None)
        if link.close_code == CloseCode.MESSAGE_TOO_BIG and link.pending:
            largest = max(link.pending.values(), key=lambda request: len(request.item))
            del link.pending[largest.cid]
            detail = f"{len(largest.item)} bytes exceed the limit of the node or of a proxy"
            body = {"error": "Request body too large", "detail": detail}
            set_result_if_pending(largest.future, Reply(413, body))
        self._take_back(link)
        for request in link.pending.values():
            set_result_if_pending(request.future, None)
        link.pending.clear()

    def on_items(self, link: Link, items: list[Reply]) -> None:
        """Pass deliveries and errors to their subscriptions, and resume the blocked routes."""
        for item in items:
            cid = item.cid if item.subscription is None else item.subscription
            subscription = link.subscriptions.get(cid or 0)
            if subscription is None:
                if item.messages is not None:
                    self._on_stray_delivery(item)
                elif cid is None:
                    log.debug("%s rejected an item: %s", link.node.url, item.body)
            elif item.status == 503:
                log.info("%s cannot serve a subscription: %s", link.node.url, item.body)
                self._avoid(self._routes[subscription.partition], link)
            else:
                subscription.on_item(item, link.echoed_ms)
        if self._blocked:
            for route in list(self._blocked):
                self._update(route)

    # --- Timers -----------------------------------------------------------------------------------

    def _tick(self, elapsed_s: float) -> None:
        """Check the links and the deadlines, for as long as anything is expected from a node."""
        if self.closed:
            return
        try:
            if self._generation == forking.generation():
                self._check_links_and_deadlines(elapsed_s)
        finally:  # Without further ticks, no request would ever time out.
            if (
                self._paused_requests
                or any(link.is_in_use for link in self._links)
                or any(route.waiting or route.subscriptions for route in self._routes.values())
            ):
                self.ticker.start()

    def _check_links_and_deadlines(self, elapsed_s: float) -> None:
        now_s = self._loop.time()
        # A blocked event loop must not make a node appear silent.
        elapsed_s = min(elapsed_s, 1.5 * TICK_S)
        for link in list(self._links):
            link.tick(elapsed_s)
            if link.silent_s >= GIVE_UP_SILENCE_S and self.connected and not link.is_lost:
                link.close()
                self._remove_link(link)
        if now_s >= self._next_deadline_s:
            self._expire_requests(now_s)
        self._update_all()
        self._report_outage(elapsed_s)

    def _report_outage(self, elapsed_s: float) -> None:
        """Log one warning per outage, because a consumer waits without raising an error."""
        if self.connected or not any(route.subscriptions for route in self._routes.values()):
            self._outage_s = 0.0
            return
        if self._outage_s < OUTAGE_WARNING_S <= self._outage_s + elapsed_s:
            log.warning("waiting for a node to respond: %s", self._dialer.describe_failures())
        self._outage_s += elapsed_s


def _ability(link: Link, partition: int) -> int:
    """Return what a link's node can do for a partition, according to the node itself."""
    owner = link.owners[partition]
    return _NO_OWNER if owner is None else _OWNS if owner == link.address else _FORWARDS
