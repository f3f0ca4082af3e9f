"""Links to the other nodes: the one from a to b carries what a sends to b.

Datagram semantics, as in the simulation: a message may be lost (link down, outbox full), never
corrupted; within one link the order holds. Replies travel on the other direction's own link.

Whatever one step of the core has to say to a peer leaves as one frame, in the same turn of the
loop; messages of clients' operations, which come one by one, leave when the present step is over.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Generic, TypeVar

import msgspec
from aiohttp import web

from message_queue.metrics import Metrics
from message_queue.node.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.peers import connections

LINK_PATH = "/peer/link"
SECRET_HEADER = "X-Cluster-Secret"  # noqa: S105 - the header's name
VERSIONS = (1, 1)
"""The oldest and the newest protocol that nodes of this release speak: neighbouring releases share
one. One field more at the end of a message is no new protocol (who does not know it passes over
it), another kind of message is: look at the link's `version` before it is sent."""
MAX_PLACES = 4
"""At which a node is looked for in turn."""

M = TypeVar("M")


class Hello(msgspec.Struct, frozen=True):
    """Who speaks. Positions name nodes, ids are bound to them. A later release may say more."""

    position: int
    node_id: str
    addr: str  # where clients reach the speaker: peers name it in answers
    cluster: str  # fingerprint of the member list: two clusters never mix
    incarnation: int  # grows with every start of the sender


