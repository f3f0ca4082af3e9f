"""Compare the CPU time per request of nodekit's HTTP server with that of aiohttp.

    python nodekit/bench/request_cost.py [--seconds 2] [--rounds 3]

Each server runs in its own process and implements the same two JSON endpoints. This process
generates load on 32 connections. The benchmark reports the server's CPU time, which depends much
less on other load on the machine than throughput does.
"""

import argparse
import asyncio
import os
import socket
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from multiprocessing import get_context
from pathlib import Path
from types import SimpleNamespace
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

import msgspec  # noqa: E402
import uvloop  # noqa: E402
from aiohttp import web  # noqa: E402

CONNECTIONS = 32
BODY = b'{"key":"kota","value":"Bandung"}'
GET = b"GET /read?key=kota%d HTTP/1.1\r\nHost: a:1\r\nUser-Agent: bench\r\nAccept: */*\r\n\r\n"
POST = (
    b"POST /write HTTP/1.1\r\nHost: a:1\r\nUser-Agent: bench\r\nAccept: */*\r\n"
    b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
)
SPLIT_POST = POST.partition(BODY)  # The head and the body, to send as separate packets.


class WriteRequest(msgspec.Struct):
    key: str
    value: msgspec.Raw


_write_decoder, _encode = msgspec.json.Decoder(WriteRequest), msgspec.json.Encoder().encode


async def serve_nodekit(listener: socket.socket) -> None:
    from nodekit.http.application import Api
    from nodekit.http.json_body import decode
    from nodekit.http.request import Request
    from nodekit.http.routes import Route
    from nodekit.http.server import HttpServer

    def read(request: Request) -> None:
        request.respond(_encode({"key": request.query()["key"], "value": "Bandung", "hit": True}))

    def write(request: Request) -> None:
        body = decode(request.body, _write_decoder)
        request.respond(_encode({"status": "ok", "key": body.key, "value": body.value}))

    counters: Any = SimpleNamespace(requests=0, errors=0)
    server = HttpServer("bench")
    await server.listen(listener, None)
    server.serve(
        Api(
            "bench",
            (
                Route("GET", "/read", read, ""),
                Route("POST", "/write", write, "", body=WriteRequest),
            ),
            counters,
        )
    )


def create_aiohttp_app() -> web.Application:
    async def read(request: web.Request) -> web.Response:
        payload = {"key": request.query["key"], "value": "Bandung", "hit": True}
        return web.Response(body=_encode(payload), content_type="application/json")

    async def write(request: web.Request) -> web.Response:
        body = _write_decoder.decode(await request.read())
        payload = {"status": "ok", "key": body.key, "value": body.value}
        return web.Response(body=_encode(payload), content_type="application/json")

    @web.middleware
    async def add_request_id(request: web.Request, handler: Any) -> web.StreamResponse:
        response: web.StreamResponse = await handler(request)
        response.headers["X-Request-Id"] = "1"
        return response

    app = web.Application(middlewares=[add_request_id])
    app.add_routes([web.get("/read", read), web.post("/write", write)])
    return app


async def serve_aiohttp(listener: socket.socket) -> None:
    runner = web.AppRunner(create_aiohttp_app(), access_log=None)
    await runner.setup()
    await web.SockSite(runner, listener).start()


async def serve_constant(listener: socket.socket) -> None:
    """Reply with a constant response without parsing. This is the lower bound for any server."""
    body = _encode({"key": "kota", "value": "Bandung", "hit": True})
    response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)

    class ConstantProtocol(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            if data != SPLIT_POST[0]:
                self.transport.write(response)

    await asyncio.get_running_loop().create_server(ConstantProtocol, sock=listener)


SERVERS: dict[str, Callable[[socket.socket], Awaitable[None]]] = {
    "nodekit": serve_nodekit,
    "aiohttp application": serve_aiohttp,
    "constant response": serve_constant,
}


def run_server(name: str, listener: socket.socket) -> None:
    async def serve_forever() -> None:
        await SERVERS[name](listener)
        await asyncio.Event().wait()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve_forever())


def read_cpu_time_s(pid: int) -> float:
    """Return the user and system CPU time that a process has used, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    # These are utime and stime, in clock ticks. See proc(5).
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def generate_load(port: int, kind: str, seconds: float) -> int:
    """Send requests for `seconds` and return how many completed.

    `kind` is "GET" or "POST". Any other value sends a POST whose body is in a separate packet.
    """
    deadline_s = time.monotonic() + seconds
    completed = 0

    async def run_client() -> None:
        nonlocal completed
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        while time.monotonic() < deadline_s:
            if kind == "GET":
                writer.write(GET % (completed % 10_000))
            elif kind == "POST":
                writer.write(POST)
            else:
                writer.write(SPLIT_POST[0])
                await asyncio.sleep(0)
                writer.write(SPLIT_POST[1])
            head = await reader.readuntil(b"\r\n\r\n")
            if not head.startswith(b"HTTP/1.1 200"):
                raise SystemExit(head.decode() + (await reader.read(1000)).decode())
            length = head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]
            await reader.readexactly(int(length))
            completed += 1
        writer.close()

    await asyncio.gather(*(run_client() for _ in range(CONNECTIONS)))
    return completed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    kinds = ("GET", "POST", "POST, split body")
    samples: dict[tuple[str, str], list[float]] = {}
    context = get_context("fork")
    for _ in range(options.rounds):
        for name in SERVERS:
            listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
            listener.setblocking(False)
            server = context.Process(target=run_server, args=(name, listener), daemon=True)
            server.start()
            port = listener.getsockname()[1]
            for kind in kinds:
                uvloop.run(generate_load(port, kind, 0.2))  # Warm up before measuring.
                before_s = read_cpu_time_s(server.pid or 0)
                completed = uvloop.run(generate_load(port, kind, options.seconds))
                cost_us = (read_cpu_time_s(server.pid or 0) - before_s) / completed * 1e6
                samples.setdefault((name, kind), []).append(cost_us)
            server.terminate()
            server.join()
            listener.close()
    print(f"{'Server CPU time per request (µs)':34}" + "".join(f"{kind:>18}" for kind in kinds))
    for name in SERVERS:
        cells = [f"{statistics.median(samples[name, kind]):.1f}" for kind in kinds]
        print(f"{name:34}" + "".join(f"{cell:>18}" for cell in cells))


if __name__ == "__main__":
    main()
