"""Tests of `NodeGroup` against scripted nodes, on virtual time."""

import asyncio
from contextlib import aclosing
from contextvars import Context
from random import Random

import pytest
from aiohttp import web

from nodekit.client.credentials import BearerToken
from nodekit.client.errors import UnavailableError, WaitElapsedError, WrongServiceError
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.messages import Request, Safety
from nodekit.client.settings import Settings
from nodekit.client.transport.asyncio_transport import AsyncioTransport
from testkit.sim.streams import run_streaming
from testkit.sim.virtual_loop import current_process

pytestmark = pytest.mark.sim

READ = Request("GET", "/read", Safety.READ)
WRITE = Request("POST", "/write", Safety.IDEMPOTENT, b"{}")
UNSAFE_WRITE = Request("POST", "/write", Safety.ONCE, b"{}")
WAIT = Request("POST", "/wait", Safety.IDEMPOTENT, b"{}", wait_s=60)
STREAM = Request("GET", "/events", Safety.READ, is_stream=True)
LIMITS = Limits(10)


class Cluster:
    """Three nodes that serve every request, unless a test sets a leader or a status."""

    def __init__(self, loop):
        self.loop = loop
        self.urls = [f"http://10.0.0.{index + 1}:80" for index in range(3)]
        # The node and the path of each request, except for probes.
        self.received: list[tuple[int, str]] = []
        self.leader: int | None = None
        self.statuses: dict[int, tuple[int, object]] = {}
        self.server_names: dict[int, str] = {}
        self.tokens: set[str] | None = None
        self.released = asyncio.Event()
        self.sends_keepalives = True
        self.frozen_requests = 0  # How many of the next requests get no response.
        self.delays_s: dict[int, float] = {}  # How long each node takes to respond.

    async def start(self):
        self.processes = [self.loop.process(f"node{index}") for index in range(3)]
        for index, process in enumerate(self.processes):
            process.spawn(self._serve(index))
        await asyncio.sleep(0.01)

    def group(self, *indexes):
        urls = tuple(self.urls[index] for index in indexes or range(3))
        return NodeGroup(Settings("lock_manager", urls), AsyncioTransport())

    def blackhole(self, index):
        self.loop.net.blackholed.add((f"10.0.0.{index + 1}", 80))

    def heal(self, index):
        self.loop.net.end_blackhole((f"10.0.0.{index + 1}", 80))

    async def timed(self, awaitable):
        started_s = self.loop.time()
        return await awaitable, self.loop.time() - started_s

    async def _serve(self, index):
        server = web.Server(lambda request: self._handle(index, request), handler_cancellation=True)
        runner = web.ServerRunner(server, handle_signals=False, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, f"10.0.0.{index + 1}", 80).start()

    async def _handle(self, index, request):
        headers = {"Server": self.server_names.get(index, "lock_manager")}
        if request.path.endswith("/healthz"):
            return web.json_response({}, headers=headers)
        self.received.append((index, request.path))
        if self.frozen_requests:
            self.frozen_requests -= 1
            await self.loop.create_future()
        if index in self.delays_s:
            await asyncio.sleep(self.delays_s[index])
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if self.tokens is not None and token not in self.tokens:
            return web.json_response({"error": "Unauthorized"}, status=401, headers=headers)
        if index in self.statuses:
            status, body = self.statuses[index]
            return web.json_response(body, status=status, headers=headers)
        if self.leader is not None and self.leader != index and "X-Forward" not in request.headers:
            return web.json_response(
                {"leader": self.urls[self.leader]}, status=307, headers=headers
            )
        if request.path.endswith("/events"):
            stream = web.StreamResponse(headers={**headers, "Content-Type": "text/event-stream"})
            await stream.prepare(request)
            await stream.write(b"event: a\r\ndata: 1\r\ndata: 2\r\nid: 7\r\n\r\nda")
            await stream.write(b"ta: x\n\n")
            while True:
                await asyncio.sleep(1)
                if self.sends_keepalives:
                    await stream.write(b": keepalive\n\n")
        if request.path == "/wait":
            await self.released.wait()
        return web.json_response({"node": index}, headers=headers)


