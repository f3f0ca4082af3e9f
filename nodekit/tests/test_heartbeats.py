"""Tests for the detection of silent peers, on a simulated network in virtual time."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.http.server import HttpServer
from nodekit.tests.support import Counters
from nodekit.tests.test_connections import Peer
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import Process


class LinkedPair:
    """Two simulated processes, of which "one" has a link to "two"."""

    def __init__(self, loop: StreamLoop) -> None:
        self.loop = loop
        self.processes: dict[str, Process] = {name: loop.process(name) for name in ("one", "two")}
        self.peers: dict[str, Peer] = {}

    async def start(self) -> None:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", 0))
            self.processes["two"].spawn(self._accept(listener))
            self.processes["one"].spawn(self._dial(listener.getsockname()[1]))
            await asyncio.sleep(3)
        assert self.open_links() == 2

    async def _accept(self, listener: socket.socket) -> None:
        peer = self.peers["two"] = Peer("two")
        server = HttpServer("node")
        route = Route("GET", "/peer/link", peer.links.accept, "", None, streams=True)
        server.serve(Api("node", [route], Counters()))
        await server.listen(listener, None)

    async def _dial(self, port: int) -> None:
        peer = self.peers["one"] = Peer("one")
        peer.links.connect({"two": f"http://127.0.0.1:{port}"})

    def open_links(self) -> int:
        return len(self.peers["one"].links.outgoing) + len(self.peers["two"].links.incoming)

    def has_dropped_a_link(self) -> bool:
        return any(peer.down for peer in self.peers.values())


def simulate(scenario: Callable[[LinkedPair], Awaitable[None]]) -> None:
    async def main(loop: StreamLoop) -> None:
        pair = LinkedPair(loop)
        await pair.start()
        await scenario(pair)

    run_streaming(main, Random(1))


@pytest.mark.parametrize("route", [("one", "two"), ("two", "one")])
def test_silence_is_detected_quickly_and_the_link_returns_after_healing(route) -> None:
    async def scenario(pair: LinkedPair) -> None:
        pair.loop.net.blackhole_between(*route, one_way=True)
        await asyncio.sleep(1.6)
        assert pair.open_links() == 0
        await asyncio.sleep(10)
        pair.loop.net.heal()
        await asyncio.sleep(0.5)
        assert pair.open_links() == 2

    simulate(scenario)


def test_slow_link_and_short_stalls_cause_no_disconnect() -> None:
    async def scenario(pair: LinkedPair) -> None:
        pair.loop.net.delay_ms = (75, 110)
        for name in ("one", "two") * 3:
            await asyncio.sleep(3.1)
            pair.processes[name].pause()
            await asyncio.sleep(0.8)
            pair.processes[name].resume()
        assert not pair.has_dropped_a_link()

    simulate(scenario)
