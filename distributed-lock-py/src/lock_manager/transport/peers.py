"""Connections to the other members of the cluster.

Each pair of nodes has two links, one per direction, so a reply does not use the same link as its
request. A message may be dropped when its link is down or its send buffer is full. Messages are
never corrupted, and they stay in order within one link.

A peer is identified by its position, which is also its Raft ID.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from weakref import WeakSet

from aiohttp import web

from lock_manager.core.peer_registry import Hello, Rejection
from lock_manager.core.raft import Message
from lock_manager.vendor.nodekit.config.cluster_secret import ClusterSecret
from lock_manager.vendor.nodekit.http.auth import Tokens, access_digests
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from lock_manager.vendor.nodekit.peers.connections import PeerLinks
from lock_manager.vendor.nodekit.peers.handshake import UPGRADE, LinkFailure
from lock_manager.vendor.nodekit.peers.link import Link
from lock_manager.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

LINK_PATH = "/raft/link"
REMOVED_PEER_GRACE_S = 5.0
UNREACHABLE_REPORT_DELAY_S = 3.0  # A peer that is unreachable for this long is reported in the log.
CHECK_INTERVAL_S = 1.0

type RaftLink = Link[int, Hello, Message]


class PeerTransport:
    """The peer connections of one node. All methods and callbacks run on its event loop.

    Args:
        me: This node's handshake.
        admit: Returns the reason for rejecting a peer's handshake, or `None` to accept it.
        on_messages: Receives a peer's position and the messages of one frame. Their sender and
            recipient have been verified.
        on_link_broken: Called when a link to or from a peer breaks. The peer may still be alive.
        on_peers_unreachable: Called periodically once a peer has been unreachable for 3 seconds.
        on_peer_rejected: Receives the handshake of a node that `admit` rejected, if that node was
            found at a known address of its position.
        secret: The cluster secret that peers must present.
        client_ssl: The TLS context for outgoing connections.
        slow_motion: Whether to delay messages for `--classroom`.
        tokens: The client tokens, which are compared with those of the peers.
        lifecycle: The state of the data directory, which is compared with those of the peers.
    """

    def __init__(
        self,
        me: Hello,
        *,
        admit: Callable[[Hello], str | None],
        on_messages: Callable[[int, Sequence[Message]], None],
        on_link_broken: Callable[[int], None],
        on_peers_unreachable: Callable[[], None],
        on_peer_rejected: Callable[[Hello], None] = lambda _: None,
        secret: ClusterSecret | None = None,
        client_ssl: ssl.SSLContext | None = None,
        slow_motion: bool = False,
        tokens: Tokens | None = None,
        lifecycle: Lifecycle | None = None,
    ) -> None:
        self._me = me
        self._scheme = "https" if client_ssl is not None else "http"
        self._on_messages = on_messages
        self._on_link_broken = on_link_broken
        self._on_peers_unreachable = on_peers_unreachable
        self._on_peer_rejected = on_peer_rejected
        self._revoked_links: WeakSet[RaftLink] = WeakSet()
        self._secret = secret
        self._loop = asyncio.get_running_loop()
        self._urls: dict[int, tuple[str, ...]] = {}
        self._removal_timers: dict[int, asyncio.TimerHandle] = {}
        self._unreachable_since_s: dict[int, float] = {}
        self._stopped = False
        self._links: PeerLinks[int, Hello, Message] = PeerLinks(
            "lock_manager",
            me,
            path=LINK_PATH,
            message_type=Message,
            key_of=lambda hello: hello.position,
            admit=lambda hello, _: admit(hello),
            rejections=Rejection,
            on_rejected=self._on_dial_rejected,
            on_batch=self._on_batch,
            on_down=self._on_down,
            secret=secret,
            client_ssl=client_ssl,
            slow_motion=slow_motion,
            schedule_flush=lambda _: None,  # `send` flushes immediately.
            name_of=lambda hello: hello.node_id,
            access_digests=lambda: access_digests(tokens),
            lifecycle=lifecycle,
        )
        self.announce_stop = self._links.announce_stop
        self.peer_warnings = self._links.peer_warnings
        self._timer = self._loop.call_later(next_poll_s(CHECK_INTERVAL_S), self._check_unreachable)

    # Sending

    def send(self, messages: Iterable[Message]) -> None:
        """Send each message to its recipient immediately.

        A message is dropped and counted if its link is down or full. Raft retransmits as needed.
        """
        for message in messages:
            self._links.send(message.to, message)
        self._links.flush()

    def connect(self, addresses: Mapping[int, Sequence[str]]) -> None:
        """Set the peers to connect to, as candidate `host:port` addresses by position.

        The link to a peer that is no longer listed stays open for a few seconds, so that the peer
        can learn of its removal. Without a link, dialing stops, because the address may belong to
        another member.
        """
        if self._stopped:
            return
        for position in set(self._urls) - set(addresses) - set(self._removal_timers):
            self._removal_timers[position] = self._loop.call_later(
                REMOVED_PEER_GRACE_S if position in self._links.outgoing else 0,
                self._disconnect_removed,
                position,
            )
        for position in set(self._removal_timers) & set(addresses):
            self._removal_timers.pop(position).cancel()
        for position, candidates in addresses.items():
            self._urls[position] = tuple(f"{self._scheme}://{address}" for address in candidates)
        self._links.connect(self._urls)

    def revoke_links(self, is_valid: Callable[[Hello], bool]) -> None:
        """Close each open link whose handshake is no longer valid, and ignore its messages.

        A rejected peer may have become valid at the same time, so the missing links are retried.
        """
        self._links.redial()
        for link in (*self._links.outgoing.values(), *self._links.incoming.values()):
            if not is_valid(link.hello):
                self._revoked_links.add(link)
                link.stream.abort()

    def has_link(self, position: int) -> bool:
        """Return whether a link to or from the peer is open."""
        return position in self._links.outgoing or position in self._links.incoming

    def _disconnect_removed(self, position: int) -> None:
        del self._removal_timers[position], self._urls[position]
        self._links.connect(self._urls)

    @property
    def connected(self) -> frozenset[int]:
        """The positions of the peers whose outgoing link is up."""
        return frozenset(self._links.outgoing)

    @property
    def failures(self) -> dict[int, LinkFailure]:
        """The reason for each missing outgoing link to a member."""
        return {
            position: failure
            for position, failure in sorted(self._links.missing.items())
            if position not in self._removal_timers
        }

    def address(self, position: int) -> str:
        """Return the address at which a peer is connected or being dialed."""
        return self._links.current_urls[position].partition("://")[2]

    def _check_unreachable(self) -> None:
        self._timer = self._loop.call_later(next_poll_s(CHECK_INTERVAL_S), self._check_unreachable)
        now_s = self._loop.time()
        self._unreachable_since_s = {
            position: self._unreachable_since_s.get(position, now_s)
            for position in self.failures
            if not self._links.restart.expects_absence(position)
        }
        if any(
            now_s - since_s >= UNREACHABLE_REPORT_DELAY_S
            for since_s in self._unreachable_since_s.values()
        ):
            self._on_peers_unreachable()

    def metrics(self) -> dict[str, int]:
        """Return the metrics of the links, by name."""
        return {
            "peers_connected": len(self._links.outgoing),
            "peer_frames_sent": self._links.sender.frames_sent,
            "peer_messages_sent": self._links.sender.messages_sent,
            "peer_messages_dropped": self._links.sender.dropped,
        }

    async def stop(self) -> None:
        """Send the queued messages on connected links, and then close all links."""
        self._stopped = True
        self._timer.cancel()
        for timer in self._removal_timers.values():
            timer.cancel()
        await self._links.stop()

    # Receiving

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle an incoming connection at `LINK_PATH`."""
        if self._secret is not None and request.headers.get("Upgrade") != UPGRADE:
            raise ApiError(403, "Cluster secret required")  # The caller is not a peer.
        return await self._links.accept(request)

    def _on_dial_rejected(self, position: int, failure: LinkFailure) -> None:
        if (
            isinstance(failure.rejected_hello, Hello)
            and failure.rejected_hello.position == position
        ):
            self._on_peer_rejected(failure.rejected_hello)

    def _on_batch(self, link: RaftLink, messages: Sequence[Message]) -> None:
        """Pass on a peer's messages, or close the link if any has a wrong sender or recipient."""
        if link in self._revoked_links:
            return
        for message in messages:
            if message.sender != link.key or message.to != self._me.position:
                log.error(
                    "closing the link from peer %d: it sent a message from node %d to node %d",
                    link.key,
                    message.sender,
                    message.to,
                )
                link.stream.abort()
                return
        self._on_messages(link.key, messages)

    def _on_down(self, link: RaftLink) -> None:
        if not self._stopped:
            self._on_link_broken(link.key)
