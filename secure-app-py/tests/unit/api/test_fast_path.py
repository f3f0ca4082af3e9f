"""Tests that the fast path and the aiohttp path produce the same responses and audit entries.

The tests use real loopback connections without TLS. Only the node is a stub.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from secure_store import config as configuration
from secure_store.api.app import SecureApi
from secure_store.core.kv import CorruptDataError
from secure_store.core.limiter import MAX_INVALID, AuthFailureLimiter
from secure_store.core.tokens import Principal
from secure_store.metrics import Metrics
from secure_store.vendor.nodekit.http.server import HttpServer

ADMIN, LIMITED = Principal("demo:admin", ("admin",)), Principal("token:l", ("admin",), "l", 3)
GET = "GET /get?key=a HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer good\r\n"
UNUSUAL = "Cookie: a=b\r\n"  # The fast path leaves requests with this header to aiohttp.


class StubAudit:
    def __init__(self) -> None:
        self.lines: list[tuple[Any, ...]] = []
        self.failure: str | None = None
        self.told = asyncio.Event()

    def unavailable_reason(self) -> str | None:
        return self.failure

    def count_rejection(self) -> None:
        pass

    def append_read(self, action: str, addr: str, request_id: str, who: str, key: str) -> None:
        self.lines.append((action, addr, "allowed", request_id, 200, who, key))

    def append(
        self,
        action: str,
        *,
        addr: str,
        outcome: str,
        request_id: str,
        status: int,
        who: str,
        key: str = "",
        urgent: bool = False,
    ) -> None:
        self.lines.append((action, addr, outcome, request_id, status, who, key))
        self.told.set()


class StubService:
    """A fake node. The key "a" exists, "no" is forbidden and "broken" is corrupt."""

    node_id = "nodeA"

    def __init__(self) -> None:
        self.audit = StubAudit()
        self.metrics, self.limiter = Metrics(), AuthFailureLimiter()
        self.tokens = {"good": ADMIN, "limited": LIMITED}
        self.is_primary = True
        self.degraded = self.unsettled = False
        self.spent = 0
        self.settle = asyncio.Event()

    def audit_key(self, key: str) -> str:
        return key

    def authenticate(self, token: str) -> Principal | None:
        return self.tokens.get(token)

    def allows(self, principal: Principal, verb: str, key: str) -> bool:
        return key != "no"

    def log_unauthenticated(self, action: str) -> None:
        pass

    def log_denied(self, principal: Principal, verb: str, key: str) -> None:
        pass

    def accepts_writes(self) -> bool:
        return self.is_primary

    def primary_url(self) -> str:
        return "https://elsewhere"

    def has_unconfirmed_writes(self) -> bool:
        return self.unsettled

    async def wait_until_decided(self, key: str) -> None:
        await self.settle.wait()

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        if key == "broken":
            raise CorruptDataError("flipped")
        return (7, b'{"x":[1,"\\u00e9"]}') if key in ("a", "a/b-c.d~e:f@g_h") else None

    def is_degraded(self) -> bool:
        return self.degraded

    async def write(self, write: object) -> None:
        """Count one use of the limited token."""
        self.spent += 1


class Served:
    """A handle on the server. `aiohttp_requests` counts the requests that left the fast path."""

    def __init__(self, service: StubService, port: int) -> None:
        self.service, self.port, self.unusual = service, port, 0

    async def open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def ask(self, *requests: str) -> list[tuple[str, bytes]]:
        """Send each request on its own connection, and return the responses."""
        found = []
        for request in requests:
            reader, writer = await self.open()
            writer.write((request + "\r\n").encode())
            found.append(await answer(reader))
            writer.close()
        return found


async def answer(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Read a response, and return its head, without the variable headers, and its body."""
    async with asyncio.timeout(20):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        size = int(re.findall(r"Content-Length: (\d+)", head)[0])
        body = await reader.readexactly(size)
    return re.sub(r"(Date|X-Request-Id|Connection): [^\r]*\r\n", "", head), body


@asynccontextmanager
async def served() -> AsyncIterator[Served]:
    service = StubService()
    config = configuration.parse(["--id=nodeA", "--addr=127.0.0.1:1"])
    listening = socket.create_server(("127.0.0.1", 0))
    it = Served(service, listening.getsockname()[1])

    class Counting(SecureApi):
        async def handle_aiohttp_request(self, request: Any) -> Any:
            it.unusual += 1
            return await super().handle_aiohttp_request(request)

    front = HttpServer("secure-store")
    front.serve(Counting(service, config, []))  # type: ignore[arg-type]  # a stub of Service
    await front.listen(listening, None)
    try:
        yield it
    finally:
        await front.stop(1.0)


async def test_a_plain_read_and_an_unusual_one_get_the_same_answer_and_the_same_line() -> None:
    async with served() as it:
        for path in ("a", "a/b-c.d~e:f@g_h"):
            plain = GET.replace("key=a", f"key={path}")
            for degraded in (False, True):
                it.service.degraded = degraded
                it.unusual = 0
                quick, usual = await it.ask(plain, plain + UNUSUAL + "X-Request-Id: my-own\r\n")
                assert it.unusual == 1
                assert quick == usual
                assert quick[1] == b'{"key":"%s","value":{"x":[1,"\\u00e9"]}}' % path.encode()
                assert ("X-Replication: degraded" in quick[0]) is degraded
        quick_line, usual_line = it.service.audit.lines[:2]
        assert usual_line[3] == "my-own"
        assert quick_line[:3] + quick_line[4:] == usual_line[:3] + usual_line[4:]
        assert it.service.metrics.requests == 8
        assert it.service.metrics.request_ms.count == 8