def simulated(test):
    """Run a test as a simulated program, with a `Cluster` as its first argument."""

    def run(message=None):
        async def main(loop):
            cluster = Cluster(loop)
            await cluster.start()
            arguments = () if message is None else (message,)
            await loop.process("program").spawn(test(cluster, *arguments))

        run_streaming(main, Random(1))

    def without_parameter():
        run()

    def with_parameter(message):
        run(message)

    return with_parameter if test.__code__.co_argcount == 2 else without_parameter


@pytest.mark.parametrize("message", [READ, WRITE])
@simulated
async def test_silent_node_delays_only_one_request_and_is_used_again_after_recovery(
    cluster, message
):
    group = cluster.group()
    at_home = Request(message.method, message.target, message.safety, prefer=cluster.urls[0])
    await group.send(at_home, LIMITS)
    cluster.blackhole(0)
    response, duration_s = await cluster.timed(group.send(at_home, LIMITS))
    assert response.url == cluster.urls[1]
    assert duration_s < 0.5
    for _ in range(50):
        await asyncio.sleep(0.1)
        assert (await cluster.timed(group.send(at_home, LIMITS)))[1] < 0.01
    cluster.heal(0)
    for _ in range(25):
        await asyncio.sleep(0.1)
        response = await group.send(at_home, LIMITS)
    assert response.url == cluster.urls[0]


@simulated
async def test_unsafe_write_is_raced_only_while_connecting(cluster):
    cluster.blackhole(0)
    response, duration_s = await cluster.timed(cluster.group().send(UNSAFE_WRITE, LIMITS))
    assert duration_s < 1
    assert response.definite
    cluster.heal(0)
    await asyncio.sleep(5)
    assert cluster.received == [(1, "/write")]


@simulated
async def test_unsafe_write_to_silent_node_fails_early_and_is_not_repeated(cluster):
    group = cluster.group()
    await group.send(READ, LIMITS)
    cluster.processes[0].pause()
    started_s = cluster.loop.time()
    with pytest.raises(UnavailableError, match="timed out") as raised:
        await group.send(UNSAFE_WRITE, LIMITS)
    assert not raised.value.definite
    assert cluster.loop.time() - started_s < 2.5
    assert cluster.received == [(0, "/read")]
    assert (await group.send(UNSAFE_WRITE, LIMITS)).url == cluster.urls[1]


@simulated
async def test_only_node_gets_the_whole_timeout(cluster):
    group = cluster.group(0)
    await group.send(READ, LIMITS)
    cluster.processes[0].pause()
    cluster.loop.call_later(8, cluster.processes[0].resume)
    assert (await group.send(UNSAFE_WRITE, LIMITS)).status == 200


@pytest.mark.parametrize("message", [READ, WRITE, UNSAFE_WRITE])
@simulated
async def test_slow_link_causes_no_failover(cluster, message):
    cluster.loop.net.delay_ms = (150, 160)
    group = cluster.group()
    for _ in range(20):
        await group.send(message, LIMITS)
    assert cluster.received == [(0, message.target)] * 20


@simulated
async def test_blocked_event_loop_causes_no_failover(cluster):
    group, program = cluster.group(), current_process()
    sending = asyncio.create_task(group.send(UNSAFE_WRITE, Limits(2)))
    await asyncio.sleep(0)
    assert program is not None
    program.pause()
    cluster.loop.call_later(30, program.resume, context=Context())
    assert (await sending).url == cluster.urls[0]


@pytest.mark.parametrize("message", [READ, WRITE, UNSAFE_WRITE])
@simulated
async def test_unreachable_leader_is_reached_by_forwarding(cluster, message):
    cluster.leader = 0
    cluster.blackhole(0)
    group = cluster.group()
    assert (await cluster.timed(group.send(message, LIMITS)))[1] < 1.6
    for _ in range(30):
        await asyncio.sleep(0.1)
        assert (await cluster.timed(group.send(message, LIMITS)))[1] < 0.02
    cluster.heal(0)
    for _ in range(25):
        await asyncio.sleep(0.1)
        response = await group.send(message, LIMITS)
    assert response.url == cluster.urls[0]


