"""Tests that the fast path and the aiohttp path produce the same responses and audit entries.

The fast path answers simple `GET /get` requests directly, without aiohttp. The tests use real
loopback connections without TLS. Only the node is a stub.
"""

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from secure_store.api.app import SecureApi
from secure_store.config import parse
from secure_store.core.access.limiter import MAX_INVALID, AuthFailureLimiter
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.metrics import Metrics
from secure_store.node.results import Availability
from secure_store.vendor.nodekit.config.nat import NO_NAT
from secure_store.vendor.nodekit.http.request import Request
from secure_store.vendor.nodekit.http.server import MAX_BODY_BYTES, HttpServer

ADMIN, LIMITED = Principal("demo:admin", ("admin",)), Principal("token:l", ("admin",), "l", 3)
GET = "GET /get?key=a HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer good\r\n"
# The fast path leaves requests with this header to aiohttp.
AIOHTTP_ONLY_HEADER = "Cookie: a=b\r\n"


class StubAudit:
    """An in-memory audit log.

    Each item of `lines` is (action, addr, outcome, request_id, status, who, key).
    """

    def __init__(self) -> None:
        self.lines: list[tuple[Any, ...]] = []
        self.failure: str | None = None
        self.appended = asyncio.Event()

    def unavailable_reason(self) -> str | None:
        return self.failure

    def count_rejection(self) -> None:
        pass

    def append_read(
        self, action: str, addr: str, request_id: str, who: str, key: str, *_: str
    ) -> None:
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
        **_: str,
    ) -> None:
        self.lines.append((action, addr, outcome, request_id, status, who, key))
        self.appended.set()


class StubNode:
    """A fake node that is also each of its parts.

    The key "a" exists, "no" is forbidden and "broken" is corrupt.
    """

    node_id = "nodeA"
    nat = NO_NAT

    def __init__(self) -> None:
        self.audit = StubAudit()
        self.authenticator = self.authorizer = self.audit_access = self
        self.routing = self.reader = self.writes = self.disk = self
        self.metrics, self.limiter = Metrics(), AuthFailureLimiter()
        self.tokens = {"good": ADMIN, "limited": LIMITED}
        self.is_primary = True
        self.degraded = self.has_undecided_writes = False
        self.uses = 0
        self.forbidden_key = "no"
        self.read_blocked, self.writes_decided = asyncio.Event(), asyncio.Event()

    def audit_key(self, key: str) -> str:
        return key

    def authenticate(self, token: str) -> Principal | None:
        return self.tokens.get(token)

    def is_still_valid(self, principal: Principal, *, at_head: bool = False) -> bool:
        return principal in self.tokens.values()

    def allows(self, principal: Principal, verb: str, key: str, *, at_head: bool = False) -> bool:
        return key != self.forbidden_key

    def log_unauthenticated(self, action: str) -> None:
        pass

    def log_denied(self, principal: Principal, verb: str, key: str) -> None:
        pass

    def accepts_writes(self) -> bool:
        return self.is_primary

    def availability(self) -> Availability:
        return Availability.SERVING

    def peer_headers(self) -> tuple:
        return ()

    def primary_url(self) -> str:
        return "https://elsewhere"

    def connected_primary_url(self) -> str:
        return self.primary_url()

    def has_unconfirmed_writes(self) -> bool:
        return self.has_undecided_writes

    async def wait_until_decided(self, key: str) -> None:
        self.read_blocked.set()
        await self.writes_decided.wait()

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        if key == "broken":
            raise CorruptDataError("flipped")
        return (7, b'{"x":[1,"\\u00e9"]}') if key in ("a", "a/b-c.d~e:f@g_h") else None

    def report_error(self, error: Exception) -> bool:
        return isinstance(error, CorruptDataError)

    def can_repair(self) -> bool:
        return False

    def is_degraded(self) -> bool:
        return self.degraded

    async def write(self, write: object) -> None:
        """Count one use of the limited token."""
        self.uses += 1


