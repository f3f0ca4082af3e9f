"""Tests of the HTTP handlers, using the real HTTP server and a fake node."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

from lock_manager.api import listing
from lock_manager.api.routes import routes
from lock_manager.core.locks import views
from lock_manager.core.locks.commands import Acquire, Batch, Command, LockRequest, LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Granted, LockBusy, Released
from lock_manager.metrics import Metrics
from lock_manager.node.pending import PendingRequest
from lock_manager.node.results import Listener, NotLeaderError
from lock_manager.vendor.nodekit.http.application import Api
from lock_manager.vendor.nodekit.http.auth import COMMON_RIGHTS, Token, Tokens
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.server import HttpServer
from lock_manager.vendor.nodekit.observability import request_log
from lock_manager.vendor.nodekit.observability.logs import RateLimitedLogger
from testkit.cluster import waiting

PLAIN_HEADERS = b"Host: x\r\nX-Request-Id: r-1\r\n"
# The server's fast path handles only common headers, so it passes this request to aiohttp.
UNUSUAL_HEADERS = PLAIN_HEADERS + b"X-Other: 1\r\n"


class FakeNode:
    """A node whose reply depends on the lock's name.

    The lock `held` is busy, and a request for the lock `lost` fails with a loss of leadership.
    Acquires of locks whose name starts with `wait` stay pending. They are stored in `waiting` as
    `(request, grant)`, and the test calls `grant()` to complete one. If `is_leader` is false, all
    commands are redirected.
    """

    def __init__(self) -> None:
        self.is_leader = True
        self.submitted: list[Command] = []
        self.waiting: list[tuple[PendingRequest, Any]] = []
        self.abandoned: list[PendingRequest] = []
        self.machine = LockMachine()
        self.admin: Any = None

    def submit(self, command: Command, listener: Listener) -> PendingRequest:
        if not self.is_leader:
            raise NotLeaderError("node2", "http://127.0.0.1:8001")
        call_soon = asyncio.get_running_loop().call_soon
        self.submitted.append(command)
        pending = PendingRequest(command, listener)
        name = (
            command.lock_requests[0].lock_name
            if isinstance(command, Acquire)
            else command.lock_name
        )
        if name == "held":
            call_soon(listener.set_result, LockBusy("held"))
        elif name == "lost":
            error = ApiError(503, "Leadership lost", headers={"Retry-After": "1"}, definite=False)
            call_soon(listener.set_exception, error)
        elif not isinstance(command, Acquire):
            call_soon(listener.set_result, Released(name, command.client_id))
        elif name.startswith("wait"):
            pending.ticket = len(self.submitted)
            self.waiting.append((pending, partial(listener.set_result, make_grant(name))))
        else:
            call_soon(listener.set_result, make_grant(name))
        return pending

    def abandon(self, pending: PendingRequest) -> None:
        self.abandoned.append(pending)

    def confirm_read(self) -> asyncio.Future[None]:
        if not self.is_leader:
            raise NotLeaderError(None, None, "no quorum")
        future = asyncio.get_running_loop().create_future()
        future.set_result(None)
        return future

    def state_and_time(self) -> tuple[LockMachine, int]:
        return self.machine, self.machine.now_ms

    def lock_view(self, lock_name: str) -> views.LockView:
        return views.lock_view(self.machine, lock_name, self.machine.now_ms)

    def is_large_lock(self, lock_name: str) -> bool:
        return lock_name.startswith("crowded")

    def validate(self, lock_name: str, fencing_token: int) -> bool:
        return False


def make_grant(name: str) -> Acquired:
    return Acquired("a", (Granted(name, LockType.EXCLUSIVE, 7, 7, 0, 0),), 7, None)


class RawConnection:
    """A raw client connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def read_response(self) -> tuple[int, dict[str, str], Any]:
        async with asyncio.timeout(20):
            head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
            status_line, *lines = head.rstrip().split("\r\n")
            headers = {
                name.lower(): value for name, value in (line.split(": ", 1) for line in lines)
            }
            body = await self.reader.readexactly(int(headers["content-length"]))
        return int(status_line.split()[1]), headers, msgspec.json.decode(body)

    async def request(self, *chunks: bytes) -> tuple[int, dict[str, str], Any]:
        """Send `chunks`, and return the response's status, headers and decoded body."""
        for chunk in chunks:
            self.writer.write(chunk)
        return await self.read_response()