@simulated
async def test_long_wait_stays_at_healthy_node_with_few_copies(cluster):
    cluster.leader = 1
    cluster.loop.call_later(20, cluster.released.set)
    response = await cluster.group().send(WAIT, LIMITS)
    assert response.url == cluster.urls[1]
    assert cluster.received[0] == (0, "/wait")
    assert set(cluster.received[1:]) == {(1, "/wait")}
    assert len(cluster.received) <= 9


@pytest.mark.parametrize("message", [WAIT, Request("GET", "/wait", Safety.READ, wait_s=60)])
@simulated
async def test_long_wait_leaves_silent_node_within_three_seconds(cluster, message):
    waiting = asyncio.create_task(cluster.group().send(message, LIMITS))
    await asyncio.sleep(10.1)
    cluster.blackhole(0)
    await asyncio.sleep(2.6)
    assert (1, "/wait") in cluster.received
    cluster.released.set()
    assert (await waiting).url == cluster.urls[1]


@pytest.mark.parametrize("is_killed", [False, True])
def test_interrupted_wait_gives_a_slow_node_time_to_respond(is_killed):
    @simulated
    async def run(cluster):
        cluster.released.set()
        if is_killed:
            cluster.delays_s = {0: 5, 1: 5}
            cluster.loop.call_later(1.2, cluster.processes[0].kill)
        else:
            cluster.delays_s, cluster.statuses = {0: 1.2}, {0: (503, {"error": "Leadership lost"})}
            cluster.loop.call_later(0.5, cluster.delays_s.update, {0: 5, 1: 5})
            cluster.loop.call_later(1.3, cluster.statuses.clear)
        response, duration_s = await cluster.timed(cluster.group(0, 1).send(WAIT, LIMITS))
        assert response.status == 200
        assert duration_s < 15

    run()


@simulated
async def test_temporary_errors_are_retried_until_the_timeout(cluster):
    cluster.statuses = dict.fromkeys(range(3), (503, {"error": "No leader"}))
    started_s = cluster.loop.time()
    with pytest.raises(UnavailableError, match=r"10\.0\.0\.3:80: No leader") as raised:
        await cluster.group().send(UNSAFE_WRITE, Limits(3))
    assert 3 <= cluster.loop.time() - started_s < 3.01
    assert raised.value.last_response is not None
    assert raised.value.last_response.status == 503
    cluster.loop.call_later(1, cluster.statuses.pop, 2)
    assert (await cluster.group().send(UNSAFE_WRITE, LIMITS)).url == cluster.urls[2]


@pytest.mark.parametrize("message", [READ, WRITE, UNSAFE_WRITE])
@simulated
async def test_timeout_during_an_attempt_keeps_the_earlier_rejection(cluster, message):
    cluster.statuses[0] = (503, {"error": "No replica", "reason": "Start it"})
    cluster.delays_s[0] = 1
    with pytest.raises(UnavailableError, match=r"timed out .*No replica: Start it"):
        await cluster.group(0).send(message, Limits(1.8))


@simulated
async def test_error_includes_the_detail_of_a_redirect(cluster):
    cluster.statuses[0] = (421, {"primary": None, "detail": "Start the primary"})
    with pytest.raises(UnavailableError, match=r"not the leader .*: Start the primary"):
        await cluster.group(0).send(WRITE, Limits(1))


@simulated
async def test_indefinite_error_stops_unsafe_write_and_is_reported_for_others(cluster):
    cluster.statuses[0] = (503, {"error": "Timed out", "definite": False})
    with pytest.raises(UnavailableError) as raised:
        await cluster.group().send(UNSAFE_WRITE, LIMITS)
    assert not raised.value.definite
    assert cluster.received == [(0, "/write")]
    assert not (await cluster.group().send(WRITE, LIMITS)).definite


