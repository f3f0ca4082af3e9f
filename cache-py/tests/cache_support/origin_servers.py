"""Origins (external backing stores) for tests: an in-process HTTP server, nginx and Redis."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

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


NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
needs_nginx = pytest.mark.skipif(NGINX is None, reason="requires nginx")
_NGINX_CONFIGURATION = """daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    scgi_temp_path tmp; uwsgi_temp_path tmp;
    server {
        listen 127.0.0.1:%d %s;
        root files; dav_methods PUT DELETE; create_full_put_path on;
        %s
    }
}"""


class WebDav(NamedTuple):
    """A server for all files in `directory`. `url` is that of the subdirectory `cache`."""

    url: str
    directory: Path

    def read_files(self) -> dict[str, bytes]:
        """Return the content of each file, by its relative path."""
        paths = filter(Path.is_file, self.directory.rglob("*"))
        return {path.relative_to(self.directory).as_posix(): path.read_bytes() for path in paths}


@asynccontextmanager
async def nginx_origin(
    root: Path, files: Mapping[str, bytes], tls_directives: str = ""
) -> AsyncIterator[WebDav]:
    """Run nginx for a directory that starts with `files`."""
    assert NGINX is not None
    port, directory, configuration = free_port(), root / "files", root / "nginx.conf"
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    scheme, listen_option = ("https", "ssl") if tls_directives else ("http", "")
    configuration.write_text(_NGINX_CONFIGURATION % (port, listen_option, tls_directives))
    command = [NGINX, "-p", root, "-e", root / "nginx.log", "-c", configuration]
    with subprocess.Popen(command) as process:  # noqa: ASYNC220 - returns immediately
        try:
            await until((root / "nginx.pid").exists, "nginx is up")  # It listens before that.
            yield WebDav(f"{scheme}://127.0.0.1:{port}/cache", directory)
        finally:
            process.kill()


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
