"""Connections to the other members: admission, addresses and reachability.

Members are identified by names that never change, so a member can move to another address. Its new
address is learned when it connects to this node, or when it is found at one of the addresses given
in `--peers`.
"""

import asyncio
import ssl
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

import msgspec

from mesi_cache.core.messages import Relay
from mesi_cache.core.replication_messages import ReplicationMessage
from mesi_cache.transport.wire import NewEpoch, StartRecord, WireMessage
from mesi_cache.vendor.nodekit.config.cluster_secret import ClusterSecret
from mesi_cache.vendor.nodekit.http.auth import Tokens, access_digests
from mesi_cache.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from mesi_cache.vendor.nodekit.peers.cluster_clock import ClusterClock
from mesi_cache.vendor.nodekit.peers.connections import PeerLinks
from mesi_cache.vendor.nodekit.peers.handshake import Cause, LinkFailure
from mesi_cache.vendor.nodekit.peers.link import Link

LINK_SERVICE = "mesi-cache"
LINK_PATH = "/peer/link"
PEER_NAME, PEER_JOIN = "/peer/name", "/peer/join"  # The HTTP routes through which a node joins.
PROTOCOL_VERSIONS = (6, 6)  # The oldest and the newest supported version of the peer protocol.
_REPLICATION_MESSAGES = (ReplicationMessage, Relay, StartRecord)  # They have their own metric.

type PeerLink = Link[str, PeerHello, WireMessage]


class Rejection(StrEnum):
    """The reasons for which a member rejects a link.

    Peers recognize a rejection by its phrase, so the values are part of the protocol.
    """

    OTHER_CLUSTER = "was started with other --peers than this node"
    OTHER_STORE = "start all members with the same kind of --store"
    NOT_A_MEMBER = "is not a member"
    DUPLICATE = "is another process, at"
    CLOCK_BEHIND = (
        "has a new data directory and a clock that is behind: set the clock, and restart it"
    )


class PeerHello(msgspec.Struct):
    """The identity that a node presents in the handshake.

    The node's own instance is updated in place, so each new connection gets the current values.
    """

    name: str  # The member name.
    node_id: str
    cluster: str  # The cluster ID. Empty while the node is waiting to join.
    epoch: int = msgspec.field(name="incarnation")  # The latest epoch of the sender.
    url: str = msgspec.field(name="at")  # The URL at which the sender can be reached.
    # In a response: the sender knows an earlier epoch of the receiver.
    knows_receiver: bool = msgspec.field(name="known", default=False)
    hosted_by: str = ""  # For a stand-in, the URL of the member whose process it runs in.
    store: str = ""  # The kind of `--store`.


class PeerCallbacks(NamedTuple):
    """The functions to which `Peers` reports events."""

    on_batch: Callable[[PeerHello, Sequence[WireMessage]], None]
    on_up: Callable[[PeerHello], None]
    on_down: Callable[[str], None]  # A member's name.
    on_unreachable: Callable[[str, str], None]  # A member's name, and the reason.
    on_reachable: Callable[[str], None]  # A member's name.
    on_moved: Callable[[str, str], None]  # A member's name, and its new URL.
    on_conflict: Callable[[str], None]  # Why this node's keys may have a second home.
    on_cluster_mismatch: Callable[[str], None]  # The URL of a node with another member list.