@simulated
async def test_single_round_tries_each_node_once(cluster):
    cluster.statuses = dict.fromkeys(range(3), (503, {}))
    with pytest.raises(UnavailableError):
        await cluster.group().send(READ, Limits(10, retry_s=0))
    assert cluster.received == [(index, "/read") for index in range(3)]


@simulated
async def test_short_timeouts_do_not_stay_with_silent_node(cluster):
    group = cluster.group()
    await group.send(READ, LIMITS)
    cluster.blackhole(0)
    for _ in range(20):
        try:
            assert (await group.send(READ, Limits(0.1))).url == cluster.urls[1]
            return
        except UnavailableError:
            continue
    pytest.fail("the client never left the silent node")


@simulated
async def test_other_service_fails_immediately_unless_a_node_responds(cluster):
    cluster.server_names[0] = "mesi-cache"
    started_s = cluster.loop.time()
    with pytest.raises(WrongServiceError, match="mesi-cache node, not a lock-manager"):
        await cluster.group(0).send(READ, LIMITS)
    assert cluster.loop.time() - started_s < 0.01
    assert (await cluster.group().send(READ, LIMITS)).url == cluster.urls[1]


@simulated
async def test_probes_restore_another_server_only_when_it_responds_as_a_node(cluster):
    async def first_choice_after_probes():
        for _ in range(3):
            group.monitor.probe_unhealthy()
            await asyncio.sleep(1)
        return group.monitor.first_choice(cluster.urls[0]).url

    group, cluster.server_names[0] = cluster.group(), "nginx"
    response = await group.send(Request("POST", "/keepalive", Safety.IDEMPOTENT, b"{}"), LIMITS)
    assert response.url == await first_choice_after_probes() == cluster.urls[1]
    del cluster.server_names[0]
    assert await first_choice_after_probes() == cluster.urls[0]


@simulated
async def test_stream_delivers_events_and_ends_when_its_node_goes_silent(cluster):
    group = cluster.group()
    _, events = await group.stream(STREAM, LIMITS)
    cluster.loop.call_later(30.05, cluster.blackhole, 0)
    started_s = cluster.loop.time()
    async with aclosing(events):
        received = [tuple(event) async for event in events]
    assert received == [("a", "1\n2", "7"), ("", "x", "")]
    assert 30 < cluster.loop.time() - started_s < 33
    response, events = await group.stream(STREAM, LIMITS)
    assert response.url == cluster.urls[1]
    async with aclosing(events):
        assert (await anext(events)).id == "7"


@simulated
async def test_groups_with_the_same_settings_share_their_nodes(cluster):
    first = cluster.group(0)
    second = NodeGroup(first.settings, AsyncioTransport())
    first.nodes.update(cluster.urls, is_complete=True)
    cluster.blackhole(0)
    await first.send(READ, LIMITS)
    assert (await cluster.timed(second.send(READ, LIMITS)))[1] < 0.01
    first.nodes.update(cluster.urls[2:], is_complete=True)
    assert [node.url for node in second.nodes] == [cluster.urls[0], cluster.urls[2]]


@pytest.mark.parametrize("message", [1, 30, 58, 59.5, 59.9])
@simulated
async def test_restarted_wait_ends_on_time_and_is_not_an_outage(cluster, failover_s):
    group = cluster.group()
    asyncio.get_running_loop().call_later(failover_s, cluster.processes[0].kill)
    started_s = cluster.loop.time()
    with pytest.raises(WaitElapsedError):
        await group.send(WAIT, Limits(0.2, ends_wait=True))
    assert 60 <= cluster.loop.time() - started_s < 62


@simulated
async def test_wait_without_any_serving_node_is_an_outage(cluster):
    asyncio.get_running_loop().call_later(10, cluster.processes[0].kill)
    cluster.statuses = dict.fromkeys((1, 2), (503, {"error": "No leader"}))
    with pytest.raises(UnavailableError, match="No leader"):
        await cluster.group().send(WAIT, Limits(5, ends_wait=True))


