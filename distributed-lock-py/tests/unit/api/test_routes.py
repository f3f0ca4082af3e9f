"""Tests of the HTTP handlers, using the real HTTP server and a fake node."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

from lock_manager.api import listing
from lock_manager.api.errors import ApiError, NotLeaderError
from lock_manager.api.pending import Listener, PendingRequest
from lock_manager.api.routes import routes
from lock_manager.core.locks import views
from lock_manager.core.locks.commands import Acquire, Batch, Command, LockRequest, LockType
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Granted, LockBusy, Released
from lock_manager.metrics import Metrics
from lock_manager.vendor.nodekit.http.application import Api
from lock_manager.vendor.nodekit.http.server import HttpServer
from lock_manager.vendor.nodekit.http.unconfirmed_responses import UnconfirmedResponses

PLAIN = b"Host: x\r\nX-Request-Id: r-1\r\n"
UNUSUAL = PLAIN + b"X-Other: 1\r\n"  # The extra header routes the request through aiohttp.


class FakeNode:
    """A node whose reply depends on the lock's name.

    Requests for locks whose name starts with `wait` stay pending until the test grants them. If
    `is_leader` is false, all requests are redirected.
    """

    def __init__(self) -> None:
        self.leads = True
        self.begun: list[Command] = []
        self.waiting: list[tuple[PendingRequest, Any]] = []
        self.abandoned: list[PendingRequest] = []
        self.machine = LockMachine()
        self.admin: Any = None

    def begin(self, command: Command, listener: Listener) -> PendingRequest:
        if not self.leads:
            raise NotLeaderError("node2", "http://127.0.0.1:8001")
        soon = asyncio.get_running_loop().call_soon
        self.begun.append(command)
        pending = PendingRequest(command, listener)
        name = (
            command.lock_requests[0].lock_name
            if isinstance(command, Acquire)
            else command.lock_name
        )
        if name == "held":
            soon(listener.set_result, LockBusy("held"))
        elif name == "lost":
            error = ApiError(503, "Leadership lost", headers={"Retry-After": "1"}, definite=False)
            soon(listener.set_exception, error)
        elif not isinstance(command, Acquire):
            soon(listener.set_result, Released(name, command.client_id))
        elif name.startswith("wait"):
            pending.ticket = len(self.begun)
            self.waiting.append((pending, partial(listener.set_result, granted(name))))
        else:
            soon(listener.set_result, granted(name))
        return pending

    def abandon(self, pending: PendingRequest) -> None:
        self.abandoned.append(pending)

    def confirmation(self) -> asyncio.Future[None]:
        if not self.leads:
            raise NotLeaderError(None, None, "no quorum")
        future = asyncio.get_running_loop().create_future()
        future.set_result(None)
        return future

    def view(self) -> tuple[LockMachine, int]:
        return self.machine, self.machine.now_ms

    def lock(self, lock_name: str) -> views.LockView:
        return views.lock_view(self.machine, lock_name, self.machine.now_ms)

    def is_large(self, lock_name: str) -> bool:
        return lock_name.startswith("crowded")

    def validate(self, lock_name: str, fencing_token: int) -> bool:
        return False


def granted(name: str) -> Acquired:
    return Acquired("a", (Granted(name, LockType.EXCLUSIVE, 7, 7, 0, 0),), 7, None)


class Wire:
    """A raw client connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def answer(self) -> tuple[int, dict[str, str], Any]:
        async with asyncio.timeout(20):
            head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
            first, *lines = head.rstrip().split("\r\n")
            headers = {k.lower(): v for k, v in (line.split(": ", 1) for line in lines)}
            body = await self.reader.readexactly(int(headers["content-length"]))
        return int(first.split()[1]), headers, msgspec.json.decode(body)

    async def ask(self, *chunks: bytes) -> tuple[int, dict[str, str], Any]:
        for chunk in chunks:
            self.writer.write(chunk)
        return await self.answer()


