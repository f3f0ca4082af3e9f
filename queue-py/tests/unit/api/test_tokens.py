"""Tests of token authentication and permissions."""

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from message_queue.client import QueueClient, Refused
from message_queue.client.dialer import AUTH_ERRORS
from message_queue.config import parse
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.http.auth import FORBIDDEN, UNAUTHORIZED, Tokens
from queue_support.fake_node import RecordingServer, connected, serving
from queue_support.http_requests import HEADERS, get, post, produce

PERMISSIONS = ("read", "write", "admin")


@pytest_asyncio.fixture
async def served(tmp_path: Path) -> AsyncIterator[RecordingServer]:
    """A server with one token per permission. Each token is the name of its permission."""
    entries = [
        {
            "name": permission,
            "right": permission,
            "sha256": hashlib.sha256(permission.encode()).hexdigest(),
        }
        for permission in PERMISSIONS
    ]
    path = tmp_path / "tokens.json"
    path.write_bytes(msgspec.json.encode(entries))
    async with serving(tmp_path, Tokens.load(path, "message-queue")) as served:
        yield served


def auth_headers(token: str) -> bytes:
    return HEADERS + b"Authorization: Bearer %b\r\n" % token.encode()


async def test_each_permission_includes_only_lower_ones(served: RecordingServer) -> None:
    """The loop replaces the placeholder token `?` in the requests with each real token."""
    requests = {
        "read": [get(b"/status", auth_headers("?"))],
        "write": [produce("q", auth_headers("?")), get(b"/consume?queue=ready", auth_headers("?"))],
        "admin": [
            get(b"/queues/q/messages", auth_headers("?")).replace(b"GET", b"DELETE"),
            get(b"/queues/q", auth_headers("?")).replace(b"GET", b"DELETE"),
            post(b"/admin/leave", {"addr": "?"}, auth_headers("?")),
            post(b"/admin/join", {"addr": "?"}, auth_headers("?")),
        ],
    }
    async with connected(served) as connection:
        for required_rank, required_permission in enumerate(PERMISSIONS):
            for request in requests[required_permission]:
                for token_rank, token in enumerate(PERMISSIONS):
                    status_line, _, _ = await connection.request(
                        request.replace(b"Bearer ?", f"Bearer {token}".encode())
                    )
                    assert (b"403" not in status_line) is (token_rank >= required_rank), (
                        request,
                        token,
                    )
                assert b"401" in (await connection.request(request))[0], "unknown token"
        assert b"401" in (await connection.request(produce("q")))[0], "missing token"
        assert b"200" in (await connection.request(get(b"/healthz")))[0], (
            "health checks need no token"
        )


async def test_client_sends_token_and_raises_when_rejected(served: RecordingServer) -> None:
    url = "http://{}:{}".format(*served.address)
    async with QueueClient(url, token="write") as client:
        assert await client.produce("q", 1)
    for token, status in ((None, 401), ("wrong", 401), ("read", 403)):
        async with QueueClient(url, token=token) as client:
            with pytest.raises(Refused) as exc_info:
                await client.produce("q", 1)
            assert exc_info.value.status == status
            with pytest.raises(Refused):
                await anext(client.consume("q"))
    assert {401: UNAUTHORIZED, 403: FORBIDDEN} == AUTH_ERRORS
    with pytest.raises(ValueError, match="token"):
        QueueClient(url, token="")


def test_non_loopback_address_requires_secret_even_with_tokens(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    path.write_text("[]")
    flags = ["--id=a", "--addr=10.0.0.1:80", "--peers=10.0.0.1:80", f"--tokens_file={path}"]
    with pytest.raises(ConfigError, match="CLUSTER_SECRET"):
        parse(flags, {})
    assert parse(flags, {"CLUSTER_SECRET": "s"}).tokens_file == path
