"""The links to the other members: who may have one, where they are, and who cannot be reached.

Members are known by names that stay (the URL at which a founder began), so a member may move: it
tells where it is when it dials us, or is met at an address that was given at the start.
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
OTHER_MEMBERS = "was started with other --peers than this node"
TAKEN = "is another process, at"
BEHIND = "has a new data directory and a clock that is behind: set the clock, and restart it"
PROTOCOL = (1, 2)  # releases of what members tell each other that this one speaks
WATCHES = 2  # from this one on they know Watch, Seen, AskLines and TellLines

PeerLink = Link[str, "Hello", Wire]


class Hello(msgspec.Struct):
    """Who speaks. Ours is changed in place, and is told anew to whoever links up."""

    name: str  # as a member
    node_id: str
    cluster: str  # by its founders: two clusters never mix. "": it wants to join one
    incarnation: int  # grows with every start of the sender, and when it begins again
    at: str  # where it is to be had
    known: bool = False  # in an answer: the other side was met in an earlier life


class Node(Protocol):
    """Who wants to know."""

    def on_batch(self, hello: Hello, messages: Sequence[Wire]) -> None: ...

    def on_up(self, hello: Hello) -> None: ...

    def on_down(self, name: str) -> None: ...

    def on_out_of_reach(self, name: str, why: str) -> None:
        """No link can be had, until `on_in_reach` or `on_up`."""

    def on_in_reach(self, name: str) -> None: ...

    def on_moved(self, name: str, at: str) -> None: ...

    def on_other_members(self, name: str) -> None:
        """A node has another list of members than ours."""

    def on_conflict(self, reason: str) -> None:
        """Others do not take this process for the member that it believes to be."""

    def latest_epoch(self, name: str) -> int: ...


class Peers:
    """All links of one node, by members' names."""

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
        self.met: dict[str, int] = {}  # whom we were ever linked with, and in which life of his
        self.places: dict[str, str] = {}
        self.looked_around = asyncio.Event()  # every member has been dialled once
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
        """These are the other members, name -> URL, and only they are let in. `fixed`: those that
        are reached through a proxy. `hints`: where others may be found that have moved."""
        self._untried |= {*places} - {*self.places}
        self._untried &= {*places}
        self.places, self._fixed = dict(places), fixed
        for name, link in self.links.incoming.items():  # let in before it was known as a member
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
        """Dropped (and counted) while the link is down or full: the core asks anew."""
        self.links.send(name, message)

    def begin_again(self, incarnation: int) -> None:
        """What is sent from here on is of another life, on the links that are there as well."""
        self.me.incarnation = incarnation
        for name in self.links.outgoing:
            self.links.send(name, Anew(incarnation))

    @property
    def connected(self) -> frozenset[str]:
        """Members to whom there is a link."""
        return frozenset(self.links.outgoing)

    @property
    def watchable(self) -> list[str]:
        """Those of them that can be asked what they do (a release before could not read that)."""
        return [name for name, link in self.links.outgoing.items() if link.version >= WATCHES]

    @property
    def settled(self) -> bool:
        return not self._untried

    # --- who may have one -----------------------------------------------------------------------

    def _refusal(self, hello: Hello) -> str | None:
        """Why `hello` gets no link with us; what is said of us in the answer is set as well."""
        self.me.known = self.met.get(hello.name, hello.incarnation) < hello.incarnation
        if not self.me.cluster and hello.cluster:
            return None  # we want to be let in, by whoever does
        if hello.cluster and hello.cluster != self.me.cluster:
            self._node.on_other_members(hello.name)
            return f"{hello.at} {OTHER_MEMBERS} ({self.me.at})"
        if hello.name not in self.places:
            # Who has met nobody may have lost its disk, and with it the list that names this one.
            return None if hello.cluster and not self.met else f"{hello.at} is no member"
        place = self.places[hello.name]
        if hello.name in self._fixed or hello.at == place:
            latest = max(self.met.get(hello.name, 0), self._node.latest_epoch(hello.name))
            return f"{hello.node_id} {BEHIND}" if hello.incarnation < latest else None
        if hello.name in self.links.outgoing:  # it may have a copy of his data directory
            return f"{hello.node_id} {TAKEN} {place}"
        self._moved(hello.name, hello.at)
        return None

    def _moved(self, name: str, at: str) -> None:
        self.places[name] = at
        self._node.on_moved(name, at)
        asyncio.get_running_loop().call_soon(self._dial)  # not within a greeting

    # --- what the links tell --------------------------------------------------------------------

    def _batch(self, link: PeerLink, messages: Sequence[Wire]) -> None:
        self._node.on_batch(link.hello, messages)

    def _up(self, link: PeerLink) -> None:
        name = link.key
        if not link.is_outgoing:
            # It has come by itself, so it is there.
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
                f"{self.me.node_id} is at {at} already: this is a copy of its data"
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
