"""The opening of links to the nodes.

Links are opened on demand, one at a time. If an attempt is late, the next node is tried in
parallel.

NAT or a load balancer may make the address that a node reports unreachable, or give it to another
cluster. The client therefore learns addresses only if a listed URL is a node's own address, and
uses them only while no listed URL can serve it.

A load balancer's URL leads to several nodes. If none of its links can serve the client, the URL is
dialed again, and the client keeps one link to each node that it reaches.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable, Sequence

from message_queue.client.errors import (
    QueueError,
    Refused,
    WrongService,
    from_node_error,
)
from message_queue.client.link import HandshakeRejected, Link, NotHttp
from message_queue.vendor.nodekit.client import review
from message_queue.vendor.nodekit.client.errors import as_misconfiguration, describe_error
from message_queue.vendor.nodekit.client.failover.race import CONNECT_TIMEOUT_S, late_at_s
from message_queue.vendor.nodekit.client.failover.rounds import MIN_BACKOFF_S, Backoff
from message_queue.vendor.nodekit.client.failover.tokens import TokenChange
from message_queue.vendor.nodekit.client.group import NodeGroup
from message_queue.vendor.nodekit.client.messages import Response
from message_queue.vendor.nodekit.client.nodes import Health, Node
from message_queue.vendor.nodekit.client.runtime.stalls import ResponseTimeout

log = logging.getLogger(__name__)

MAX_BACKOFF_S = 1.0
REDIAL_INTERVAL_S = 1.0
"""How often a URL that already has a responsive link is dialed in search of another node."""
AUTH_ERRORS = {401: "Authorization token required or invalid", 403: "Insufficient permissions"}
_NOT_A_NODE_STATUSES = (200, 400, 404, 405)
"""Statuses for `GET /stream` which indicate that the URL does not lead to a queue node."""


class _Endpoint:
    """A URL of a node, and the state of the attempts to connect to it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.links: list[Link] = []
        """The links that were opened to this URL, oldest first. Some may be late or lost."""
        self.address: str | None = None
        """The address by which the cluster knows the node, as far as the client has learned it."""
        self.attempt: asyncio.Task[None] | None = None
        self.started_s = self.retry_at_s = 0.0
        self.backoff = Backoff(random.uniform, MAX_BACKOFF_S)
        self.failure = ""
        """Why the last attempt failed."""
        self.permanent_error: QueueError | None = None

    @property
    def needs_link(self) -> bool:
        """Whether the endpoint has no responsive link."""
        return not self.responsive_links

    @property
    def responsive_links(self) -> list[Link]:
        """The links that are neither late nor lost."""
        return [link for link in self.links if not (link.is_late or link.is_lost)]

    @property
    def may_have_other_nodes(self) -> bool:
        """Whether the URL may be a load balancer, because its node reports a different address."""
        return any(link.address and not _is_direct(link) for link in self.responsive_links)

    @property
    def is_hopeless(self) -> bool:
        """Whether no request should wait for this endpoint. A learned address need not work."""
        has_failed = self.permanent_error or (self.failure and not self.node.is_configured)
        return self.needs_link and bool(has_failed)

    def is_at(self, address: str) -> bool:
        """Return whether this is known to be the node that the cluster calls `address`."""
        return address == (self.address or self.node.address)


