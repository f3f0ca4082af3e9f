"""Connections to the other members: admission, addresses and reachability.

Members are identified by names that never change, so a member can move to another address. Its new
address is learned when it connects to this node, or when it is found at one of the addresses given
in `--peers`.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

import msgspec

from mesi_cache.transport.wire import Anew, Wire
from mesi_cache.vendor.nodekit.peers.connections import Link, PeerLinks

LINK_PATH = "/peer/link"
# Peers match on these rejection texts, so they are part of the protocol and must not change.
OTHER_MEMBERS = "was started with other --peers than this node"
TAKEN = "is another process, at"
BEHIND = "has a new data directory and a clock that is behind: set the clock, and restart it"
PROTOCOL = (1, 2)  # Versions of the peer protocol that this node supports.
WATCHES = 2  # The first version that has the dashboard's messages.

PeerLink = Link[str, "Hello", Wire]


class Hello(msgspec.Struct):
    """The identity that a node presents in the handshake.

    The node's own instance is updated in place, so each new connection gets the current values.
    """

    name: str  # The member name.
    node_id: str
    cluster: str  # The cluster ID. Empty while the node is waiting to join.
    incarnation: int  # Increases with every restart and membership change.
    at: str  # The URL at which the sender can be reached.
    known: bool = False  # In a response: the sender knows an earlier incarnation of the receiver.


class Node(Protocol):
    """The callbacks through which `Peers` reports to the node."""

    def on_batch(self, hello: Hello, messages: Sequence[Wire]) -> None:
        """Handle messages from a peer."""

    def on_up(self, hello: Hello) -> None:
        """Handle a new outgoing connection."""

    def on_down(self, name: str) -> None:
        """Handle the loss of an outgoing connection."""

    def on_out_of_reach(self, name: str, why: str) -> None:
        """Handle a failure to connect. It lasts until `on_reachable` or `on_up` is called."""

    def on_in_reach(self, name: str) -> None:
        """Handle an incoming connection from a member that was unreachable."""

    def on_moved(self, name: str, at: str) -> None:
        """Handle a change of a member's address."""

    def on_other_members(self, name: str) -> None:
        """Handle a node that was started with a different member list."""

    def on_conflict(self, reason: str) -> None:
        """Handle a peer's rejection of this node's identity."""

    def latest_epoch(self, name: str) -> int:
        """Return the latest known epoch of a member, or 0."""


