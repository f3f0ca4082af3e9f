"""A fake node and raw HTTP helpers for the server tests."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web

from nodekit.http.application import Api, make_response
from nodekit.http.auth import Tokens
from nodekit.http.errors import ApiError
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.http.server import HttpServer


@dataclass
class Counts:
    requests: int = 0
    errors: int = 0


class Node:
    """A node with test routes. A request to `/slow` stays pending until the test responds to it."""

    def __init__(self) -> None:
        self.counts = Counts()
        self.slow: list[Request] = []
        self.gone: list[str] = []

    def api(self, tokens: Tokens | None = None) -> Api:
        def echo(call: Request) -> None:
            day = call.headers.get("X-Amz-Date", "1")
            own = (("X-Own", call.headers.get("Idempotency-Key", day)),)
            call.respond(b'{"got":"%s"}' % call.body.hex().encode(), headers=own)

        def read(call: Request) -> None:
            key = call.query().get("key")
            if key is None:
                raise ApiError(400, "Missing field", field="key")
            call.respond(b'"%s"' % key.encode())

        def lock(call: Request) -> None:
            call.respond(b'"%s"' % call.path_params["name"].encode())

        def slow(call: Request) -> None:
            call.on_disconnect = lambda: self.gone.append(call.target)
            self.slow.append(call)

        def broken(call: Request) -> None:
            raise KeyError(call.target)

        async def waits(call: Request) -> None:
            self.slow.append(call)
            try:
                await asyncio.sleep(0 if call.query() else 3600)
            except asyncio.CancelledError:
                self.gone.append("waits")
                raise
            if call.query().get("fail"):
                raise ApiError(409, "Conflict")
            if "forget" not in call.query():
                call.respond(b'"waited"')

        def nothing(call: Request) -> None:
            call.respond(b"", 204)

        async def aiohttps(request: web.BaseRequest) -> web.StreamResponse:
            return make_response(b'"aiohttp"')

        async def websocket(request: web.BaseRequest) -> web.StreamResponse:
            socket = web.WebSocketResponse()
            await socket.prepare(request)
            async for message in socket:
                await socket.send_str(f"{message.data}!")
            return socket

        routes = (
            Route("GET", "/websocket", websocket, "", streams=True),
            Route("POST", "/echo", echo, "", "write"),
            Route("GET", "/read", read, ""),
            Route("GET", "/locks/{name}", lock, ""),
            Route("GET", "/slow", slow, "", None),
            Route("GET", "/broken", broken, ""),
            Route("GET", "/nothing", nothing, "", is_safe=False),
            Route("GET", "/waits", waits, "", None),
            Route("GET", "/aiohttp", aiohttps, "", streams=True),
        )
        return Api("node", routes, self.counts, tokens=tokens, max_body_bytes=100_000)


@asynccontextmanager
async def serving(
    api: Api, tls: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[HttpServer, int]]:
    """A front that serves, and its port."""
    listening = socket.create_server(("127.0.0.1", 0))
    front = HttpServer("node")
    await front.listen(listening, tls)
    front.serve(api)
    try:
        yield front, listening.getsockname()[1]
    finally:
        await front.stop(1)


async def ask(port: int, *pieces: bytes, end: bytes = b"") -> bytes:
    """Send each packet separately, and read until `end` or until the server closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for piece in pieces:
        writer.write(piece)
        await asyncio.sleep(0)
    try:
        return await (reader.readuntil(end) if end else reader.read())
    finally:
        writer.close()


def undated(answer: bytes) -> bytes:
    """Mask the date and the generated request ID in a response."""
    answer = re.sub(rb"Date: [^\r]*", b"Date: -", answer)
    return re.sub(rb"X-Request-Id: [0-9a-f]{12}-[0-9a-f]+\r", b"X-Request-Id: -\r", answer)


async def until(condition: Callable[[], object]) -> None:
    """Wait until the condition holds, for at most ten seconds."""
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - the condition has no event to wait for
            await asyncio.sleep(0.001)
