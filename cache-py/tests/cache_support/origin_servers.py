"""Origins (external backing stores) for tests: an in-process HTTP server and a real Redis."""

import asyncio
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest
from aiohttp import web

from testkit.cluster import free_port, until


class HttpOriginServer:
    """A dict that is served over HTTP.

    If `error_status` is nonzero, every request gets that status.
    """

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.error_status = 0
        self.read_only = False
        self.gets = 0
        self.url = ""

    async def handle(self, request: web.Request) -> web.Response:
        key = request.match_info["key"]
        if self.error_status:
            return web.Response(status=self.error_status)
        if request.method == "GET":
            self.gets += 1
            value = self.values.get(key)
            return web.Response(status=404) if value is None else web.Response(body=value)
        if self.read_only:
            return web.Response(status=405)
        if request.method == "PUT":
            self.values[key] = await request.read()
        else:
            self.values.pop(key, None)
        return web.Response(status=204)


@asynccontextmanager
async def http_origin() -> AsyncIterator[HttpOriginServer]:
    """Run an `HttpOriginServer` on a free loopback port."""
    server = HttpOriginServer()
    app = web.Application()
    app.router.add_route("*", "/base/{key}", server.handle)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    assert site._server is not None
    port = site._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]  # an asyncio.Server
    server.url = f"http://127.0.0.1:{port}/base"
    yield server
    await runner.cleanup()


REDIS = shutil.which("redis-server")
needs_redis = pytest.mark.skipif(
    REDIS is None or find_spec("redis") is None, reason="requires redis-server and redis-py"
)


@asynccontextmanager
async def redis_server(root: Path, *flags: str) -> AsyncIterator[int]:
    """Run a Redis server, without persistence unless `flags` enable it, and yield its port."""
    assert REDIS is not None
    port = free_port()
    process = subprocess.Popen(  # noqa: ASYNC220 - returns immediately
        [
            REDIS,
            "--port",
            str(port),
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--dir",
            str(root),
            "--appendonly",
            "no",
            *flags,
        ],
        stdout=subprocess.DEVNULL,
    )
    try:

        async def responds() -> bool:
            return await redis_command(port, "PING") == b"+PONG\r\n"

        await until(responds, "redis is up")
        yield port
    finally:
        process.kill()
        process.wait()


async def redis_command(port: int, *args: str) -> bytes:
    """Send one command and return the raw reply, or b"" if the connection fails."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return b""
    try:
        encoded = [arg.encode() for arg in args]
        writer.write(
            b"*%d\r\n" % len(args)
            + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in encoded)
        )
        async with asyncio.timeout(5):
            return await reader.read(4096)
    finally:
        writer.close()