ASKED = [
    ("GET /get?key=a HTTP/1.1\r\nHost: x\r\n", 401),
    (GET.replace("good", "bad"), 401),
    (GET.replace("Bearer", "Basic"), 401),
    (GET.replace("Bearer good", "Bearer " + "x" * 600), 401),
    (GET + "Authorization: Bearer good\r\n", 400),
    (GET.replace("key=a", "key=a&token=x"), 400),
    (GET.replace("key=a", "key=a&key=a"), 400),
    (GET.replace("key=a", "key="), 400),
    (GET.replace("key=a", "key=a/../b"), 400),
    (GET.replace("key=a", "key=no"), 403),
    (GET.replace("key=a", "key=gone"), 404),
    (GET.replace("key=a", "key=broken"), 500),
    (GET.replace("key=a", "key=%61"), 200),
    (GET.replace("GET", "POST"), 405),
    (GET.replace("/get", "/nowhere"), 404),
    (GET.replace("HTTP/1.1", "HTTP/1.0"), 200),
    (GET.replace("GET", "HEAD"), 200),
    (GET + "Connection: close\r\n", 200),
    (GET + "Content-Length: 0\r\n", 200),
    (GET + "X-Request-Id: mine\r\n", 200),
    (GET + "X-Read-From: primary\r\n", 200),
    (GET + "Origin: https://elsewhere\r\n", 200),
    (GET + "Expect: a miracle\r\n", 417),
    (GET.replace("good", "limited"), 200),
    ("GET /healthz HTTP/1.1\r\nHost: x\r\n", 200),
]


@pytest.mark.parametrize("also", ["", UNUSUAL])
async def test_every_request_has_one_line_with_what_became_of_it(also: str) -> None:
    async with served() as it:
        for request, status in ASKED:
            it.service.audit.lines.clear()
            reader, writer = await it.open()
            writer.write((request + also + "\r\n").encode())
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            assert head.split()[1] == str(status), request
            writer.close()
            (name,) = re.findall(r"X-Request-Id: (\S+)", head)
            lines = [line[3:5] for line in it.service.audit.lines]
            assert lines == ([] if "healthz" in request else [(name, status)]), request
        assert it.service.spent == 1
        assert it.service.metrics.damaged_reads == 1
        assert it.service.metrics.gets == [status for _, status in ASKED[:-1]].count(200) + 2


async def test_nobody_is_served_without_an_audit_log_and_a_replica_says_what_it_is() -> None:
    async with served() as it:
        for also in ("", UNUSUAL):
            it.service.audit.failure = "disk full"
            head, body = (await it.ask(GET + also))[0]
            assert " 503 " in head
            assert body == b'{"error":"Audit log unavailable","definite":true}'
            it.service.audit.failure = None
            it.service.is_primary = False
            assert " 200 " in (await it.ask(GET + also))[0][0], "a replica answers reads"
            assert " 421 " in (await it.ask(GET + "X-Read-From: primary\r\n" + also))[0][0]
            it.service.unsettled = True
            it.service.settle.set()
            assert " 200 " in (await it.ask(GET + also))[0][0]
            it.service.unsettled, it.service.is_primary = False, True


async def test_who_guesses_tokens_must_wait_and_is_not_listened_to() -> None:
    async with served() as it:
        guess = "POST /set HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer bad\r\n"
        for _ in range(MAX_INVALID):
            head, _ = (await it.ask(guess + "Content-Length: 1000000\r\n"))[0]
            assert " 401 " in head, "before the body has come"
        assert " 429 " in (await it.ask(guess))[0][0]


async def test_a_revocation_counts_at_once_on_a_connection_that_is_open() -> None:
    async with served() as it:
        reader, writer = await it.open()
        for also in ("", UNUSUAL):
            it.service.tokens["good"] = ADMIN
            writer.write((GET + also + "\r\n").encode())
            assert " 200 " in (await answer(reader))[0]
            del it.service.tokens["good"]
            writer.write((GET + also + "\r\n").encode())
            assert " 401 " in (await answer(reader))[0]
            it.service.tokens["other"] = ADMIN
            writer.write((GET.replace("good", "other") + also + "\r\n").encode())
            assert " 200 " in (await answer(reader))[0]
        writer.close()


async def test_answers_come_in_the_order_of_requests_however_they_are_cut() -> None:
    async with served() as it:
        reader, writer = await it.open()
        it.service.unsettled = True  # The first request blocks in its handler.
        writer.write((GET + "\r\n").encode())
        await asyncio.sleep(0.05)
        it.service.unsettled = False
        missing = GET.replace("key=a", "key=gone") + "\r\n"
        writer.write((missing + GET + "\r\n" + missing).encode())
        await asyncio.sleep(0.05)
        it.service.settle.set()
        heads = [(await answer(reader))[0] for _ in range(4)]
        assert [head.split(" ")[1] for head in heads] == ["200", "404", "200", "404"]
        writer.close()


async def test_who_hangs_up_has_a_line_too() -> None:
    async with served() as it:
        it.service.unsettled = True
        for also in ("", UNUSUAL):
            it.service.audit.lines.clear()
            it.service.audit.told.clear()
            _, writer = await it.open()
            writer.write((GET + also + "\r\n").encode())
            await asyncio.sleep(0.05)
            writer.close()
            async with asyncio.timeout(20):
                await it.service.audit.told.wait()
            assert [line[2:5:2] for line in it.service.audit.lines] == [("unknown", 499)]
