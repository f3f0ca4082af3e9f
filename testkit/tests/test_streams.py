"""Tests that aiohttp's client and server work over the in-memory network in virtual time."""

import asyncio
import ssl
import time
from collections.abc import Callable
from random import Random

import aiohttp
import pytest
from aiohttp import web

from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import Process

URL = "http://10.0.0.1:8000"


async def echo(request: web.Request) -> web.StreamResponse:
    """Echo the request body. `/slow` first waits an hour, and `/ws` doubles each message."""
    if request.path == "/slow":
        await asyncio.sleep(3600)
    if request.path == "/ws":
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(message.data * 2)
        return socket
    return web.Response(body=await request.read())


def start_server(loop: StreamLoop, tls: ssl.SSLContext | None = None) -> Process:
    async def serve() -> None:
        app = web.Application(client_max_size=1 << 30)
        app.router.add_route("*", "/{path:.*}", echo)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "10.0.0.1", 8000, ssl_context=tls).start()
        await loop.create_future()

    node = loop.process("node")
    node.spawn(serve())
    return node


def test_http_and_websockets_work_in_virtual_time() -> None:
    async def main(loop: StreamLoop) -> float:
        start_server(loop)
        await asyncio.sleep(0.1)
        large_body = b"x" * 3_000_000
        async with aiohttp.ClientSession() as session:
            async with session.post(URL, data=large_body) as response:
                assert await response.read() == large_body
            async with session.ws_connect(f"{URL}/ws") as socket:
                await socket.send_str("ab")
                assert await socket.receive_str(timeout=5) == "abab"
            async with session.get(f"{URL}/slow", timeout=aiohttp.ClientTimeout(None)) as response:
                assert response.status == 200
        return loop.time()

    started_s = time.monotonic()
    assert run_streaming(main, Random(1)) > 3600
    assert time.monotonic() - started_s < 30


async def request_error(session: aiohttp.ClientSession, path: str = "/slow") -> Exception | None:
    """Send a request and return the exception that it raises, or None if it succeeds."""
    try:
        async with session.post(URL + path, timeout=aiohttp.ClientTimeout(5)) as response:
            await response.read()
    except (OSError, aiohttp.ClientError, TimeoutError) as error:
        return error
    return None


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (lambda loop, node: node.kill(), aiohttp.ClientOSError),
        (lambda loop, node: loop.net.reset(), aiohttp.ClientOSError),
        (lambda loop, node: node.pause(), TimeoutError),
        (lambda loop, node: loop.net.blackholed.add(("10.0.0.1", 8000)), TimeoutError),
    ],
    ids=["killed", "reset", "paused", "blackholed"],
)
def test_client_observes_fault_during_request(
    fault: Callable[[StreamLoop, Process], object], error: type[Exception]
) -> None:
    async def main(loop: StreamLoop) -> Exception | None:
        node = start_server(loop)
        await asyncio.sleep(0.1)
        loop.call_later(1, fault, loop, node)
        async with aiohttp.ClientSession() as session:
            return await request_error(session)

    assert isinstance(run_streaming(main, Random(1)), error)


def test_killed_process_closes_its_ports() -> None:
    async def main(loop: StreamLoop) -> None:
        node = start_server(loop)
        await asyncio.sleep(0.1)
        async with aiohttp.ClientSession() as session:
            assert await request_error(session, "/") is None
            node.kill()
            assert isinstance(await request_error(session, "/"), aiohttp.ClientConnectorError)
            start_server(loop)
            await asyncio.sleep(0.1)
            assert await request_error(session, "/") is None

    run_streaming(main, Random(1))


def test_blackholed_data_arrives_when_blackhole_ends() -> None:
    async def main(loop: StreamLoop) -> None:
        start_server(loop)
        await asyncio.sleep(0.1)
        address = ("10.0.0.1", 8000)
        async with aiohttp.ClientSession() as session, session.ws_connect(f"{URL}/ws") as socket:
            loop.net.blackholed.add(address)
            await socket.send_str("a")
            await asyncio.sleep(60)
            loop.call_later(1, loop.net.end_blackhole, address)
            before_s = loop.time()
            assert await socket.receive_str(timeout=5) == "aa"
            assert loop.time() >= before_s + 1

    run_streaming(main, Random(1))


