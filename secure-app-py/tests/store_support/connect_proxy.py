"""An HTTP proxy on loopback, which tunnels each `CONNECT` to the same port on loopback."""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

AUTHORIZATION = b"Proxy-Authorization: Basic " + base64.b64encode(b"store:hunter2@/")


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(data)


@asynccontextmanager
async def running_proxy() -> AsyncIterator[tuple[str, list[bytes]]]:
    """Yield the proxy's URL with its credentials, and a list of the request heads it receives."""
    heads: list[bytes] = []

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            heads.append(head := await reader.readuntil(b"\r\n\r\n"))
            if AUTHORIZATION not in head:
                writer.write(b"HTTP/1.1 407 Denied\r\nContent-Length: 0\r\n\r\n")
                return
            port = int(head.split()[1].rpartition(b":")[2])
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await asyncio.gather(_copy(reader, target_writer), _copy(target_reader, writer))

    async with (
        asyncio.TaskGroup() as tunnels,
        await asyncio.start_server(
            lambda *streams: tunnels.create_task(tunnel(*streams)), "127.0.0.1", 0
        ) as server,
    ):
        yield f"http://store:hunter2%40%2F@127.0.0.1:{server.sockets[0].getsockname()[1]}", heads