class RunningServer:
    """A handle on the server. `aiohttp_requests` counts the requests that left the fast path."""

    def __init__(self, node: StubNode, port: int) -> None:
        self.node, self.port, self.aiohttp_requests = node, port, 0

    async def open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def send(self, *requests: str) -> list[tuple[str, bytes]]:
        """Send each request on its own connection, and return the responses."""
        responses = []
        for request in requests:
            reader, writer = await self.open()
            writer.write((request + "\r\n").encode())
            responses.append(await read_response(reader))
            writer.close()
        return responses


async def read_response(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Read a response, and return its head, without the variable headers, and its body."""
    async with asyncio.timeout(20):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        size = int(re.findall(r"Content-Length: (\d+)", head)[0])
        body = await reader.readexactly(size)
    return re.sub(r"(Date|X-Request-Id|Connection): [^\r]*\r\n", "", head), body


@asynccontextmanager
async def run_server() -> AsyncIterator[RunningServer]:
    node = StubNode()
    config = parse(["--id=nodeA", "--addr=127.0.0.1:1"])
    listening = socket.create_server(("127.0.0.1", 0))
    server = RunningServer(node, listening.getsockname()[1])

    class CountingApi(SecureApi):
        async def handle_aiohttp_request(self, request: Any) -> Any:
            server.aiohttp_requests += 1
            return await super().handle_aiohttp_request(request)

    http_server = HttpServer("secure-store")
    http_server.serve(CountingApi(node, config, []))  # type: ignore[arg-type]  # a stub of StoreNode
    await http_server.listen(listening, None)
    try:
        yield server
    finally:
        await http_server.stop(1.0)


async def test_both_paths_give_same_response_and_audit_entry() -> None:
    async with run_server() as server:
        for path in ("a", "a/b-c.d~e:f@g_h"):
            plain_request = GET.replace("key=a", f"key={path}")
            for degraded in (False, True):
                server.node.degraded = degraded
                server.aiohttp_requests = 0
                fast_response, aiohttp_response = await server.send(
                    plain_request, plain_request + AIOHTTP_ONLY_HEADER + "X-Request-Id: my-own\r\n"
                )
                assert server.aiohttp_requests == 1
                assert fast_response == aiohttp_response
                assert (
                    fast_response[1] == b'{"key":"%s","value":{"x":[1,"\\u00e9"]}}' % path.encode()
                )
                assert ("X-Replication: degraded" in fast_response[0]) is degraded
        fast_line, aiohttp_line = server.node.audit.lines[:2]
        assert aiohttp_line[3] == "my-own"
        assert fast_line[:3] + fast_line[4:] == aiohttp_line[:3] + aiohttp_line[4:]
        assert server.node.metrics.requests == 8
        assert server.node.metrics.request_ms.count == 8


# Pairs of a request head and the expected status.
CASES = [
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


@pytest.mark.parametrize("extra_header", ["", AIOHTTP_ONLY_HEADER])
async def test_every_request_has_one_audit_entry_with_its_status(extra_header: str) -> None:
    async with run_server() as server:
        for request, status in CASES:
            server.node.audit.lines.clear()
            reader, writer = await server.open()
            writer.write((request + extra_header + "\r\n").encode())
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            assert head.split()[1] == str(status), request
            writer.close()
            (request_id,) = re.findall(r"X-Request-Id: (\S+)", head)
            lines = [line[3:5] for line in server.node.audit.lines]
            assert lines == ([] if "healthz" in request else [(request_id, status)]), request
        assert server.node.uses == 1
        assert server.node.metrics.damaged_reads == 1
        assert server.node.metrics.gets == [status for _, status in CASES[:-1]].count(200) + 2


async def test_audit_failure_gives_503_and_replica_redirects() -> None:
    async with run_server() as server:
        for extra_header in ("", AIOHTTP_ONLY_HEADER):
            server.node.audit.failure = "disk full"
            head, body = (await server.send(GET + extra_header))[0]
            assert " 503 " in head
            assert body == b'{"error":"Audit log unavailable","definite":true}'
            server.node.audit.failure = None
            server.node.is_primary = False
            assert " 200 " in (await server.send(GET + extra_header))[0][0], (
                "a replica serves reads"
            )
            assert (
                " 421 "
                in (await server.send(GET + "X-Read-From: primary\r\n" + extra_header))[0][0]
            )
            server.node.has_undecided_writes = True
            server.node.writes_decided.set()
            assert " 200 " in (await server.send(GET + extra_header))[0][0]
            server.node.has_undecided_writes, server.node.is_primary = False, True


async def test_invalid_tokens_are_rejected_before_body_and_throttled() -> None:
    async with run_server() as server:
        invalid_request = "POST /set HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer bad\r\n"
        length = f"Content-Length: {MAX_BODY_BYTES + 1}\r\n"
        for _ in range(MAX_INVALID):
            head, _ = (await server.send(invalid_request + length))[0]
            assert " 401 " in head, "the response must not wait for the body"
        assert " 429 " in (await server.send(invalid_request))[0][0]


async def test_revocation_applies_to_open_connection() -> None:
    async with run_server() as server:
        reader, writer = await server.open()
        for extra_header in ("", AIOHTTP_ONLY_HEADER):
            server.node.tokens["good"] = ADMIN
            writer.write((GET + extra_header + "\r\n").encode())
            assert " 200 " in (await read_response(reader))[0]
            del server.node.tokens["good"]
            writer.write((GET + extra_header + "\r\n").encode())
            assert " 401 " in (await read_response(reader))[0]
            server.node.tokens["other"] = ADMIN
            writer.write((GET.replace("good", "other") + extra_header + "\r\n").encode())
            assert " 200 " in (await read_response(reader))[0]
        writer.close()


async def test_pipelined_responses_keep_request_order() -> None:
    async with run_server() as server:
        reader, writer = await server.open()
        server.node.has_undecided_writes = True  # The first request blocks in its handler.
        writer.write((GET + "\r\n").encode())
        await asyncio.wait_for(server.node.read_blocked.wait(), 20)
        server.node.has_undecided_writes = False
        missing_key_request = GET.replace("key=a", "key=gone") + "\r\n"
        writer.write((missing_key_request + GET + "\r\n" + missing_key_request).encode())
        await asyncio.sleep(0.05)
        server.node.writes_decided.set()
        heads = [(await read_response(reader))[0] for _ in range(4)]
        assert [head.split(" ")[1] for head in heads] == ["200", "404", "200", "404"]
        writer.close()


@pytest.mark.parametrize("key", ["a", "gone"])
@pytest.mark.parametrize("status", [401, 403])
async def test_waiting_read_fails_if_access_is_lost(key: str, status: int) -> None:
    async with run_server() as server:
        node = server.node
        node.has_undecided_writes = True
        reader, writer = await server.open()
        writer.write((GET.replace("key=a", f"key={key}") + "\r\n").encode())
        await asyncio.wait_for(node.read_blocked.wait(), 20)
        if status == 401:
            del node.tokens["good"]
        else:
            node.forbidden_key = key
        node.writes_decided.set()
        assert f" {status} " in (await read_response(reader))[0]
        writer.close()


async def test_disconnect_before_the_handler_has_started_is_audited() -> None:
    node, earlier_tasks = StubNode(), asyncio.all_tasks()
    node.has_undecided_writes = True
    config = parse(["--id=nodeA", "--addr=127.0.0.1:1"])
    api = SecureApi(node, config, [])  # type: ignore[arg-type]  # a stub of StoreNode
    headers = {"Authorization": "Bearer good"}
    request = Request("GET", "/get?key=a", {}, b"", "id", headers, "", lambda *_: None)
    api.dispatch(api.route_table.find("GET", "/get")[0], request)
    request.mark_disconnected()
    await asyncio.wait(asyncio.all_tasks() - earlier_tasks)
    assert [line[2:5:2] for line in node.audit.lines] == [("unknown", 499)]


async def test_client_disconnect_is_audited() -> None:
    async with run_server() as server:
        server.node.has_undecided_writes = True
        for extra_header in ("", AIOHTTP_ONLY_HEADER):
            server.node.audit.lines.clear()
            server.node.audit.appended.clear()
            server.node.read_blocked.clear()
            _, writer = await server.open()
            writer.write((GET + extra_header + "\r\n").encode())
            await asyncio.wait_for(server.node.read_blocked.wait(), 20)
            writer.close()
            async with asyncio.timeout(20):
                await server.node.audit.appended.wait()
            assert [line[2:5:2] for line in server.node.audit.lines] == [("unknown", 499)]