class RunningServer:
    """A handle to a running test server, which tracks the connections made to it."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._open: list[RawConnection] = []

    async def connect(self) -> RawConnection:
        connection = RawConnection(*await asyncio.open_connection("127.0.0.1", self._port))
        self._open.append(connection)
        return connection

    def close(self) -> None:
        for connection in self._open:
            connection.writer.close()


@asynccontextmanager
async def serving(
    node: FakeNode, max_waiting: int = 100, tokens: Tokens | None = None
) -> AsyncIterator[RunningServer]:
    sock = socket.create_server(("127.0.0.1", 0))
    http_server = HttpServer("lock_manager")
    http_server.serve(Api("lock_manager", routes(node, max_waiting), Metrics(), tokens=tokens))
    await http_server.listen(sock, None)
    server = RunningServer(sock.getsockname()[1])
    try:
        yield server
    finally:
        server.close()
        await http_server.stop(1.0)


def post(path: str, body: object, head: bytes = PLAIN_HEADERS) -> bytes:
    data = msgspec.json.encode(body)
    return b"POST %s HTTP/1.1\r\n%sContent-Length: %d\r\n\r\n%s" % (
        path.encode(),
        head,
        len(data),
        data,
    )


def get(target: str, head: bytes = PLAIN_HEADERS) -> bytes:
    return b"GET %s HTTP/1.1\r\n%s\r\n" % (target.encode(), head)


def lock_body(name: str, **fields: object) -> dict[str, object]:
    return {"lock_name": name, "client_id": "a", **fields}


# Case name -> (request builder, expected HTTP status, expected "status" field of the body)
REQUESTS = {
    "acquire": (partial(post, "/acquire", lock_body("free")), 200, "acquired"),
    "release": (partial(post, "/release", lock_body("free")), 200, "released"),
    "held": (partial(post, "/acquire", lock_body("held")), 409, "held"),
    "lost leadership": (partial(post, "/acquire", lock_body("lost")), 503, None),
    "bad field": (partial(post, "/acquire", {"lock_name": 1}), 400, None),
    "a lock": (partial(get, "/locks/jobs.daily"), 200, None),
    "locks": (partial(get, "/locks"), 200, None),
    "stale": (partial(get, "/locks/jobs?consistency=stale"), 200, None),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_fast_path_and_aiohttp_give_same_response(name: str) -> None:
    request, http_status, status_field = REQUESTS[name]
    node = FakeNode()
    async with serving(node) as server:
        for is_leader in (True, False):
            node.is_leader = is_leader
            responses = []
            for head in (PLAIN_HEADERS, UNUSUAL_HEADERS):
                response = await (await server.connect()).request(request(head=head))
                response[1].pop("date")
                responses.append(response)
            assert responses[0] == responses[1]
            if is_leader:
                assert (responses[0][0], responses[0][2].get("status")) == (
                    http_status,
                    status_field,
                )
            elif name in ("acquire", "release", "held"):
                assert responses[0][0] == 307
                assert responses[0][1]["location"] == f"http://127.0.0.1:8001/{request.args[0][1:]}"
            elif name in ("a lock", "locks"):
                assert responses[0][2] == {"error": "No leader", "reason": "no quorum"}


async def test_any_lock_name_can_be_url_encoded() -> None:
    names = ("{order:42}", "a/b", "a/../b", "..", "%41", "é", "?x=1", "a b", "a\nb", "[x]", "jobs")
    async with serving(FakeNode()) as server:
        connection = await server.connect()
        for name in names:
            _, _, body = await connection.request(get(f"/locks/{quote(name, safe='')}"))
            assert body["lock_name"] == name
        for path in ("/locks/caf%E9", "/validate?lock_name=caf%E9&fencing_token=1"):
            status, _, body = await (await server.connect()).request(get(path))
            assert (status, body["error"]) == (400, "Invalid URL")


async def test_invalid_query_value_lists_valid_choices() -> None:
    async with serving(FakeNode()) as server:
        status, _, body = await (await server.connect()).request(get("/locks?consistency=strong"))
        assert (status, body["field"]) == (400, "consistency")
        assert body["detail"] == "Invalid enum value 'strong' (one of linearizable, stale)"


async def test_disconnect_abandons_wait() -> None:
    node = FakeNode()
    async with serving(node) as server:
        connection = await server.connect()
        connection.writer.write(post("/acquire", lock_body("wait")))
        await until(lambda: node.waiting)
        connection.writer.close()
        await until(lambda: node.abandoned)
        assert node.abandoned == [node.waiting[0][0]]


async def test_waiter_limit_does_not_block_releases(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_log, "_recent_limits", RateLimitedLogger())
    node = FakeNode()
    async with serving(node, max_waiting=3) as server:
        waiting = [await server.connect() for _ in range(3)]
        for count, connection in enumerate(waiting, 1):  # One at a time, to fix their order.
            connection.writer.write(post("/acquire", lock_body("wait")))
            await until(lambda count=count: len(node.waiting) == count)
        extra_connection = await server.connect()
        status, _, body = await extra_connection.request(post("/acquire", lock_body("wait")))
        assert (status, body["error"]) == (503, "Too many clients are waiting")
        assert "status 503: Too many clients are waiting" in caplog.text
        assert (await extra_connection.request(post("/acquire", lock_body("free", wait_ms=0))))[
            0
        ] == 200
        assert (await extra_connection.request(post("/release", lock_body("wait"))))[0] == 200
        waiting[0].writer.close()  # Free two slots: one waiter disconnects and one is granted.
        node.waiting[1][1]()
        assert (await waiting[1].read_response())[0] == 200
        await until(lambda: node.abandoned)
        for connection in (extra_connection, waiting[1]):
            connection.writer.write(post("/acquire", lock_body("wait")))
        await until(lambda: len(node.waiting) == 5)


def make_large_machine() -> LockMachine:
    machine = LockMachine()
    shared = LockType.SHARED
    commands: list[Command] = [
        Acquire(f"c{i}", (LockRequest(f"lock {i:04}"),)) for i in range(1_200)
    ]
    commands += [Acquire("x", (LockRequest("crowded"),))]
    commands += [Acquire(f"s{i}", (LockRequest("crowded", shared),), 60_000) for i in range(900)]
    commands += [Acquire("y", (LockRequest("crowded"),), 60_000)]
    machine.apply(1, Batch(1, commands))
    return machine


async def test_locks_are_paginated_by_name() -> None:
    node = FakeNode()
    node.machine = make_large_machine()
    async with serving(node) as server:
        connection = await server.connect()
        names: list[str] = []
        target = "/locks?most=500"
        while True:
            _, _, page = await connection.request(get(target))
            names += [lock["lock_name"] for lock in page["locks"]]
            if "next" not in page:
                break
            assert page["truncated"] is True
            target = f"/locks?most=500&after={quote(page['next'])}"
        assert names == sorted(node.machine.table.locks)
        assert "truncated" not in page


async def test_large_lock_is_encoded_like_any_other() -> None:
    node = FakeNode()
    node.machine = make_large_machine()
    async with serving(node) as server:
        _, _, view = await (await server.connect()).request(get("/locks/crowded"))
        assert view == msgspec.to_builtins(node.lock_view("crowded"))
        _, _, graph = await (await server.connect()).request(get("/wait-graph"))
    # Each shared request waits for the holder, and the last request waits for all others.
    shared_waiters = [f"s{i}" for i in range(900)]
    edges = {(waiter, "x") for waiter in shared_waiters} | {
        ("y", blocker) for blocker in ("x", *shared_waiters)
    }
    assert {(edge["waiter"], edge["blocker"]) for edge in graph["edges"]} == edges
    assert len(graph["edges"]) == len(edges)
    assert "truncated" not in graph


async def test_overview_lists_contended_locks_first() -> None:
    node = FakeNode()
    node.machine = make_large_machine()
    zebra_requests = (LockRequest("zebra"),)
    node.machine.apply(
        2, Batch(2, [Acquire("x", zebra_requests), Acquire("z", zebra_requests, 60_000)])
    )
    async with serving(node) as server:
        connection = await server.connect()
        _, _, overview = await connection.request(get("/overview?most=3"))
        assert overview["matching"] == len(node.machine.table.locks)
        names = [lock["lock_name"] for lock in overview["locks"]]
        assert names == ["crowded", "zebra", "lock 0000"]
        crowded = overview["locks"][0]
        assert (crowded["lock_name"], crowded["held_by"]) == ("crowded", 1)
        assert (crowded["waited_for_by"], len(crowded["waiters"])) == (901, 5)
        # The search also matches waiters.
        _, _, overview = await connection.request(get("/overview?search=S899"))
        assert [lock["lock_name"] for lock in overview["locks"]] == ["crowded"]


def test_long_lists_are_encoded_in_small_chunks() -> None:
    machine = make_large_machine()
    for chunks in (
        listing.encode_locks(machine, 1, 10_000, ""),
        listing.encode_wait_graph(machine, 10_000),
    ):
        assert max(len(chunk) for chunk in chunks) < 200 * listing.ROWS_PER_CHUNK


until = partial(waiting.until, poll_s=0.002)


@pytest.mark.parametrize("headers", [PLAIN_HEADERS, UNUSUAL_HEADERS], ids=["fast path", "aiohttp"])
async def test_every_route_rejects_tokens_below_its_permission(headers: bytes) -> None:
    entries = {sha256(right.encode()).digest(): Token(right, right) for right in COMMON_RIGHTS}
    node = FakeNode()
    async with serving(node, tokens=Tokens("lock_manager", entries)) as server:
        for route in routes(node, 100):
            # The expectations do not use `route.permission`, so that a wrong one is detected.
            statuses = {b"unknown": 401}
            if route.path.startswith("/admin/"):
                statuses |= {b"read": 403, b"write": 403}
            elif route.method != "GET":
                statuses[b"read"] = 403
            path = route.path.format(lock_name="free")
            for token, status in statuses.items():
                head = headers + b"Authorization: Bearer %b\r\n" % token
                is_get = route.method == "GET"
                request = get(path, head) if is_get else post(path, lock_body("free"), head)
                response = await (await server.connect()).request(request)
                assert response[0] == status, (path, token)
    assert node.submitted == []
