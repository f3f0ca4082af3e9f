"""Links to the other nodes, one for each direction between two nodes.

Links have datagram semantics, as in the simulation. A message may be lost if the link is down or
its outbox is full, but it is never corrupted, and a link preserves order. Replies use the link in
the opposite direction.

All messages that one step of the core sends to a peer leave as one frame, in the same event loop
iteration. Forwarded operations, which arrive one at a time, leave when the current step ends.
"""

import ssl
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from message_queue.metrics import Metrics
from message_queue.transport.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.config.cluster_secret import ClusterSecret
from message_queue.vendor.nodekit.http.auth import Tokens, access_digests
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from message_queue.vendor.nodekit.peers import connections
from message_queue.vendor.nodekit.peers.handshake import UPGRADE, LinkFailure
from message_queue.vendor.nodekit.peers.link import Link

LINK_SERVICE, LINK_PATH = "message_queue", "/peer/link"

VERSIONS = (4, 5)
"""The oldest and newest protocol versions that this release supports.

Consecutive releases share at least one. Appending a field to a message needs no new version,
because the previous release ignores it. A new message type does, so check the link's `version`
before sending one.
"""
POSTPONEMENT_VERSION = 5
"""The first version in which a leader applies the delay of a release."""
MAX_PEER_URLS = 4
"""The number of candidate URLs at which a peer is tried in turn."""


class Rejection(StrEnum):
    """The rejections that a node reacts to. Each phrase is part of the peer protocol."""

    DEPARTED = "has left the cluster"


class Hello(msgspec.Struct, frozen=True):
    """The identity that a node sends when a link opens. Later releases may add fields.

    A position identifies a node, and is bound to the first ID seen for it.
    """

    position: int
    node_id: str
    addr: str  # The address that peers report to clients for this node.
    cluster: str  # A fingerprint of the member list, which keeps clusters apart.
    incarnation: int  # Increases with every start of the sender.