class Peers:
    """All peer connections of one node, addressed by member name."""

    def __init__(
        self,
        me: Hello,
        node: Node,
        secret: bytes | None,
        client_ssl: ssl.SSLContext | None,
        *,
        slow_motion: bool = False,
    ) -> None:
        self.me = me
        self.client_ssl = client_ssl
        # Every peer that has ever connected -> its first incarnation.
        self.met: dict[str, int] = {}
        self.places: dict[str, str] = {}
        self.looked_around = asyncio.Event()  # Set once every member has been dialed.
        self.on_out_of_reach: Callable[[str, str], None] = node.on_out_of_reach
        self.links: PeerLinks[str, Hello, Wire] = PeerLinks(
            "mesi-cache",
            me,
            path=LINK_PATH,
            message_type=Wire,
            key_of=lambda hello: hello.name,
            admit=lambda hello, _: self._refusal(hello),
            on_batch=self._batch,
            on_up=self._up,
            on_down=self._down,
            on_rejected=self._refused,
            on_connect_failed=self._missing,
            secret=secret,
            client_ssl=client_ssl,
            versions=PROTOCOL,
            slow_motion=slow_motion,
        )
        self._node = node
        self._fixed: Mapping[str, str] = {}
        self._hints: Sequence[str] = ()
        self._untried: set[str] = set()
        self._out_of_reach: dict[str, str] = {}

    def connect(
        self, places: Mapping[str, str], fixed: Mapping[str, str], hints: Collection[str]
    ) -> None:
        """Set the other members, connect to them, and reject connections from anyone else.

        Args:
            addresses: The URL of each member, by name.
            proxied: The proxy URLs of members that are reached through a proxy.
            hints: Additional URLs at which to look for members that have moved.
        """
        self._untried |= {*places} - {*self.places}
        self._untried &= {*places}
        self.places, self._fixed = dict(places), fixed
        for name, link in self.links.incoming.items():  # These may predate the member list.
            if places.get(name, link.hello.at) != link.hello.at and name not in fixed:
                self._moved(name, link.hello.at)
        self._hints = [url for url in dict.fromkeys(hints) if url not in places.values()]
        self._dial()
        self._note_tried("")

    def _dial(self) -> None:
        self.links.connect(
            {name: self._fixed.get(name) or [at, *self._hints] for name, at in self.places.items()}
        )

    def send(self, name: str, message: Wire) -> None:
        """Send `message`, or drop it if the connection is down or congested. The core retries."""
        self.links.send(name, message)

    def begin_again(self, incarnation: int) -> None:
        """Announce a new incarnation on all open connections and in future handshakes."""
        self.me.incarnation = incarnation
        for name in self.links.outgoing:
            self.links.send(name, Anew(incarnation))

    @property
    def connected(self) -> frozenset[str]:
        """The members to which this node has an outgoing connection."""
        return frozenset(self.links.outgoing)

    @property
    def watchable(self) -> list[str]:
        """The connected members whose protocol version supports the dashboard's messages."""
        return [name for name, link in self.links.outgoing.items() if link.version >= WATCHES]

    @property
    def settled(self) -> bool:
        """Whether every member has been dialed at least once."""
        return not self._untried

    # --- Admission ---

    def _refusal(self, hello: Hello) -> str | None:
        """Return the reason to reject `hello`, or None. Also set `me.known` for the response."""
        self.me.known = self.met.get(hello.name, hello.incarnation) < hello.incarnation
        if not self.me.cluster and hello.cluster:
            return None  # This node is joining, so it accepts any cluster.
        if hello.cluster and hello.cluster != self.me.cluster:
            self._node.on_other_members(hello.name)
            return f"{hello.at} {OTHER_MEMBERS} ({self.me.at})"
        if hello.name not in self.places:
            # A node that knows no peers may have lost its disk, and with it the member list that
            # includes this peer.
            return None if hello.cluster and not self.met else f"{hello.at} is not a member"
        place = self.places[hello.name]
        if hello.name in self._fixed or hello.at == place:
            latest = max(self.met.get(hello.name, 0), self._node.latest_epoch(hello.name))
            return f"{hello.node_id} {BEHIND}" if hello.incarnation < latest else None
        if hello.name in self.links.outgoing:  # Probably started from a copied data directory.
            return f"{hello.node_id} {TAKEN} {place}"
        self._moved(hello.name, hello.at)
        return None

    def _moved(self, name: str, at: str) -> None:
        self.places[name] = at
        self._node.on_moved(name, at)
        asyncio.get_running_loop().call_soon(self._dial)  # Not during the handshake.

    # --- Connection callbacks ---

    def _batch(self, link: PeerLink, messages: Sequence[Wire]) -> None:
        self._node.on_batch(link.hello, messages)

    def _up(self, link: PeerLink) -> None:
        name = link.key
        if not link.is_outgoing:
            # An incoming connection shows that the peer is running.
            if self._out_of_reach.pop(name, None) is not None:
                self._node.on_in_reach(name)
            return
        self._note_tried(name)
        self._out_of_reach.pop(name, None)
        self._node.on_up(link.hello)

    def _down(self, link: PeerLink) -> None:
        if link.is_outgoing:
            self._node.on_down(link.key)

    def _refused(self, name: str, reason: str) -> None:
        if TAKEN in reason:
            at = reason.rpartition(" ")[2]
            self._node.on_conflict(
                f"{self.me.node_id} is already running at {at}: this is a copy of its data"
            )
        elif reason == f"{self.me.node_id} {BEHIND}" and name not in self.met:
            self._node.on_conflict(reason)
        elif OTHER_MEMBERS in reason:
            self._node.on_other_members(name)

    def _missing(self, name: str, reason: str) -> None:
        self._note_tried(name)
        if self._out_of_reach.get(name) != reason:
            self._out_of_reach[name] = reason
            why = f"no connection to {self.places.get(name, name)} ({reason})"
            self.on_out_of_reach(name, why)

    def _note_tried(self, name: str) -> None:
        self._untried.discard(name)
        if not self._untried:
            self.looked_around.set()