class Links(Generic[M]):
    """All links of one node. Everything is called on the node's event loop.

    `on_batch(position, incarnation, messages)` gets each incoming frame. `on_up(hello)` and
    `on_down(position)` tell about the *outgoing* link: a reset is a hint that the peer died, not a
    proof.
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
        secret: bytes | None,
        client_ssl: ssl.SSLContext | None,
        on_left: Callable[[int], None] = lambda position: None,
        has_left: Callable[[int], bool] = lambda position: False,
        may_be_new: Callable[[int], bool] = lambda position: False,
        on_dialled: Callable[[Hello], None] = lambda hello: None,
        turn: StepScheduler | None = None,
        slow_motion: bool = False,
    ) -> None:
        """``has_left``: that position was a member, and never will be one again. ``on_left(peer)``:
        a peer says so of this node. ``may_be_new``: a change of which this node has not heard may
        have given that position, so who has it is listened to (it may bring the news).
        ``on_dialled``: a peer has connected to this node. ``turn``: at its end `send` writes."""
        self._turn = turn if turn is not None else StepScheduler()
        self._me = me
        self._places: dict[int, tuple[str, ...]] = {n: (url,) for n, url in urls.items()}
        self._on_batch = on_batch
        self._on_up = on_up
        self._on_down = on_down
        self._secret = secret
        self._on_left = on_left
        self._has_left = has_left
        self._may_be_new = may_be_new
        self._on_dialled = on_dialled
        self._known_ids: dict[int, str] = {me.position: me.node_id}
        self._together = False
        self._dials = False
        self._links: connections.PeerLinks[int, Hello, M] = connections.PeerLinks(
            "message_queue",
            me,
            path=LINK_PATH,
            message_type=message_type,
            key_of=lambda hello: hello.position,
            admit=lambda hello, _: self._refusal(hello),
            on_batch=self._take,
            on_up=self._up,
            on_down=self._down,
            on_rejected=self._refused,
            secret=secret,
            client_ssl=client_ssl,
            versions=VERSIONS,
            schedule_flush=self._write_later,
            slow_motion=slow_motion,
        )

    # --- sending -------------------------------------------------------------------------------

    def send(self, position: int, message: M) -> bool:
        """Queue `message` for the peer; False: dropped (and counted), its link is down or full. It
        leaves when the present step is over, with what else was said in it."""
        return self._links.send(position, message)

    def send_all(self, messages: Sequence[tuple[int, M]], spare: Container[int] = ()) -> None:
        """Like `send` for each, but at once, behind what was said before. What goes to a `spare`
        peer may linger."""
        before, self._together = self._together, True
        try:
            for position, message in messages:
                self._links.send(position, message, position in spare)
        finally:
            self._together = before
        if not before:
            self._links.flush()

    @contextmanager
    def together(self) -> Iterator[None]:
        """What several steps send leaves as one frame a peer, when the body has run."""
        if self._together:
            yield
            return
        self._together = True
        try:
            yield
        finally:
            self._together = False
            self._links.flush()

    def _write_later(self, flush: Callable[[], None]) -> None:
        if not self._together:
            self._turn.at_end(flush)

    @property
    def connected(self) -> frozenset[int]:
        """Positions whose outgoing link is up."""
        return frozenset(self._links.outgoing)

    @property
    def incoming(self) -> list[connections.Link[int, Hello, M]]:
        """Those that others hold to this node."""
        return list(self._links.incoming.values())

    def measure(self, metrics: Metrics) -> None:
        """Bring the metrics of the links up to date."""
        metrics.peer_frames_sent = self._links.frames_sent
        metrics.peer_messages_sent = self._links.messages_sent
        metrics.peer_messages_dropped = self._links.dropped

    # --- who is dialled ------------------------------------------------------------------------

    def start(self) -> None:
        """Begin dialling every peer."""
        self._dials = True
        self._links.connect(self._places)

    def add(self, position: int, url: str) -> None:
        """A new node of the ring: dial it, and let it in."""
        if position not in self._places and position != self._me.position:
            self._look_for(position, (url,))

    def move(self, position: int, *urls: str) -> None:
        """That node may be at one of these, or where it was looked for before."""
        if position in self._places:
            known = dict.fromkeys((*urls, *self._places[position]))
            self._look_for(position, tuple(known)[:MAX_PLACES])

    def _look_for(self, position: int, places: tuple[str, ...]) -> None:
        self._places[position] = places
        if self._dials:
            self._links.connect(self._places)

    def remove(self, position: int) -> None:
        """That node has left."""
        if self._places.pop(position, None) is None:
            return
        self._links.connect(self._places)
        incoming = self._links.incoming.get(position)
        if incoming is not None:
            incoming.close()

    async def stop(self) -> None:
        """Write what is queued on links that are up (0.2 s at most), then close all of them."""
        self._dials = False
        await self._links.stop()

    # --- receiving -----------------------------------------------------------------------------

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """The handler of `GET /peer/link`."""
        if self._secret is not None and request.headers.get("Upgrade") != connections.UPGRADE:
            raise ApiError(403, "Cluster secret required")  # whatever else it is: a stranger
        return await self._links.accept(request)

    def _take(self, link: connections.Link[int, Hello, M], messages: Sequence[M]) -> None:
        self._on_batch(link.key, link.hello.incarnation, messages)

    def _up(self, link: connections.Link[int, Hello, M]) -> None:
        (self._on_up if link.is_outgoing else self._on_dialled)(link.hello)

    def _down(self, link: connections.Link[int, Hello, M]) -> None:
        if link.is_outgoing:
            self._on_down(link.key)

    def _refusal(self, hello: Hello) -> str | None:
        """Why a node is no peer of this one; None: it is one."""
        if hello.cluster != self._me.cluster:
            return f"it belongs to cluster {hello.cluster}, this node to {self._me.cluster}"
        if self._has_left(hello.position):
            return _has_left(hello.position)
        if hello.position not in self._places and not self._may_be_new(hello.position):
            return f"it calls itself position {hello.position}"
        bound = self._known_ids.setdefault(hello.position, hello.node_id)
        if bound != hello.node_id:
            return f"position {hello.position} is {bound!r}, not {hello.node_id!r}"
        return None

    def _refused(self, position: int, reason: str) -> None:
        if reason == _has_left(self._me.position):
            self._on_left(position)


def _has_left(position: int) -> str:
    """Said to a node that has left, which knows itself by it: part of what nodes speak."""
    return f"node {position} has left the cluster"
