"""Tests of the witness's relay and its flags, with plain TCP servers in place of the nodes."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress

import pytest

from secure_store.config import Address, ConfigError, parse_witness
from secure_store.witness.relay import Relay

LARGE_BYTES = 4 << 20  # More than the sockets buffer.
NODES = "--node=a=https://store-a:8000 --node=b=store-b:8000"


async def start_node(stack: AsyncExitStack, name: bytes) -> Address:
    """Start a server that sends its name, and returns the client's data once that has ended."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            writer.write(name)
            writer.write(await reader.read())
            await writer.drain()

    server = await stack.enter_async_context(await asyncio.start_server(serve, "127.0.0.1", 0))
    return Address(*server.sockets[0].getsockname())


@pytest.fixture
async def relay_and_port() -> AsyncIterator[tuple[Relay, int]]:
    async with AsyncExitStack() as stack:
        nodes = {name: await start_node(stack, name.encode()) for name in "ab"}
        relay = Relay(nodes, max_connections=2)
        listening_socket = socket.create_server(("127.0.0.1", 0))
        await relay.start(listening_socket)
        stack.push_async_callback(relay.stop)
        yield relay, listening_socket.getsockname()[1]


async def read_until_closed(reader: asyncio.StreamReader) -> bytes:
    with suppress(ConnectionError):
        return await reader.read()
    return b""


async def test_client_waits_for_a_primary_and_receives_its_whole_response(relay_and_port) -> None:
    relay, port = relay_and_port
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(bytes(LARGE_BYTES))
        writer.write_eof()
        relay.set_primary("b")
        assert await reader.read() == b"b" + bytes(LARGE_BYTES)


async def test_failover_closes_connections_to_the_old_primary(relay_and_port) -> None:
    relay, port = relay_and_port
    relay.set_primary("a")
    for primary, successor in ("ab", "ba"):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            assert await reader.read(1) == primary.encode()
            relay.set_primary(successor)
            assert await read_until_closed(reader) == b""


async def test_connections_beyond_the_limit_are_closed(relay_and_port) -> None:
    relay, port = relay_and_port
    relay.set_primary("a")
    async with AsyncExitStack() as stack:
        for _ in range(2):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
            assert await reader.read(1) == b"a"
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        stack.callback(writer.close)
        assert await read_until_closed(reader) == b""


def test_node_flag_accepts_a_url_or_an_address() -> None:
    config = parse_witness(f"--addr=0.0.0.0:8000 --relay_addr=0.0.0.0:8200 {NODES}".split(), {})
    assert dict(config.nodes) == {"a": Address("store-a", 8000), "b": Address("store-b", 8000)}


@pytest.mark.parametrize(
    "flags",
    [
        NODES,
        "--relay_addr=c:8200",
        "--relay_addr=c:8200 --node=a=x:1",
        "--relay_addr=c:8200 --node=a=x:1 --node=a=y:1",
        "--relay_addr=c:8200 --node=a=x:1 --node=b=c:8200",
        "--relay_addr=c:8200 --node=a=x:1 --node=https://y:1",
        "--relay_addr=c:8200 --node=a=x:1 --node=b=http://y:1",
    ],
)
def test_incomplete_or_circular_relay_is_rejected(flags: str) -> None:
    with pytest.raises(ConfigError, match="--node"):
        parse_witness(["--addr=c:8000", *flags.split()], {})
