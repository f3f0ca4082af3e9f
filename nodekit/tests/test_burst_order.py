"""The order and the duration of the calls of a burst, against real servers in virtual time."""

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from nodekit.client import group as group_module
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.messages import Request, Safety
from nodekit.client.settings import Settings
from nodekit.client.transport import multiplexed, node_pool
from nodekit.client.transport.asyncio_transport import AsyncioTransport
from nodekit.formats.multiplexing import MAX_REQUEST_BYTES
from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.http.server import HttpServer
from nodekit.tests.support import Counters
from testkit.sim.streams import run_streaming

pytestmark = pytest.mark.sim

SERVICE = "mesi_cache"
SIZES = {"small": 10, "large": MAX_REQUEST_BYTES}  # A large request needs a plain connection.


class Nodes:
    """Nodes that together serve `rate` requests per second, each after at least `delay_s`.

    Attributes:
        arrivals: The numbers of the requests, in the order in which they reached a node.
    """

    def __init__(self, count, rate, delay_s):
        self.urls = [f"http://10.0.0.{number + 1}" for number in range(count)]
        self.arrivals = []
        self._rate, self._delay_s, self._free_at_s = rate, delay_s, 0.0

    async def start(self):
        """Start the nodes, and return a new client."""
        for url in self.urls:
            server = HttpServer("mesi-cache")
            health = Route("GET", "/healthz", lambda request: request.respond(b"{}"), "")
            server.serve(
                Api(
                    SERVICE,
                    [health, Route("POST", "/w", self._write, "", dialect="any")],
                    Counters(),
                )
            )
            listener: Any = SimpleNamespace(getsockname=lambda url=url: (url[7:], 80))
            await server.listen(listener, None)
        return NodeGroup(Settings(SERVICE, tuple(self.urls)), AsyncioTransport())

    def _write(self, request):
        loop = asyncio.get_running_loop()
        self.arrivals.append(int(request.query()["n"]))
        self._free_at_s = max(self._free_at_s, loop.time()) + 1 / self._rate
        loop.call_at(self._free_at_s + self._delay_s, request.respond, b"{}")


async def write(group, number, size, safety=Safety.ONCE, url=None):
    """Make a call with the cache's default timeout, and return its duration."""
    started_s = group.transport.now()
    request = Request("POST", f"/w?n={number}", safety, bytes(SIZES[size]), prefer=url)
    assert (await group.send(request, Limits(5))).status == 200
    return group.transport.now() - started_s


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    """Let a few hundred calls fill the queues."""
    monkeypatch.setattr(node_pool, "_descriptors", lambda: 4096)
    monkeypatch.setattr(node_pool, "CALL_CONNECTIONS", 64)
    monkeypatch.setattr(multiplexed, "MAX_CALLS_IN_FLIGHT", 32)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("safety", [Safety.ONCE, Safety.IDEMPOTENT])
def test_queued_calls_are_sent_once_and_in_order(size, safety, monkeypatch):
    monkeypatch.delattr(group_module, "Delivery")  # No call may need a failover.

    async def main(loop):
        loop.net.delay_ms = 0.1, 0.1
        nodes = Nodes(1, rate=250, delay_s=0.01)
        group = await nodes.start()
        await asyncio.gather(*(write(group, number, size, safety) for number in range(500)))
        assert sorted(nodes.arrivals) == list(range(500))
        # Only calls that have left the queue and are still connecting can be overtaken.
        assert all(number <= position + 32 for position, number in enumerate(nodes.arrivals))

    run_streaming(main, Random(1))


@pytest.mark.full
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("node_count", [3, 15])
def test_calls_to_other_nodes_do_not_starve_the_queue_of_the_first(size, node_count, monkeypatch):
    monkeypatch.setattr(node_pool, "CALL_CONNECTIONS", 12 * node_count)
    task_count, rate = 400, 400

    async def main(loop):
        nodes = Nodes(node_count, rate, delay_s=0.01)
        group, rng, durations_s = await nodes.start(), Random(1), []

        async def run_task():
            # A new client of the cache does not know the homes of the keys yet.
            for url in (None, *rng.choices(nodes.urls, k=7)):
                durations_s.append(await write(group, 0, size, url=url))

        await asyncio.gather(*(run_task() for _ in range(task_count)))
        # With one queue for all nodes, each call would take `task_count / rate`.
        assert max(durations_s) <= 2.5 * task_count / rate

    run_streaming(main, Random(1))


@pytest.mark.full
@pytest.mark.parametrize(("size", "count"), [("small", 3000), ("large", 1500)])
def test_burst_to_slow_nodes_is_not_limited_by_connections(size, count, monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(node_pool, "_descriptors", lambda: 4096)

    async def main(loop):
        loop.net.delay_ms = 0.01, 0.01
        group = await Nodes(1, rate=10_000, delay_s=0.3).start()
        durations_s = await asyncio.gather(*(write(group, n, size) for n in range(count)))
        assert max(durations_s) <= 2.5

    run_streaming(main, Random(1))


def test_burst_leaves_most_of_the_usual_descriptors_to_the_program(monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(node_pool, "_descriptors", lambda: 1024)

    async def main(loop):
        group = await Nodes(1, rate=10_000, delay_s=0.1).start()
        await asyncio.gather(*(write(group, number, "large") for number in range(300)))
        assert len(loop.net.connections) == 64

    run_streaming(main, Random(1))


@pytest.mark.parametrize("size", SIZES)
def test_queued_calls_leave_a_silent_node(size):
    async def main(loop):
        nodes, frozen = Nodes(1, rate=1000, delay_s=0.01), loop.process("frozen")
        await nodes.start()
        await frozen.spawn(loop.create_server(asyncio.Protocol, "10.0.0.9", 80))
        group = NodeGroup(Settings(SERVICE, ("http://10.0.0.9", *nodes.urls)), AsyncioTransport())
        calls = (write(group, number, size, Safety.IDEMPOTENT) for number in range(200))
        assert max(await asyncio.gather(*calls)) <= 1.5

    run_streaming(main, Random(1))
