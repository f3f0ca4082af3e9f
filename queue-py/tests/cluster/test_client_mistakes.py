"""Tests of how `QueueClient` reports wrong arguments and wrong servers."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from message_queue import QueueClient, Refused, Unavailable, WrongService
from message_queue.client import connection
from nodekit.tests.test_tls import make_certificate
from queue_support.nodes import DEADLINE_S, queue_cluster
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@asynccontextmanager
async def serve(response: bytes, tls: ssl.SSLContext | None = None) -> AsyncIterator[str]:
    """Run a server that sends `response` on every connection, and yield its address."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize(
    "response",
    [b"HTTP/1.0 404 Not Found\r\n\r\n<html>", b"-ERR unknown command\r\n", b"AMQP\0\0\x09\x01"],
)
async def test_foreign_server_is_reported_without_retries(response: bytes) -> None:
    async with asyncio.timeout(DEADLINE_S), serve(response) as url, QueueClient(url) as client:
        with pytest.raises(WrongService):
            await anext(client.consume("jobs"))
        with pytest.raises(WrongService):
            await client.create_topic("events")


async def test_plain_url_of_a_tls_server_ends_a_consumer(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate, key = make_certificate("node")
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "node.pem").write_bytes(certificate.public_bytes(Encoding.PEM) + key_pem)
    context.load_cert_chain(tmp_path / "node.pem")
    async with asyncio.timeout(DEADLINE_S), serve(b"", context) as url, QueueClient(url) as client:
        with pytest.raises(Unavailable, match="https://"):
            await anext(client.consume("jobs"))


async def test_consumer_waits_and_warns_once_behind_an_empty_load_balancer(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "OUTAGE_WARNING_S", 0.2)
    async with serve(b"HTTP/1.0 503 Unavailable\r\n\r\n") as url, QueueClient(url) as client:
        arrival = asyncio.ensure_future(anext(client.consume("jobs"), None))
        await until(lambda: url in caplog.text, "a warning")
        assert not arrival.done()
    assert await arrival is None
    assert [record.levelname for record in caplog.records].count("WARNING") == 1


@pytest.mark.parametrize("bodies", ["text", b"bytes", {"key": "value"}])
async def test_single_body_is_not_split_into_a_batch(bodies: str) -> None:
    client = QueueClient("127.0.0.1:1")
    for send in (client.produce_many, client.publish_many):
        with pytest.raises(TypeError, match="bodies"):
            await send("jobs", bodies)


async def test_message_survives_an_undecodable_number_and_a_rejected_nack(tmp_path: Path) -> None:
    number = "1e" + "9" * 30
    async with (
        queue_cluster(tmp_path, size=1) as cluster,
        QueueClient(cluster.urls) as client,
        aclosing(client.consume("jobs", visibility=3600)) as messages,
        asyncio.timeout(DEADLINE_S),
    ):
        await client.produce("jobs", msgspec.Raw(number.encode()))
        message = await anext(messages)
        with pytest.raises(ValueError, match="text"):
            _ = message.body
        with pytest.raises(Refused):
            await message.nack(delay=10**9)
        async with await anext(messages) as message:
            assert (message.text, message.attempt) == (number, 2)