class Dialer:
    """The component that opens links.

    Args:
        group: The nodes and their health, which the client's HTTP requests share.
        create_link: Returns a new link to a node, which is not yet open.
        on_link: Receives each new link, and the late link to the same URL that it replaces.
        on_failure: Called after a failed attempt. It receives an error if every URL has failed in a
            way that a retry cannot fix, and otherwise None.
    """

    def __init__(
        self,
        group: NodeGroup,
        create_link: Callable[[Node], Link],
        on_link: Callable[[Link, Link | None], None],
        on_failure: Callable[[QueueError | None], None],
    ) -> None:
        self._group = group
        self._create_link = create_link
        self._on_link = on_link
        self._on_failure = on_failure
        self._loop = asyncio.get_running_loop()
        self._endpoints = [_Endpoint(node) for node in group.nodes]
        random.shuffle(self._endpoints)  # Spread clients over the nodes.
        self._has_connected = False
        self._token_change = TokenChange()

    def dial_any(self) -> None:
        """Make progress toward one more responsive link."""
        self._follow_node_list()
        self._dial([endpoint for endpoint in self._endpoints if endpoint.needs_link])
        cutoff_s = self._loop.time() - REDIAL_INTERVAL_S
        due = [endpoint for endpoint in self._endpoints if endpoint.started_s <= cutoff_s]
        self._dial([endpoint for endpoint in due if endpoint.may_have_other_nodes])

    def learn_addresses(self, link: Link) -> None:
        """Add the owners that a node has reported to the client's list of nodes."""
        node, nodes = link.node, self._group.nodes
        if link.is_lost:
            return
        if _is_direct(link):
            nodes.is_direct = True
        if nodes.is_direct:
            scheme = node.url.partition("://")[0]
            listed = {
                _normalize(endpoint.address or endpoint.node.address)
                for endpoint in self._endpoints
                if endpoint.node.is_configured
            }
            addresses = dict.fromkeys(filter(None, (link.address, *link.owners)))
            nodes.update(
                [f"{scheme}://{item}" for item in addresses if _normalize(item) not in listed],
                is_complete=None not in link.owners,
            )
            self._follow_node_list()

    def _follow_node_list(self) -> None:
        """Add endpoints for new nodes, and drop the unused endpoints of forgotten ones."""
        nodes = list(self._group.nodes)
        self._endpoints = [
            endpoint
            for endpoint in self._endpoints
            if endpoint.node in nodes or endpoint.attempt is not None or not endpoint.needs_link
        ]
        urls = {endpoint.node.url for endpoint in self._endpoints}
        self._endpoints += [_Endpoint(node) for node in nodes if node.url not in urls]

    def dial(self, address: str) -> bool:
        """Make progress toward a link to the node at `address`, and return whether one is imminent.

        If no URL is known to lead there, the URLs whose nodes have not identified themselves are
        tried. A URL may spell a node's address differently, such as `localhost` for `127.0.0.1`.
        """
        listed = [endpoint for endpoint in self._endpoints if endpoint.node.is_configured]
        usable = self._endpoints if all(endpoint.needs_link for endpoint in listed) else listed
        candidates = [endpoint for endpoint in usable if endpoint.is_at(address)] or [
            endpoint for endpoint in listed if endpoint.address is None
        ]
        candidates = [endpoint for endpoint in candidates if endpoint.needs_link]
        self._dial(candidates)
        return any(
            self._is_connecting_promptly(endpoint) and endpoint.node.health is Health.UP
            for endpoint in candidates
        )

    def describe_failures(self) -> str:
        """Return why each URL has no responsive link."""
        failures = "; ".join(
            f"{endpoint.node.url}: {endpoint.failure or 'no response'}"
            for endpoint in self._endpoints
            if endpoint.needs_link
        )
        return self._group.settings.first_contact.add_advice(failures)

    async def close(self) -> None:
        """Cancel the attempts in progress."""
        attempts = [endpoint.attempt for endpoint in self._endpoints if endpoint.attempt]
        for attempt in attempts:
            attempt.cancel()
        if attempts:
            await asyncio.wait(attempts)

    def _dial(self, candidates: Sequence[_Endpoint]) -> None:
        """Start connecting to the best of `candidates`, unless an attempt has just started."""
        if any(map(self._is_connecting_promptly, candidates)):
            return
        now_s = self._loop.time()
        due = [item for item in candidates if item.attempt is None and item.retry_at_s <= now_s]
        if due:
            endpoint = min(due, key=_rank)
            endpoint.started_s = now_s
            endpoint.attempt = self._loop.create_task(self._connect(endpoint), name="queue-client")

    def _is_connecting_promptly(self, endpoint: _Endpoint) -> bool:
        late_s = late_at_s(endpoint.node, endpoint.started_s)
        return endpoint.attempt is not None and self._loop.time() < late_s

    async def _connect(self, endpoint: _Endpoint) -> None:
        """Make one attempt. An unexpected error is logged, and the usual backoff follows."""
        link = self._create_link(endpoint.node)
        try:
            await self._open(endpoint, link)
        except Exception as error:
            endpoint.attempt, endpoint.failure = None, repr(error)
            endpoint.retry_at_s = self._loop.time() + endpoint.backoff.next_pause_s()
            log.exception("cannot connect to %s", endpoint.node.url)
            link.close()

    async def _open(self, endpoint: _Endpoint, link: Link) -> None:
        try:
            # Allow for the round trips of TCP, TLS and the WebSocket handshake on a slow network.
            async with ResponseTimeout(CONNECT_TIMEOUT_S + endpoint.node.late_s):
                await link.open()
        except (OSError, HandshakeRejected) as error:
            if _may_require_tls(endpoint.node, error) and endpoint.node.requires_tls is None:
                await self._group.monitor.detect_tls(endpoint.node)
            has_new_token = await self._may_accept_new_token(error, link.token)
            endpoint.attempt = None
            self._record_failure(endpoint, error, has_new_token=has_new_token)
            return
        now_s = self._loop.time()
        endpoint.attempt = endpoint.permanent_error = None
        endpoint.failure, endpoint.address = "", link.address
        # The pause keeps the client from spinning if the node closes each new connection.
        endpoint.retry_at_s = now_s + MIN_BACKOFF_S
        endpoint.backoff.reset()
        endpoint.node.record_response(now_s)
        self._has_connected = True
        self._token_change.reset()
        if any(other.address == link.address for other in endpoint.responsive_links):
            link.close()  # A late link has recovered, or a load balancer chose the same node again.
            return
        open_links = [other for other in endpoint.links if not other.is_lost]
        endpoint.links = [*open_links, link]
        self.learn_addresses(link)
        self._on_link(link, next((other for other in reversed(open_links) if other.is_late), None))

    def _record_failure(
        self, endpoint: _Endpoint, error: OSError | HandshakeRejected, *, has_new_token: bool
    ) -> None:
        node = endpoint.node
        is_timeout = isinstance(error, TimeoutError)
        permanent_error: QueueError | None = None
        if isinstance(error, HandshakeRejected):
            if not has_new_token:
                permanent_error = self._review_rejection(node.url, error.response)
            failure = str(error.response.fields().get("error", error))
        else:
            if (misconfiguration := as_misconfiguration(node.url, error)) is not None:
                permanent_error = from_node_error(misconfiguration)
            elif _may_require_tls(node, error) and node.requires_tls:
                permanent_error = WrongService(
                    f"{node.url}: the server uses TLS. Use an https:// URL"
                )
            elif isinstance(error, NotHttp) and not self._has_connected:
                permanent_error = WrongService(
                    f"{node.url} is not a message queue node: {describe_error(error)}"
                )
            failure = "timed out" if is_timeout else describe_error(error)
        failure = str(permanent_error or failure).removeprefix(f"{node.url}: ")
        if failure != endpoint.failure:  # Log each error once, not at every attempt.
            log.info("cannot connect to %s: %s", node.url, failure)
        endpoint.failure, endpoint.permanent_error = failure, permanent_error
        endpoint.retry_at_s = self._loop.time() + endpoint.backoff.next_pause_s()
        self._group.monitor.mark(node, Health.SILENT if is_timeout else Health.FAILING)
        errors = [item.permanent_error for item in self._endpoints if item.permanent_error]
        if not errors or not all(item.is_hopeless for item in self._endpoints):
            self._on_failure(None)
            return
        self._token_change.reset()
        for item in self._endpoints:  # A later request finds out for itself.
            item.permanent_error = None
            item.backoff.reset()
        self._on_failure(permanent_error or errors[0])

    async def _may_accept_new_token(self, error: Exception, sent_token: str | None) -> bool:
        """Return whether a node has rejected a token that is being replaced."""
        if not isinstance(error, HandshakeRejected) or error.response.status not in AUTH_ERRORS:
            return False
        # This wait needs no limit, because each call that depends on the link has a timeout.
        token = await self._group.settings.token.compare(sent_token, asyncio.sleep)
        return (
            self._token_change.retry_delay_s(error.response.status, token, self._loop.time())
            is not None
        )

    def _review_rejection(self, url: str, response: Response) -> QueueError | None:
        """Return the error for a rejected handshake, or None if a later attempt may succeed."""
        sender, status = review.sending_service(response), response.status
        verdict = self._group.review(response)
        if sender is not None and isinstance(verdict, review.WrongService):
            return WrongService(f"{url}: {verdict.reason}")
        if status in AUTH_ERRORS:
            return Refused(status, {"error": AUTH_ERRORS[status]})
        if status == 426:
            return WrongService(f"{url}: a proxy in front of the node does not pass on WebSockets")
        # After an earlier successful connection, these responses more likely come from a load
        # balancer without backends, so the client keeps retrying in that case.
        if not self._has_connected and (status in _NOT_A_NODE_STATUSES or 300 <= status < 400):
            return WrongService(
                f"{url} is not a message queue node: it responded to GET /stream with {status}"
            )
        return None


def _rank(endpoint: _Endpoint) -> tuple[bool, bool, float]:
    """Order endpoints: healthy ones first, with the listed among them, and then in rotation."""
    is_up = endpoint.node.health is Health.UP
    return not is_up, is_up and not endpoint.node.is_configured, endpoint.started_s


def _is_direct(link: Link) -> bool:
    """Return whether a link's URL is the address by which the cluster knows its node."""
    node = link.node
    return _normalize(link.address) == _normalize(node.address) and not node.is_proxy


def _normalize(address: str) -> str:
    return address.lower().replace("localhost:", "127.0.0.1:")


def _may_require_tls(node: Node, error: Exception) -> bool:
    """Return whether a plain connection was cut off by a node that has never responded."""
    is_cut_off = isinstance(error, ConnectionResetError | ConnectionAbortedError)
    return is_cut_off and not node.is_secure and node.last_response_s == -math.inf
