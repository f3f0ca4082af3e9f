"""Tests of the HTTP handlers with a fake node.

The server parses simple requests itself (the *fast path*) and passes all others to aiohttp.
"""

import asyncio
import re
import socket
from collections.abc import Sequence
from hashlib import sha256
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from mesi_cache.api.route_table import build_routes
from mesi_cache.api.routes import Handlers, check_secret
from mesi_cache.core.records import Incr, Operation, Outcome
from mesi_cache.core.step import Found, Missing, Response, Unavailable, WriteResult
from mesi_cache.metrics import Metrics
from mesi_cache.node.node import NodeDriver
from mesi_cache.node.results import Listener
from mesi_cache.vendor.nodekit.config.cluster_secret import ClusterSecret
from mesi_cache.vendor.nodekit.http.application import Api
from mesi_cache.vendor.nodekit.http.auth import COMMON_RIGHTS, Token, Tokens
from mesi_cache.vendor.nodekit.http.errors import ApiError
from mesi_cache.vendor.nodekit.http.request import Request
from mesi_cache.vendor.nodekit.http.server import HttpServer


class FakeNode:
    """A node whose response depends on the key. Keys that start with `hit` are hits."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Operation | None]] = []

    def lookup(self, key: str) -> Found | None:
        return Found(b'{"n":[1,2]}', 7, "S", True) if key.startswith("hit") else None

    async def read_many(self, keys: Sequence[str]) -> list[Found]:
        """Return one value per key, with as many characters as the number that the key spells."""
        return [Found(b'"%s"' % (b"1" * int(key)), 1, "S", True) for key in keys]

    def begin(self, key: str, operation: Operation | None, listener: Listener) -> None:
        self.calls.append((key, operation))
        asyncio.get_running_loop().call_soon(listener.set_result, _response_for(key, operation))


def _response_for(key: str, operation: Operation | None) -> Response:
    if key.startswith("unavailable"):
        return Unavailable(operation is None, "The key's home is not responding")
    if operation is None:
        return Missing() if key.startswith("none") else Found(b"1", 2, "E", False)
    if key.startswith("other"):
        return WriteResult(Outcome("mismatch", 3))
    value = b"5" if isinstance(operation, Incr) else None
    return WriteResult(Outcome("not_integer", 3) if key == "text" else Outcome("done", 3, value))


def get(target: str) -> bytes:
    """Build the head of a GET request, without the final blank line."""
    return f"GET {target} HTTP/1.1\r\nHost: x\r\nX-Request-Id: r\r\n".encode()


def post(path: str, body: str) -> bytes:
    """Build a POST request. A NUL byte marks where `_send` inserts a header and the blank line."""
    length = len(body.encode())
    head = f"POST {path} HTTP/1.1\r\nHost: x\r\nX-Request-Id: r\r\nContent-Length: {length}\r\n"
    return head.encode() + b"\0" + body.encode()


REQUESTS = [
    *(get(f"/read?key={key}") for key in ("hit", "miss", "none", "unavailable", "hit%20a%C3%A9")),
    get("/read?key=hit.-:/@"),
    get(f"/read?key={'hit' + 'k' * 253}"),
    get(f"/read?key={'k' * 257}"),
    get("/read?key="),
    get("/read"),
    get("/read?key=a&key=b"),
    get("/read?key=a%00b"),
    get("/read?kay=a"),
    post("/write", '{"key":"k","value":{"a": [1, 2]}}'),
    post("/write", '{"key":"unavailable","value":1}'),
    post("/write", '{"key":"k"}'),
    post("/write", '{"key":"k","value":1,"ttl_ms":0}'),
    post("/write", '{"key":"k","value":12345678901234567890123}'),
    post("/write", '{"key":"k"'),
    post("/write", '{"key":"k","value":' + "[" * 70 + "]" * 70 + "}"),
    post("/cas", '{"key":"k","expected_version":2,"value":1,"ttl_ms":5}'),
    post("/cas", '{"key":"other","expected_version":2,"value":1}'),
    post("/delete", '{"key":"k"}'),
    post("/incr", '{"key":"k","by":5,"ttl_ms":9}'),
    post("/incr", '{"key":"text"}'),
    post("/incr", '{"key":"k","by":1.5}'),
]


async def _send(address: tuple[str, int], request: bytes, header: bytes) -> bytes:
    """Send a request with an extra `header`.

    Return the response with sorted headers and no Date.
    """
    reader, writer = await asyncio.open_connection(*address)
    head, _, body = request.partition(b"\0")
    writer.write(head + header + b"\r\n" + body)
    async with asyncio.timeout(10):
        response = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", response)
        assert length is not None, response
        response += await reader.readexactly(int(length[1]))
    writer.close()
    status_line, *headers = (
        re.sub(rb"Date: .*?\r\n", b"", response).split(b"\r\n\r\n")[0].split(b"\r\n")
    )
    return b"\r\n".join([status_line, *sorted(headers), response.partition(b"\r\n\r\n")[2]])


async def test_fast_path_matches_aiohttp() -> None:
    node, server = FakeNode(), HttpServer("mesi-cache")
    handlers = Handlers(cast("NodeDriver", node), Metrics(), "http", None)
    server.serve(Api("mesi-cache", build_routes(handlers), Metrics()))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        address: Any = listener.getsockname()
        await server.listen(listener, None)
        for request in REQUESTS:
            fast_response = await _send(address, request, b"")
            fast_calls, node.calls = node.calls, []
            # An unknown header makes the server fall back to aiohttp.
            aiohttp_response = await _send(address, request, b"X-Unknown: 1\r\n")
            assert fast_response == aiohttp_response, request
            assert node.calls == fast_calls, request
            node.calls = []
        await server.stop(1.0)


@pytest.mark.parametrize("secret", [None, ClusterSecret(b"secret")])
async def test_membership_change_requires_cluster_secret(secret: ClusterSecret | None) -> None:
    class FakeCoordinator(FakeNode):
        @property
        def membership(self) -> FakeCoordinator:
            return self

        async def request_change(self, *_: object, lost: bool) -> tuple[int, dict[str, object]]:
            return 202, {"lost": lost}

    server = HttpServer("mesi-cache")
    handlers = Handlers(cast("NodeDriver", FakeCoordinator()), Metrics(), "http", secret)
    server.serve(Api("mesi-cache", build_routes(handlers), Metrics()))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        address: Any = listener.getsockname()
        await server.listen(listener, None)
        leave = post("/admin/leave", '{"addr":"a:1","lost":true}')
        response = await _send(address, leave, b"")
        assert (b" 403 " if secret else b" 202 ") in response
        assert b" 202 " in await _send(address, leave, b"X-Cluster-Secret: secret\r\n")
        await server.stop(1.0)


async def test_peer_routes_require_cluster_secret() -> None:
    server = HttpServer("mesi-cache")
    handlers = Handlers(cast("NodeDriver", FakeNode()), Metrics(), "http", ClusterSecret(b"secret"))
    server.serve(Api("mesi-cache", handlers.peer_routes(), Metrics()))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        address: Any = listener.getsockname()
        await server.listen(listener, None)
        for route in handlers.peer_routes():
            request = get(route.path).replace(b"GET", route.method.encode())
            for header in (b"", b"X-Cluster-Secret: wrong\r\n"):
                assert b" 403 " in await _send(address, request, header), route.path
        await server.stop(1.0)


async def test_every_route_rejects_tokens_below_its_permission() -> None:
    entries = {sha256(right.encode()).digest(): Token(right, right) for right in COMMON_RIGHTS}
    node, server = FakeNode(), HttpServer("mesi-cache")
    routes = build_routes(Handlers(cast("NodeDriver", node), Metrics(), "http", None))
    server.serve(Api("mesi-cache", routes, Metrics(), tokens=Tokens("mesi-cache", entries)))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        address: Any = listener.getsockname()
        await server.listen(listener, None)
        for route in routes:
            # The expectations do not use `route.permission`, so that a wrong one is detected.
            statuses = {b"unknown": b"401"}
            if route.method != "GET" and route.path != "/mread":
                statuses[b"read"] = b"403"
            if route.path.startswith("/admin/"):
                statuses[b"write"] = b"403"
            request = get(f"{route.path}?key=hit").replace(b"GET", route.method.encode())
            for token, status in statuses.items():
                response = await _send(address, request, b"Authorization: Bearer %b\r\n" % token)
                assert response.split()[1] == status, (route.path, token)
        await server.stop(1.0)
    assert node.calls == []


class FakeReadRequest:
    """A `/mread` request that records its results."""

    def __init__(self, keys: Sequence[int]) -> None:
        self.body = msgspec.json.encode({"keys": [str(key) for key in keys]})
        self.results: list[dict[str, Any]] = []

    def respond(self, body: bytes) -> None:
        self.results = msgspec.json.decode(body)["results"]


@pytest.mark.parametrize(
    ("sizes", "expected_count"),
    [([3] * 1000, 1000), ([100_000] * 100, 42), ([3] * 64 + [100_000] * 100, 106)],
)
async def test_mread_response_size_is_bounded(sizes: list[int], expected_count: int) -> None:
    """Values are returned until the response exceeds 4 MiB. The remaining keys get an error."""
    handlers = Handlers(cast("NodeDriver", FakeNode()), Metrics(), "http", None)
    request = FakeReadRequest(sizes)
    await handlers.mread(cast("Request", request))
    assert [result["key"] for result in request.results] == [str(size) for size in sizes]
    omitted_count = len(sizes) - expected_count
    expected_errors = [None] * expected_count + ["Answer is full"] * omitted_count
    assert [result.get("error") for result in request.results] == expected_errors


def test_non_ascii_secret_is_accepted_in_both_encodings() -> None:
    secret = "kafé-密码".encode()

    def request_with(header: str) -> Request:
        return cast("Request", SimpleNamespace(headers={"X-Cluster-Secret": header}))

    for header in (secret.decode(), secret.decode("latin-1")):
        check_secret(request_with(header), ClusterSecret(secret))
    with pytest.raises(ApiError):
        check_secret(request_with("kafé-??"), ClusterSecret(secret))