class Served:
    """A handle to a running test server, which tracks the connections made to it."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._open: list[Wire] = []

    async def connect(self) -> Wire:
        wire = Wire(*await asyncio.open_connection("127.0.0.1", self._port))
        self._open.append(wire)
        return wire

    def close(self) -> None:
        for wire in self._open:
            wire.writer.close()


@asynccontextmanager
async def serving(node: FakeNode, most_waiting: int = 100) -> AsyncIterator[Served]:
    listening = socket.create_server(("127.0.0.1", 0))
    front = HttpServer("lock_manager")
    front.serve(Api("lock_manager", routes(node, most_waiting), Metrics()))
    await front.listen(listening, None)
    served = Served(listening.getsockname()[1])
    try:
        yield served
    finally:
        served.close()
        await front.stop(1.0)


def post(path: str, body: object, head: bytes = PLAIN) -> bytes:
    data = msgspec.json.encode(body)
    return b"POST %s HTTP/1.1\r\n%sContent-Length: %d\r\n\r\n%s" % (
        path.encode(),
        head,
        len(data),
        data,
    )


def get(target: str, head: bytes = PLAIN) -> bytes:
    return b"GET %s HTTP/1.1\r\n%s\r\n" % (target.encode(), head)


def on(name: str, **more: object) -> dict[str, object]:
    return {"lock_name": name, "client_id": "a", **more}


ASKED = {
    "acquire": (partial(post, "/acquire", on("free")), 200, "acquired"),
    "release": (partial(post, "/release", on("free")), 200, "released"),
    "held": (partial(post, "/acquire", on("held")), 409, "held"),
    "lost leadership": (partial(post, "/acquire", on("lost")), 503, None),
    "bad field": (partial(post, "/acquire", {"lock_name": 1}), 400, None),
    "a lock": (partial(get, "/locks/jobs.daily"), 200, None),
    "locks": (partial(get, "/locks"), 200, None),
    "stale": (partial(get, "/locks/jobs?consistency=stale"), 200, None),
}


@pytest.mark.parametrize("name", ASKED)
async def test_both_ways_of_http_give_the_same_answer(name: str) -> None:
    request, status, said = ASKED[name]
    node = FakeNode()
    async with serving(node) as served:
        for leads in (True, False):
            node.leads = leads
            answers = []
            for head in (PLAIN, UNUSUAL):
                answer = await (await served.connect()).ask(request(head=head))
                answer[1].pop("date")
                answers.append(answer)
            assert answers[0] == answers[1]
            if leads:
                assert (answers[0][0], answers[0][2].get("status")) == (status, said)
            elif name in ("acquire", "release", "held"):
                assert answers[0][0] == 307
                assert answers[0][1]["location"] == f"http://127.0.0.1:8001/{request.args[0][1:]}"
            elif name in ("a lock", "locks"):
                assert answers[0][2] == {"error": "No leader", "reason": "no quorum"}


async def test_whatever_a_lock_is_called_its_url_finds_it() -> None:
    names = ("{order:42}", "a/b", "a/../b", "..", "%41", "é", "?x=1", "a b", "a\nb", "[x]", "jobs")
    async with serving(FakeNode()) as served:
        wire = await served.connect()
        for name in names:
            _, _, body = await wire.ask(get(f"/locks/{quote(name, safe='')}"))
            assert body["lock_name"] == name
        for path in ("/locks/caf%E9", "/validate?lock_name=caf%E9&fencing_token=1"):
            status, _, body = await (await served.connect()).ask(get(path))
            assert (status, body["error"]) == (400, "Invalid URL")


async def test_a_wrong_choice_in_a_query_is_told_the_right_ones() -> None:
    async with serving(FakeNode()) as served:
        status, _, body = await (await served.connect()).ask(get("/locks?consistency=strong"))
        assert (status, body["field"]) == (400, "consistency")
        assert body["detail"] == "Invalid enum value 'strong' (one of linearizable, stale)"


async def test_who_hangs_up_waits_no_longer() -> None:
    node = FakeNode()
    async with serving(node) as served:
        wire = await served.connect()
        wire.writer.write(post("/acquire", on("wait")))
        await until(lambda: node.waiting)
        wire.writer.close()
        await until(lambda: node.abandoned)
        assert node.abandoned == [node.waiting[0][0]]


async def test_a_crowd_of_waiters_keeps_nobody_out_who_ends_a_wait(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = FakeNode()
    async with serving(node, most_waiting=3) as served:
        waiting = [await served.connect() for _ in range(3)]
        for count, wire in enumerate(waiting, 1):  # One at a time, to fix their order.
            wire.writer.write(post("/acquire", on("wait")))
            await until(lambda count=count: len(node.waiting) == count)
        late = await served.connect()
        status, _, body = await late.ask(post("/acquire", on("wait")))
        assert (status, body["error"]) == (503, "Too many clients are waiting")
        assert "rejecting clients: 3 are already waiting" in caplog.text
        assert (await late.ask(post("/acquire", on("free", wait_ms=0))))[0] == 200
        assert (await late.ask(post("/release", on("wait"))))[0] == 200
        waiting[0].writer.close()  # Free two slots: one waiter disconnects and one is granted.
        node.waiting[1][1]()
        assert (await waiting[1].answer())[0] == 200
        await until(lambda: node.abandoned)
        for wire in (late, waiting[1]):
            wire.writer.write(post("/acquire", on("wait")))
        await until(lambda: len(node.waiting) == 5)


async def test_a_grant_that_never_reached_its_waiter_was_not_told(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    undo: list[Any] = []
    monkeypatch.setattr(
        UnconfirmedResponses, "track", lambda self, transport, untell: undo.append(untell)
    )
    node = FakeNode()
    async with serving(node) as served:
        wire = await served.connect()
        await wire.ask(post("/acquire", on("free")))
        assert undo == []  # Delivery is tracked only for requests that waited.
        wire.writer.write(post("/acquire", on("wait")))
        await until(lambda: node.waiting)
        node.waiting[0][1]()
        await wire.answer()
        undo[0]()
        assert node.abandoned == [node.waiting[0][0]]


def crowd() -> LockMachine:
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


async def test_locks_come_in_pages_by_name() -> None:
    node = FakeNode()
    node.machine = crowd()
    async with serving(node) as served:
        wire = await served.connect()
        names: list[str] = []
        target = "/locks?most=500"
        while True:
            _, _, page = await wire.ask(get(target))
            names += [one["lock_name"] for one in page["locks"]]
            if "next" not in page:
                break
            assert page["truncated"] is True
            target = f"/locks?most=500&after={quote(page['next'])}"
        assert names == sorted(node.machine.table.locks)
        assert "truncated" not in page


async def test_a_crowded_lock_is_shown_as_any_other() -> None:
    node = FakeNode()
    node.machine = crowd()
    async with serving(node) as served:
        _, _, shown = await (await served.connect()).ask(get("/locks/crowded"))
        assert shown == msgspec.to_builtins(node.lock("crowded"))
        _, _, graph = await (await served.connect()).ask(get("/wait-graph"))
    # Each shared request waits for the holder, and the last request waits for all others.
    sharers = [f"s{i}" for i in range(900)]
    edges = {(sharer, "x") for sharer in sharers} | {("y", other) for other in ("x", *sharers)}
    assert {(edge["waiter"], edge["blocker"]) for edge in graph["edges"]} == edges
    assert len(graph["edges"]) == len(edges)
    assert "truncated" not in graph


async def test_the_overview_begins_with_what_is_waited_for() -> None:
    node = FakeNode()
    node.machine = crowd()
    last = (LockRequest("zebra"),)
    node.machine.apply(2, Batch(2, [Acquire("x", last), Acquire("z", last, 60_000)]))
    async with serving(node) as served:
        wire = await served.connect()
        _, _, seen = await wire.ask(get("/overview?most=3"))
        assert seen["matching"] == len(node.machine.table.locks)
        names = [lock["lock_name"] for lock in seen["locks"]]
        assert names == ["crowded", "zebra", "lock 0000"]
        crowded = seen["locks"][0]
        assert (crowded["lock_name"], crowded["held_by"]) == ("crowded", 1)
        assert (crowded["waited_for_by"], len(crowded["waiters"])) == (901, 5)
        # The search also matches waiters.
        _, _, seen = await wire.ask(get("/overview?search=S899"))
        assert [lock["lock_name"] for lock in seen["locks"]] == ["crowded"]


def test_a_list_is_made_in_small_pieces() -> None:
    machine = crowd()
    for pieces in (
        listing.encode_locks(machine, 1, 10_000, ""),
        listing.encode_wait_graph(machine, 10_000),
    ):
        assert max(len(piece) for piece in pieces) < 200 * listing.ROWS_PER_CHUNK


async def until(condition: Any) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.002)
