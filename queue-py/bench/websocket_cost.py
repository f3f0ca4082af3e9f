"""Compare the CPU time per message of the queue's WebSocket server with two libraries.

    python queue-py/bench/websocket_cost.py

A child process serves both implementations as echo endpoints on loopback. The benchmark alternates
between them and reports the median CPU time that the server process uses per echoed message.

A second table compares only the parsing and encoding with the I/O-free protocol of `websockets`.

With `--rounds 5 --messages 1000` on two 2 GHz Xeon cores, a frame of 100 bytes takes this CPU time:

| Work | Frames in flight | The queue's code | Library |
| --- | ---: | ---: | --- |
| Echo over a socket | 1 | 36 µs | 53 µs with aiohttp |
| Echo over a socket | 32 | 18 µs | 23 µs with aiohttp |
| Parse and encode | 1 | 2.5 µs | 11.1 µs with `websockets` |
| Parse and encode | 32 | 2.0 µs | 10.0 µs with `websockets` |

The difference matters to a client that sends one operation in each frame. A client that puts many
operations into each frame, as `QueueClient` does under load, would hardly notice.
"""

import argparse
import asyncio
import multiprocessing
import socket
import statistics
import time
import timeit
from functools import partial

import aiohttp
import import_paths  # noqa: F401
from aiohttp import web
from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side

from message_queue.api.websocket import TEXT, FrameReader, WebSocket, encode_frame
from message_queue.vendor.nodekit.http.routes import COMMON_HEADERS
from testkit.bench.event_loop import run_with_uvloop

IMPLEMENTATIONS = ("queue", "aiohttp")
WORKLOADS = ((100, 1), (100, 32), (1024, 1), (1024, 32), (16384, 1))
"""Pairs of the message size in bytes and the number of messages in flight."""


async def _echo_with_queue(request: web.Request) -> web.StreamResponse:
    def echo(opcode: int, payload: bytes) -> None:
        websocket.send(payload, opcode)

    request[COMMON_HEADERS] = ()
    websocket = WebSocket(request, echo, max_bytes=1 << 20, heartbeat_s=600)
    await websocket.wait_closed()
    websocket.end()
    return web.Response()


async def _echo_with_aiohttp(request: web.Request) -> web.StreamResponse:
    # Like the queue's server, this one neither compresses nor decodes the payload.
    websocket = web.WebSocketResponse(compress=False, decode_text=False)
    await websocket.prepare(request)
    async for message in websocket:
        await websocket.send_frame(message.data, message.type)
    return websocket


async def _report_cpu_time(_request: web.Request) -> web.Response:
    return web.json_response(time.process_time())


def _serve(listener: socket.socket) -> None:
    app = web.Application()
    app.router.add_get("/queue", _echo_with_queue)
    app.router.add_get("/aiohttp", _echo_with_aiohttp)
    app.router.add_get("/cpu", _report_cpu_time)

    async def serve_forever() -> None:
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.SockSite(runner, listener).start()
        await asyncio.Future()

    run_with_uvloop(serve_forever())


async def _server_cpu_s(session: aiohttp.ClientSession) -> float:
    async with session.get("/cpu") as response:
        return float(await response.json())


async def _measure_us(
    session: aiohttp.ClientSession, implementation: str, size: int, in_flight: int, messages: int
) -> float:
    """Return the server's CPU time per message, in microseconds."""
    text, batches = "x" * size, max(1, messages // in_flight)
    async with session.ws_connect(f"/{implementation}") as websocket:
        start_s = await _server_cpu_s(session)
        for _ in range(batches):
            for _ in range(in_flight):
                await websocket.send_str(text)
            for _ in range(in_flight):
                assert await websocket.receive_str() == text
        return (await _server_cpu_s(session) - start_s) / (batches * in_flight) * 1e6


async def _compare(port: int, rounds: int, messages: int) -> None:
    print("| Bytes | In flight | Queue (µs) | aiohttp (µs) | Difference |")
    print("| ---: | ---: | ---: | ---: | ---: |")
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        for size, in_flight in WORKLOADS:
            samples: dict[str, list[float]] = {name: [] for name in IMPLEMENTATIONS}
            for _ in range(rounds):
                for name in IMPLEMENTATIONS:
                    samples[name].append(
                        await _measure_us(session, name, size, in_flight, messages)
                    )
            ours, theirs = (statistics.median(samples[name]) for name in IMPLEMENTATIONS)
            print(
                f"| {size} | {in_flight} | {ours:.1f} | {theirs:.1f} | {ours / theirs - 1:+.0%} |"
            )


def _compare_framing(rounds: int, messages: int) -> None:
    reader, protocol = FrameReader(1 << 20), Protocol(Side.SERVER)

    def echo_with_queue(data: bytes) -> list[bytes]:
        return [encode_frame(payload, TEXT) for _, payload in reader.feed(data)]

    def echo_with_websockets(data: bytes) -> list[bytes]:
        protocol.receive_data(data)
        for frame in protocol.events_received():
            protocol.send_text(frame.data)
        return protocol.data_to_send()

    print("\n| Bytes | In flight | Queue (µs) | websockets (µs) |")
    print("| ---: | ---: | ---: | ---: |")
    for size, in_flight in WORKLOADS:
        data = Frame(Opcode.TEXT, b"x" * size).serialize(mask=True) * in_flight
        assert echo_with_queue(data) == echo_with_websockets(data)
        batches = max(1, messages // in_flight)
        ours, theirs = (
            statistics.median(
                timeit.repeat(
                    partial(echo, data), timer=time.process_time, repeat=rounds, number=batches
                )
            )
            / (batches * in_flight)
            * 1e6
            for echo in (echo_with_queue, echo_with_websockets)
        )
        print(f"| {size} | {in_flight} | {ours:.1f} | {theirs:.1f} |")


def main() -> None:
    """Run the benchmark and print Markdown tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=9, help="Rounds per workload. Default: 9.")
    parser.add_argument(
        "--messages", type=int, default=2000, help="Messages per round. Default: 2000."
    )
    args = parser.parse_args()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = multiprocessing.get_context("spawn").Process(target=_serve, args=(listener,))
        server.start()
        try:
            run_with_uvloop(_compare(listener.getsockname()[1], args.rounds, args.messages))
        finally:
            server.terminate()
            server.join()
    _compare_framing(args.rounds, args.messages)


if __name__ == "__main__":
    main()
