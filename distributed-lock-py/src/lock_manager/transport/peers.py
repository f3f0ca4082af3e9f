"""Links to the other members: an ordered pair of nodes has one, which carries what the first sends.

Datagram semantics, as in the simulation: a message may be lost (link down, outbox full), never
corrupted; within one link the order holds. Replies travel on the other direction's own link.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence

from aiohttp import web

from lock_manager.core.peer_registry import Hello
from lock_manager.core.raft import Message
from lock_manager.metrics import Metrics
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.peers.connections import UPGRADE, Link, PeerLinks

log = logging.getLogger(__name__)

LINK_PATH = "/raft/link"
FAREWELL_S = 5.0
MISSED_S = 3.0  # a peer that is away for longer is worth a line in the log, one a minute
LOOK_S = 1.0

Between = Link[int, Hello, Message]


class Peers:
    """All links of one node; everything is called on its event loop.

    `admit(hello)` says why a peer is refused, or None. `on_messages(position, messages)` gets each
    incoming frame; every message in it is from that position and for this node.
    `on_broken(position)` is called when a link with the peer broke, in either direction: a hint
    that it died, not a proof. `on_missing()` is called now and then while a peer has been away for
    some time: `missing` says why.
    """

    def __init__(
        self,
        me: Hello,
        *,
        admit: Callable[[Hello], str | None],
        on_messages: Callable[[int, Sequence[Message]], None],
        on_broken: Callable[[int], None],
        on_missing: Callable[[], None],
        secret: bytes | None = None,
        client_ssl: ssl.SSLContext | None = None,
        slow_motion: bool = False,
    ) -> None:
        self._me = me
        self._scheme = "https" if client_ssl is not None else "http"
        self._on_messages = on_messages
        self._on_broken = on_broken
        self._on_missing = on_missing
        self._secret = secret
        self._loop = asyncio.get_running_loop()
        self._urls: dict[int, tuple[str, ...]] = {}
        self._leaving: dict[int, asyncio.TimerHandle] = {}
        self._missed_since_s: dict[int, float] = {}
        self._stopped = False
        self._links: PeerLinks[int, Hello, Message] = PeerLinks(
            "lock_manager",
            me,
            path=LINK_PATH,
            message_type=Message,
            key_of=lambda hello: hello.position,
            admit=lambda hello, _: admit(hello),
            on_batch=self._on_batch,
            on_down=self._on_down,
            secret=secret,
            client_ssl=client_ssl,
            slow_motion=slow_motion,
        )
        self._timer = self._loop.call_later(LOOK_S, self._look)

    # ------------------------------------------------------------------------------------- sending

    def send(self, messages: Iterable[Message]) -> None:
        """Each message to the peer that it names, now; dropped (and counted) while the link is down
        or full: the core sends anew what still matters."""
        for message in messages:
            self._links.send(message.to, message)
        self._links.flush()

    def connect(self, addresses: Mapping[int, Sequence[str]]) -> None:
        """Dials exactly these peers from now on: by position where each may be (`host:port`). A
        link to one that is not named any more goes a little later, so that it can still be told
        that it was removed."""
        if self._stopped:
            return
        for position in set(self._urls) - set(addresses) - set(self._leaving):
            self._leaving[position] = self._loop.call_later(FAREWELL_S, self._part, position)
        for position in set(self._leaving) & set(addresses):
            self._leaving.pop(position).cancel()
        for position, places in addresses.items():
            self._urls[position] = tuple(f"{self._scheme}://{place}" for place in places)
        self._links.connect(self._urls)

    def _part(self, position: int) -> None:
        del self._leaving[position], self._urls[position]
        self._links.connect(self._urls)

    @property
    def connected(self) -> frozenset[int]:
        """Positions whose outgoing link is up."""
        return frozenset(self._links.outgoing)

    @property
    def missing(self) -> dict[int, str]:
        """Positions whose outgoing link is down: where they are looked for, and why in vain."""
        return {
            position: f"{self._links.current_urls[position].partition('://')[2]} ({why})"
            for position, why in sorted(self._links.missing.items())
            if position not in self._leaving
        }

    def _look(self) -> None:
        self._timer = self._loop.call_later(LOOK_S, self._look)
        now_s = self._loop.time()
        missing = self.missing
        self._missed_since_s = {
            position: self._missed_since_s.get(position, now_s) for position in missing
        }
        if any(now_s - since_s >= MISSED_S for since_s in self._missed_since_s.values()):
            self._on_missing()

    def measure(self, metrics: Metrics) -> None:
        """Bring the metrics of the links up to date."""
        metrics.peers_connected = len(self._links.outgoing)
        metrics.peer_frames_sent = self._links.frames_sent
        metrics.peer_messages_sent = self._links.messages_sent
        metrics.peer_messages_dropped = self._links.dropped

    async def stop(self) -> None:
        """Sends what is queued on links that are up, then closes all of them."""
        self._stopped = True
        self._timer.cancel()
        for timer in self._leaving.values():
            timer.cancel()
        await self._links.stop()

    # ----------------------------------------------------------------------------------- receiving

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """The handler of LINK_PATH."""
        if self._secret is not None and request.headers.get("Upgrade") != UPGRADE:
            raise ApiError(403, "Cluster secret required")  # whatever else it is: a stranger
        return await self._links.accept(request)

    def _on_batch(self, link: Between, messages: Sequence[Message]) -> None:
        """A peer speaks only for itself, and only to this node."""
        for message in messages:
            if message.sender != link.key or message.to != self._me.position:
                log.error(
                    "peer %d sent a message from %d to %d, link closed",
                    link.key,
                    message.sender,
                    message.to,
                )
                link.stream.abort()
                return
        self._on_messages(link.key, messages)

    def _on_down(self, link: Between) -> None:
        if not self._stopped:
            self._on_broken(link.key)