def test_random_resets_and_idle_timeout() -> None:
    async def main(loop: StreamLoop) -> tuple[int, Exception | None]:
        start_server(loop)
        await asyncio.sleep(0.1)
        async with aiohttp.ClientSession() as session:
            loop.net.reset_probability = 0.2
            errors = [await request_error(session, "/") for _ in range(50)]
            loop.net.reset_probability = 0
            loop.net.idle_limit_s = 2
            loop.net.reset()
            return sum(error is not None for error in errors), await request_error(session)

    errors, idle_error = run_streaming(main, Random(1))
    assert 5 < errors < 45
    assert isinstance(idle_error, aiohttp.ClientError)


def test_simulated_tls_checks_scheme_and_certificate() -> None:
    async def main(loop: StreamLoop) -> None:
        start_server(loop, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        await asyncio.sleep(0.1)
        loop.net.certificates["10.0.0.1", 8000] = b"server certificate"
        async with aiohttp.ClientSession() as session:
            assert isinstance(await request_error(session, "/"), aiohttp.ClientError)
            wrong_fingerprint = aiohttp.Fingerprint(bytes(32))
            with pytest.raises(aiohttp.ServerFingerprintMismatch):
                await session.get("https://10.0.0.1:8000", ssl=wrong_fingerprint)
            async with session.get("https://10.0.0.1:8000", ssl=False) as response:
                assert response.status == 200

    run_streaming(main, Random(1))


def test_same_seed_gives_same_run() -> None:
    async def main(loop: StreamLoop) -> tuple[float, int]:
        start_server(loop)
        loop.net.reset_probability = 0.1
        await asyncio.sleep(0.1)
        async with aiohttp.ClientSession() as session:
            for _ in range(20):
                await request_error(session, "/")
        return loop.time(), loop.iterations

    assert run_streaming(main, Random(7)) == run_streaming(main, Random(7))


def test_order_of_a_set_does_not_depend_on_memory_addresses() -> None:
    async def main(loop: StreamLoop) -> tuple[list[int], list[object]]:
        tasks = [loop.create_task(asyncio.sleep(0, number)) for number in range(50)]
        done, _ = await asyncio.wait(tasks)
        others = [*(asyncio.Protocol() for _ in range(50)), *map(asyncio.timeout, range(50))]
        retained.append((tasks, others))  # The next run must use other addresses.
        return [task.result() for task in done], [others.index(each) for each in set(others)]

    retained: list[object] = []
    assert run_streaming(main, Random(7)) == run_streaming(main, Random(7))


def test_idle_connection_expires_in_virtual_time() -> None:
    async def main(loop: StreamLoop) -> None:
        start_server(loop)
        await asyncio.sleep(0.1)
        connector = aiohttp.TCPConnector(keepalive_timeout=15)
        async with aiohttp.ClientSession(connector=connector) as session:
            assert await request_error(session, "/") is None
            assert len(loop.net.connections) == 1
            await asyncio.sleep(40)
            assert not loop.net.connections

    run_streaming(main, Random(1))


def test_connection_can_be_reset_before_it_is_accepted() -> None:
    async def main(loop: StreamLoop) -> None:
        node = start_server(loop)
        await asyncio.sleep(0.1)
        node.pause()
        async with aiohttp.ClientSession() as session:
            request = asyncio.create_task(request_error(session))
            await asyncio.sleep(1)
            loop.net.reset()
            assert isinstance(await request, aiohttp.ClientError)
            node.resume()
            assert await request_error(session, "/") is None

    run_streaming(main, Random(1))


@pytest.mark.parametrize("route", [("near", "node"), ("node", "near")])
def test_blackhole_between_two_processes_spares_the_others(route: tuple[str, str]) -> None:
    async def main(loop: StreamLoop) -> None:
        finished: list[str] = []

        async def fetch_twice(name: str) -> None:
            async with aiohttp.ClientSession() as session:
                for _ in range(2):
                    async with session.get(URL):
                        finished.append(name)
                    await asyncio.sleep(2)

        start_server(loop)
        await asyncio.sleep(0.1)
        for name in ("near", "far"):
            loop.process(name).spawn(fetch_twice(name))
        await asyncio.sleep(1)
        finished.clear()
        loop.net.blackhole_between(*route, one_way=True)
        await asyncio.sleep(10)
        assert finished == ["far"]
        loop.net.heal()
        await asyncio.sleep(5)
        assert finished == ["far", "near"]

    run_streaming(main, Random(1))
