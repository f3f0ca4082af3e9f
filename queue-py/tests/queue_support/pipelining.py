"""A raw HTTP client that pipelines requests on one connection."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from testkit.cluster import Cluster


class Pipeline:
    """A connection on which requests are sent without waiting for their responses.

    Closing it after `write` without `read` simulates a client that disconnects.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def open(cls, cluster: Cluster, index: int) -> Pipeline:
        host, _, port = cluster.views[index].bind().rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port)))

    def write(self, requests: Sequence[bytes]) -> None:
        self._writer.write(b"".join(requests))

    async def read(self) -> tuple[int, bytes]:
        """Return the next response's status and body, or raise `OSError` or `EOFError`."""
        async with asyncio.timeout(20):
            head = await self._reader.readuntil(b"\r\n\r\n")
            _, _, rest = head.partition(b"Content-Length: ")
            size = int(rest.split(b"\r\n", 1)[0]) if rest else 0
            return int(head[9:12]), await self._reader.readexactly(size)

    async def close(self) -> None:
        self._writer.close()
        with suppress(OSError):
            await self._writer.wait_closed()


def get_request(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def post_request(path: str, body: object) -> bytes:
    text = msgspec.json.encode(body)
    return b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (
        path.encode(),
        len(text),
        text,
    )
