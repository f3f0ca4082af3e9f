"""A fake node and raw HTTP helpers for the server tests."""

import asyncio
import re
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import msgspec
from aiohttp import web

from nodekit.http.application import Api, make_response
from nodekit.http.auth import Tokens
from nodekit.http.errors import ApiError
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.http.server import HttpServer
from testkit.cluster import waiting


@dataclass
class Counters:
    requests: int = 0
    errors: int = 0


class FakeNode:
    """A node with test routes. A request to `/slow` stays pending until the test responds to it."""

    def __init__(self) -> None:
        self.counters = Counters()
        self.pending: list[Request] = []
        self.disconnected: list[str] = []

    def api(self, tokens: Tokens | None = None) -> Api:
        return Api("node", self.routes(), self.counters, tokens=tokens, max_body_bytes=100_000)

    def routes(self) -> tuple[Route, ...]:
        def echo(request: Request) -> None:
            date = request.headers.get("X-Amz-Date", "1")
            extra_headers = (("X-Echo", request.headers.get("Idempotency-Key", date)),)
            request.respond(
                b'{"body_hex":"%s"}' % request.body.hex().encode(), headers=extra_headers
            )

        def read(request: Request) -> None:
            key = request.query().get("key")
            if key is None:
                raise ApiError(400, "Missing field", field="key")
            request.respond(b'"%s"' % key.encode())

        def lock(request: Request) -> None:
            request.respond(b'"%s"' % request.path_params["name"].encode())

        def slow(request: Request) -> None:
            request.on_disconnect = lambda: self.disconnected.append(request.target)
            self.pending.append(request)

        def broken(request: Request) -> None:
            raise KeyError(request.target)

        async def coroutine_handler(request: Request) -> None:
            """Block until canceled if the request has no query string, and otherwise respond.

            With the query parameter `fail`, raise an error instead. With `forget`, return without a
            response.
            """
            self.pending.append(request)
            try:
                await asyncio.sleep(0 if request.query() else 3600)
            except asyncio.CancelledError:
                self.disconnected.append("coroutine")
                raise
            if request.query().get("fail"):
                raise ApiError(409, "Conflict")
            if "forget" not in request.query():
                request.respond(b'"waited"')

        def refuse(request: Request) -> None:
            query = request.query()
            raise ApiError(int(query["status"]), query["error"], key="s3cret")

        def no_content(request: Request) -> None:
            request.respond(b"", 204)

        async def streaming(request: web.BaseRequest) -> web.StreamResponse:
            return make_response(b'"aiohttp"')

        async def websocket(request: web.BaseRequest) -> web.StreamResponse:
            socket = web.WebSocketResponse()
            await socket.prepare(request)
            async for message in socket:
                await socket.send_str(f"{message.data}!")
            return socket

        return (
            Route("GET", "/websocket", websocket, "", streams=True),
            Route(
                "POST",
                "/echo",
                echo,
                "",
                "write",
                body=msgspec.Struct,
                headers=[{"name": "Idempotency-Key"}],
            ),
            Route("GET", "/read", read, ""),
            Route("GET", "/locks/{name}", lock, ""),
            Route("GET", "/slow", slow, "", None, waits=True),
            Route("GET", "/commit", slow, ""),  # Responds later, but waits for no event.
            Route("GET", "/refuse", refuse, ""),
            Route("GET", "/broken", broken, ""),
            Route("GET", "/no_content", no_content, "", is_safe=False),
            Route("GET", "/coroutine", coroutine_handler, "", None, waits=True),
            Route("GET", "/aiohttp", streaming, "", streams=True),
        )


@asynccontextmanager
async def serving(
    api: Api, tls: ssl.SSLContext | None = None, name: str = "node"
) -> AsyncIterator[tuple[HttpServer, int]]:
    """Serve an API on a free port, and yield the server and the port."""
    listener = socket.create_server(("127.0.0.1", 0))
    server = HttpServer(name)
    await server.listen(listener, tls)
    server.serve(api)
    try:
        yield server, listener.getsockname()[1]
    finally:
        await server.stop(1)


async def send_raw(port: int, *packets: bytes, end: bytes = b"") -> bytes:
    """Send each packet separately, and return the response.

    Read until `end` arrives or, if `end` is empty, until the server closes the connection.
    """
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for packet in packets:
        writer.write(packet)
        await asyncio.sleep(0)
    try:
        return await (reader.readuntil(end) if end else reader.read())
    finally:
        writer.close()


def normalize(raw_response: bytes) -> bytes:
    """Mask the date and the generated request ID in a response."""
    raw_response = re.sub(rb"Date: [^\r]*", b"Date: -", raw_response)
    return re.sub(rb"X-Request-Id: [0-9a-f]{12}-[0-9a-f]+\r", b"X-Request-Id: -\r", raw_response)


wait_until = partial(waiting.until, timeout_s=10, poll_s=0.001)