class PeerTransport[M]:
    """All peer links of one node. Methods and callbacks run on the node's event loop.

    Args:
        me: This node's identity.
        urls: The URL of each peer, by position.
        message_type: The type to decode incoming messages as.
        on_batch: Called with the position, incarnation and messages of each incoming frame.
        on_up: Called when an outgoing link is established.
        on_down: Called when an outgoing link breaks. This suggests, but does not prove, that the
            peer has died.
        secret: The cluster secret, if any.
        client_ssl: The TLS context for outgoing links, if any.
        on_left: Called with a peer's position when it reports that this node has left.
        has_left: Returns whether a position has left permanently.
        may_be_new: Returns whether a ring change that this node has missed could have assigned a
            position. Such a peer is admitted, because it may bring the new ring.
        on_incoming: Called when a peer connects to this node.
        on_responses_lost: Called when an incoming link opens or closes, because messages may have
            been lost.
        scheduler: Flushes the messages from `send` at the end of the current step.
        slow_motion: Whether to use the slower timing of classroom mode.
        lifecycle: Sends and receives the reports about data directories.
    """

    def __init__(
        self,
        me: Hello,
        urls: Mapping[int, str],
        *,
        message_type: object,
        on_batch: Callable[[int, int, Sequence[M]], None],
        on_up: Callable[[Hello], None],
        on_down: Callable[[int], None],
        secret: ClusterSecret | None,
        client_ssl: ssl.SSLContext | None,
        on_left: Callable[[int], None] = lambda position: None,
        has_left: Callable[[int], bool] = lambda position: False,
        may_be_new: Callable[[int], bool] = lambda position: False,
        on_incoming: Callable[[Hello], None] = lambda hello: None,
        on_responses_lost: Callable[[int], None] = lambda position: None,
        scheduler: StepScheduler | None = None,
        slow_motion: bool = False,
        tokens: Tokens | None = None,
        lifecycle: Lifecycle | None = None,
    ) -> None:
        self._me = me
        self._urls: dict[int, tuple[str, ...]] = {
            position: (url,) for position, url in urls.items()
        }
        self._on_up = on_up
        self._on_down = on_down
        self._secret = secret
        self._on_left = on_left
        self._has_left = has_left
        self._may_be_new = may_be_new
        self._on_incoming = on_incoming
        self._known_ids: dict[int, str] = {me.position: me.node_id}
        self._on_responses_lost = on_responses_lost
        self._started = False
        self._links: connections.PeerLinks[int, Hello, M] = connections.PeerLinks(
            LINK_SERVICE,
            me,
            path=LINK_PATH,
            message_type=message_type,
            key_of=lambda hello: hello.position,
            admit=lambda hello, _: self._rejection_reason(hello),
            on_batch=lambda link, messages: on_batch(link.key, link.hello.incarnation, messages),
            on_up=self._handle_link_up,
            on_down=self._handle_link_down,
            rejections=Rejection,
            on_rejected=self._handle_rejection,
            secret=secret,
            client_ssl=client_ssl,
            versions=VERSIONS,
            schedule_flush=(scheduler or StepScheduler()).at_end,
            slow_motion=slow_motion,
            name_of=lambda hello: hello.node_id,
            access_digests=lambda: access_digests(tokens),
            lifecycle=lifecycle,
        )
        self.announce_stop = self._links.announce_stop
        self.peer_warnings = self._links.peer_warnings

    # Sending

    def send(self, position: int, message: M) -> bool:
        """Queue a message to be sent when the current step ends.

        Return False, and count the message as dropped, if the link is down or full.
        """
        return self._links.send(position, message)

    def send_all(self, messages: Sequence[tuple[int, M]]) -> None:
        """Send one frame to each recipient immediately, with any messages queued for it earlier."""
        frames: dict[int, list[M]] = {}
        for position, message in messages:
            frames.setdefault(position, []).append(message)
        for position, frame in frames.items():
            self._links.send_now(position, frame)

    @property
    def connected(self) -> frozenset[int]:
        """The positions whose outgoing link is up."""
        return frozenset(self._links.outgoing)

    def can_postpone(self, position: int) -> bool:
        """Return False if the link to a peer is up, and the peer would ignore a release's delay."""
        link = self._links.outgoing.get(position)
        return link is None or link.version >= POSTPONEMENT_VERSION

    def is_restarting(self, position: int) -> bool:
        """Return whether a peer has announced its shutdown and is not overdue."""
        return self._links.restart.expects_absence(position)

    def describe_rejection(self) -> str | None:
        """Return the address and the reason of a peer that rejects this node, if there is one."""
        for position, failure in self._links.missing.items():
            if failure.is_from_peer:
                address = urlsplit(self._links.current_urls[position]).netloc
                return f"{address} rejects this node: {failure.text}"
        return None

    def update_metrics(self, metrics: Metrics) -> None:
        """Copy the links' counters into `metrics`."""
        metrics.peer_frames_sent = self._links.sender.frames_sent
        metrics.peer_messages_sent = self._links.sender.messages_sent
        metrics.peer_messages_dropped = self._links.sender.dropped

    # Managing peers

    def start(self) -> None:
        """Start connecting to every peer."""
        self._started = True
        self._links.connect(self._urls)

    def add(self, position: int, url: str) -> None:
        """Connect to a new member of the ring, and accept its connections."""
        if position not in self._urls and position != self._me.position:
            self._set_urls(position, (url,))

    def add_urls(self, position: int, *urls: str) -> None:
        """Try new URLs for a peer, followed by the ones that were already known."""
        if position in self._urls:
            known = dict.fromkeys((*urls, *self._urls[position]))
            self._set_urls(position, tuple(known)[:MAX_PEER_URLS])

    def _set_urls(self, position: int, urls: tuple[str, ...]) -> None:
        self._urls[position] = urls
        if self._started:
            self._links.connect(self._urls)

    def remove(self, position: int) -> None:
        """Close the links to and from a node that has left the ring."""
        if self._urls.pop(position, None) is None:
            return
        self._links.connect(self._urls)
        incoming = self._links.incoming.get(position)
        if incoming is not None:
            incoming.close()

    async def stop(self) -> None:
        """Flush the open links for at most 0.2 seconds, then close all links."""
        self._started = False
        await self._links.stop()

    # Receiving

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle `GET /peer/link`."""
        if self._secret is not None and request.headers.get("Upgrade") != UPGRADE:
            raise ApiError(403, "Cluster secret required")  # Reveal nothing else to a non-peer.
        return await self._links.accept(request)

    def _handle_link_up(self, link: Link[int, Hello, M]) -> None:
        if link.is_outgoing:
            self._on_up(link.hello)
        else:
            self._on_incoming(link.hello)
            self._on_responses_lost(link.key)

    def _handle_link_down(self, link: Link[int, Hello, M]) -> None:
        if link.is_outgoing:
            self._on_down(link.key)
        else:
            self._on_responses_lost(link.key)

    def _rejection_reason(self, hello: Hello) -> str | None:
        """Return the reason for rejecting a node as a peer, or None to admit it."""
        if hello.cluster != self._me.cluster:
            return (
                f"{hello.node_id!r} and {self._me.node_id!r} were first started with a different "
                "number of --peers, --replication_factor or --virtual_nodes"
            )
        if self._has_left(hello.position):
            return f"node {hello.position} {Rejection.DEPARTED}"
        if hello.position == self._me.position:
            return (
                f"{hello.node_id!r} and {self._me.node_id!r} both claim position {hello.position}: "
                "--peers must have the same order on every node"
            )
        if hello.position not in self._urls and not self._may_be_new(hello.position):
            return f"it claims the unknown position {hello.position}"
        known_id = self._known_ids.setdefault(hello.position, hello.node_id)
        if known_id != hello.node_id:
            return f"position {hello.position} is {known_id!r}, not {hello.node_id!r}"
        return None

    def _handle_rejection(self, position: int, failure: LinkFailure) -> None:
        if failure.cause is Rejection.DEPARTED and failure.is_from_peer:
            self._on_left(position)