@pytest.mark.parametrize("silent_nodes", [0, 1, 3])
def test_wait_logs_only_an_outage_of_all_nodes(caplog, silent_nodes):
    @simulated
    async def run(cluster):
        wait = asyncio.create_task(cluster.group().send(WAIT, LIMITS))
        await asyncio.sleep(10)
        for index in range(silent_nodes):
            cluster.blackhole(index)
        await asyncio.sleep(30)
        wait.cancel()

    run()
    assert len(caplog.records) == (1 if silent_nodes == 3 else 0)


@simulated
async def test_wait_survives_any_number_of_token_rotations(cluster):
    # The token is cached in real time, so each new copy of the wait first carries the old one.
    tokens = ["token0"]
    cluster.tokens = set(tokens)
    settings = Settings("lock_manager", tuple(cluster.urls), BearerToken(lambda: tokens[-1]))
    wait = asyncio.create_task(NodeGroup(settings, AsyncioTransport()).send(WAIT, LIMITS))
    for number in range(1, 6):
        await asyncio.sleep(10)
        tokens.append(f"token{number}")
        cluster.tokens = {tokens[-1]}
    cluster.released.set()
    assert (await wait).status == 200


async def connect_through_proxy(cluster):
    """Return a group for which the first node acts as a proxy."""
    group = NodeGroup(Settings("lock_manager", (f"{cluster.urls[0]}/lock",)), AsyncioTransport())
    await group.send(READ, LIMITS)
    group.nodes.update(cluster.urls[1:], is_complete=True)
    cluster.received.clear()
    return group


@pytest.mark.parametrize("message", [READ, WRITE, WAIT])
@simulated
async def test_request_is_resent_promptly_if_a_proxy_keeps_choosing_a_frozen_node(cluster, message):
    group = await connect_through_proxy(cluster)
    cluster.frozen_requests = 3
    response, elapsed_s = await cluster.timed(group.send(message, LIMITS))
    assert response.url == f"{cluster.urls[0]}/lock"
    assert elapsed_s < (3.1 if message is WAIT else 1.5)


@pytest.mark.parametrize("message", [WRITE, UNSAFE_WRITE])
@simulated
async def test_resends_to_a_silent_proxy_are_limited(cluster, message):
    group = await connect_through_proxy(cluster)
    cluster.frozen_requests = 100
    with pytest.raises(UnavailableError):
        await group.send(message, Limits(8))
    assert len(cluster.received) == (8 if message is WRITE else 1)


@simulated
async def test_quiet_stream_through_a_proxy_ends_although_probes_succeed(cluster):
    _, events = await (await connect_through_proxy(cluster)).stream(STREAM, LIMITS)
    cluster.loop.call_later(10, setattr, cluster, "sends_keepalives", False)
    started_s = cluster.loop.time()
    assert len([event async for event in events]) == 2
    assert 10 < cluster.loop.time() - started_s < 13.5


@simulated
async def test_connection_to_a_proxy_is_not_reused_after_a_failed_request(cluster):
    group = await connect_through_proxy(cluster)
    cluster.statuses[0] = 503, {"error": "Not ready"}
    with pytest.raises(UnavailableError):
        await group.send(READ, Limits(10, retry_s=0))
    await asyncio.sleep(0.1)
    assert not cluster.loop.net.connections


@simulated
async def test_client_that_stalls_regularly_still_detects_a_quiet_stream(cluster):
    _, events = await (await connect_through_proxy(cluster)).stream(STREAM, LIMITS)
    cluster.sends_keepalives = False
    program = current_process()
    assert program is not None
    for at_s in range(1, 30, 2):
        cluster.loop.call_later(at_s, program.pause, context=Context())
        cluster.loop.call_later(at_s + 0.5, program.resume, context=Context())
    async with asyncio.timeout(6):
        assert len([event async for event in events]) == 2
