"""Tests of token authentication and permissions."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from message_queue.client import QueueClient, Refused
from message_queue.client.connection import AUTH_ERRORS
from message_queue.config import parse
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.http.auth import FORBIDDEN, UNAUTHORIZED, Tokens
from queue_support.fake_node import Served, connected, serving
from queue_support.http_requests import HEAD, get, post, produce

RIGHTS = ("read", "write", "admin")


@pytest_asyncio.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    """A server with one token per permission. Each token is the name of its permission."""
    listed = [
        {"name": right, "right": right, "sha256": hashlib.sha256(right.encode()).hexdigest()}
        for right in RIGHTS
    ]
    path = tmp_path / "tokens.json"
    path.write_bytes(msgspec.json.encode(listed))
    async with serving(tmp_path, Tokens.load(path, "message-queue")) as served:
        yield served


def shown(token: str) -> bytes:
    return HEAD + b"Authorization: Bearer %b\r\n" % token.encode()


async def test_each_right_holds_those_before_it_and_nothing_more(served: Served) -> None:
    asked = {
        "read": [get(b"/status", shown("?"))],
        "write": [produce("q", shown("?")), get(b"/consume?queue=ready", shown("?"))],
        "admin": [
            get(b"/queues/q/messages", shown("?")).replace(b"GET", b"DELETE"),
            get(b"/queues/q", shown("?")).replace(b"GET", b"DELETE"),
            post(b"/admin/leave", {"addr": "?"}, shown("?")),
            post(b"/admin/join", {"addr": "?"}, shown("?")),
        ],
    }
    async with connected(served) as wire:
        for place, needed in enumerate(RIGHTS):
            for request in asked[needed]:
                for at, held in enumerate(RIGHTS):
                    first, _, _ = await wire.ask(
                        request.replace(b"Bearer ?", f"Bearer {held}".encode())
                    )
                    assert (b"403" not in first) is (at >= place), (request, held)
                assert b"401" in (await wire.ask(request))[0], "an unknown token"
        assert b"401" in (await wire.ask(produce("q")))[0], "none"
        assert b"200" in (await wire.ask(get(b"/healthz")))[0], "health checks need no token"


async def test_a_client_shows_its_token_and_is_told_when_no_node_takes_it(served: Served) -> None:
    url = "http://{}:{}".format(*served.address)
    async with QueueClient(url, token="write") as q:
        assert await q.produce("q", 1)
    for token, status in ((None, 401), ("wrong", 401), ("read", 403)):
        async with QueueClient(url, token=token) as q:
            with pytest.raises(Refused) as refused:
                await q.produce("q", 1)
            assert refused.value.status == status
            with pytest.raises(Refused):
                await anext(q.consume("q"))
    assert {401: UNAUTHORIZED, 403: FORBIDDEN} == AUTH_ERRORS
    with pytest.raises(ValueError, match="token"):
        QueueClient(url, token="")


def test_peers_need_a_secret_beyond_loopback_with_or_without_tokens(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    path.write_text("[]")
    flags = ["--id=a", "--addr=10.0.0.1:80", "--peers=10.0.0.1:80", f"--tokens_file={path}"]
    with pytest.raises(ConfigError, match="CLUSTER_SECRET"):
        parse(flags, {})
    assert parse(flags, {"CLUSTER_SECRET": "s"}).tokens_file == path