class Peers:
    """All peer connections of one node, addressed by member name.

    `epochs` has the latest known epoch of each member. The core updates it.
    """

    def __init__(
        self,
        me: PeerHello,
        callbacks: PeerCallbacks,
        secret: ClusterSecret | None,
        client_ssl: ssl.SSLContext | None,
        *,
        known_peers: Mapping[str, int],
        epochs: Mapping[str, int],
        slow_motion: bool,
        tokens: Tokens | None,
        clock: ClusterClock,
        lifecycle: Lifecycle,
    ) -> None:
        self.me = me
        self.client_ssl = client_ssl
        # Every peer that has ever connected -> its first epoch.
        self.known_peers = dict(known_peers)
        self.addresses: dict[str, str] = {}
        self.replication_messages_sent = 0
        self.connection_counts = Counter[str]()  # Outgoing connections so far, by member.
        self.all_dialed = asyncio.Event()  # Set once every member has been dialed.
        self.links: PeerLinks[str, PeerHello, WireMessage] = PeerLinks(
            LINK_SERVICE,
            me,
            path=LINK_PATH,
            message_type=WireMessage,
            key_of=lambda hello: hello.name,
            admit=lambda hello, _: self._rejection_reason(hello),
            on_batch=lambda link, messages: callbacks.on_batch(link.hello, messages),
            on_up=self._on_up,
            on_down=self._on_down,
            rejections=Rejection,
            on_rejected=self._on_rejected,
            on_connect_failed=self._on_connect_failed,
            secret=secret,
            client_ssl=client_ssl,
            versions=PROTOCOL_VERSIONS,
            slow_motion=slow_motion,
            name_of=lambda hello: hello.node_id,
            access_digests=lambda: access_digests(tokens),
            cluster_clock=clock,
            lifecycle=lifecycle,
        )
        self._callbacks = callbacks
        self._epochs = epochs
        self._proxied: Mapping[str, str] = {}
        self._hints: Sequence[str] = ()  # URLs at which to look for members that have moved.
        self._untried: set[str] = set()
        self._unreachable: dict[str, LinkFailure] = {}  # The latest failure, by member.
        # The latest rejection for a different `--store` since the last link, by member.
        self._store_mismatches: dict[str, str] = {}
        # Where each member was last dialed with a rejection. At a hint, another node may respond.
        self._rejecting_urls: dict[str, str] = {}

    def connect(
        self, addresses: Mapping[str, str], proxied: Mapping[str, str], hints: Collection[str]
    ) -> None:
        """Set the other members, connect to them, and reject connections from non-members.

        Args:
            addresses: The URL of each member, by name.
            proxied: The proxy URLs of members that are reached through a proxy.
            hints: Additional URLs at which to look for members that have moved.
        """
        self._untried |= {*addresses} - {*self.addresses}
        self._untried &= {*addresses}
        self.addresses, self._proxied = dict(addresses), proxied
        for name, link in self.links.incoming.items():  # These may predate the member list.
            if addresses.get(name, link.hello.url) != link.hello.url and name not in proxied:
                self._record_move(name, link.hello.url)
        self._hints = [url for url in dict.fromkeys(hints) if url not in addresses.values()]
        self._dial()
        self._mark_tried("")  # Sets `all_dialed` if no member is left to dial.

    def _dial(self) -> None:
        self.links.connect(
            {
                name: self._proxied.get(name) or [url, *self._hints]
                for name, url in self.addresses.items()
            }
        )

    def send(self, name: str, message: WireMessage) -> None:
        """Send `message`, or drop it if the connection is down or congested. The core retries."""
        if not isinstance(message, _REPLICATION_MESSAGES):
            self.links.send(name, message)
            return
        link = self.links.outgoing.get(name)
        if link is not None and link.send(message):
            self.replication_messages_sent += 1

    def set_epoch(self, epoch: int) -> None:
        """Announce a new epoch on all open connections and in future handshakes."""
        self.me.epoch = epoch
        for link in list(self.links.outgoing.values()):
            if not link.send(NewEpoch(epoch)):
                # This message is not retried. Without it, the peer would attribute all later
                # messages to the old epoch, so use the handshake of a new connection.
                link.close()

    @property
    def connected(self) -> frozenset[str]:
        """The members to which this node has an outgoing connection."""
        return frozenset(self.links.outgoing)

    def urls_by_process(self) -> list[list[str]]:
        """Return the URLs of this member and the connected ones, in one list for each process."""
        processes: dict[str, list[str]] = {}
        for hello in (self.me, *(link.hello for link in self.links.outgoing.values())):
            processes.setdefault(hello.hosted_by or hello.url, []).append(hello.url)
        return sorted(map(sorted, processes.values()))

    @property
    def stopped(self) -> list[str]:
        """The members that refuse connections, or whose names are unknown."""
        return [
            name
            for name, failure in self._unreachable.items()
            if failure.cause is Cause.NOT_RUNNING
        ]

    def describe_failures(self) -> list[str]:
        """Describe each failure to connect to a member that may be running."""
        return [
            f"No link to {self.addresses.get(name, name)}: {failure.text}"
            for name, failure in sorted(self._unreachable.items())
            if failure.cause is not Cause.NOT_RUNNING
        ]

    def describe_store_mismatches(self) -> list[str]:
        """Describe each member with a different `--store`, until it connects or leaves."""
        return [text for name, text in self._store_mismatches.items() if name in self.addresses]

    @property
    def urls_with_other_list(self) -> list[str]:
        """The URLs of the running peers that reject this node because of their member list."""
        return [
            self._rejecting_urls[name]
            for name, failure in sorted(self.links.missing.items())
            if failure.is_from_peer
            and failure.cause in (Rejection.OTHER_CLUSTER, Rejection.NOT_A_MEMBER)
        ]

    @property
    def has_tried_all(self) -> bool:
        """Whether every member has been dialed at least once."""
        return not self._untried

    # --- Admission ---

    def _rejection_reason(self, hello: PeerHello) -> str | None:
        """Return the reason to reject `hello`, or None.

        This also sets `me.knows_receiver` for the handshake response.
        """
        first_epoch = self.known_peers.get(hello.name, hello.epoch)
        self.me.knows_receiver = first_epoch < hello.epoch
        if not self.me.cluster and hello.cluster:
            return None  # This node is joining, so it accepts any cluster.
        if hello.cluster and hello.cluster != self.me.cluster:
            self._callbacks.on_cluster_mismatch(hello.url)
            return (
                f"{hello.url} {Rejection.OTHER_CLUSTER} ({self.me.url}) stored at its first start. "
                "The stored member list applies, so an additional node needs --join"
            )
        if hello.store != self.me.store:
            return (
                f"{hello.node_id} uses {hello.store}, but {self.me.node_id} uses {self.me.store}: "
                f"{Rejection.OTHER_STORE}"
            )
        if hello.name not in self.addresses:
            # A node that knows no peers may have lost its disk, and with it the member list that
            # includes this peer.
            return (
                None
                if hello.cluster and not self.known_peers
                else f"{hello.url} {Rejection.NOT_A_MEMBER}"
            )
        address = self.addresses[hello.name]
        if hello.name in self._proxied or hello.url == address:
            latest_epoch = max(self.known_peers.get(hello.name, 0), self._epochs.get(hello.name, 0))
            return (
                f"{hello.node_id} {Rejection.CLOCK_BEHIND}" if hello.epoch < latest_epoch else None
            )
        if hello.name in self.links.outgoing:  # Probably started from a copied data directory.
            return f"{hello.node_id} {Rejection.DUPLICATE} {address}"
        self._record_move(hello.name, hello.url)
        return None

    def _record_move(self, name: str, url: str) -> None:
        self.addresses[name] = url
        self._callbacks.on_moved(name, url)
        asyncio.get_running_loop().call_soon(self._dial)  # Redial after the handshake.

    # --- Connection callbacks ---

    def _on_up(self, link: PeerLink) -> None:
        name = link.key
        self._store_mismatches.pop(name, None)
        if not link.is_outgoing:
            # An incoming connection shows that the peer is running.
            if self._unreachable.pop(name, None) is not None:
                self._callbacks.on_reachable(name)
            return
        self._mark_tried(name)
        self._unreachable.pop(name, None)
        self.connection_counts[name] += 1
        # The epoch may have changed while the handshake was in progress.
        link.send(NewEpoch(self.me.epoch))
        self._callbacks.on_up(link.hello)

    def _on_down(self, link: PeerLink) -> None:
        if link.is_outgoing:
            self._callbacks.on_down(link.key)

    def _on_rejected(self, name: str, failure: LinkFailure) -> None:
        url = self._rejecting_urls[name] = self.links.current_urls[name]
        if failure.cause is Rejection.OTHER_STORE:
            self._store_mismatches[name] = failure.text
        elif failure.cause is Rejection.DUPLICATE:
            self._callbacks.on_conflict(f"{failure.text}: this is a copy of its data")
        elif failure.cause is Rejection.OTHER_CLUSTER:
            self._callbacks.on_cluster_mismatch(url)
        elif (
            failure.cause is Rejection.CLOCK_BEHIND
            and failure.is_from_peer
            and name not in self.known_peers
        ):
            self._callbacks.on_conflict(failure.text)

    def _on_connect_failed(self, name: str, failure: LinkFailure) -> None:
        self._mark_tried(name)
        if self._unreachable.get(name) != failure:
            self._unreachable[name] = failure
            description = f"no connection to {self.addresses.get(name, name)} ({failure.text})"
            self._callbacks.on_unreachable(name, description)

    def _mark_tried(self, name: str) -> None:
        self._untried.discard(name)
        if not self._untried:
            self.all_dialed.set()
