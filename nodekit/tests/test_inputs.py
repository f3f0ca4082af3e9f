"""A write is rejected if it has an input that its route does not declare."""

import json
from types import SimpleNamespace

import msgspec
import pytest

from nodekit.formats.multiplexing import DECLINED
from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.tests.support import FakeNode, send_raw, serving
from nodekit.tests.test_multiplexing import raw_connection


class Body(msgspec.Struct):
    key: str
    version: int = 0
    dedupe_id: str = ""


class Query(msgspec.Struct):
    forward: bool = True


class Node(FakeNode):
    def routes(self):
        def handle(request):
            self.pending.append(request)
            request.respond(b"{}")

        return (
            Route("POST", "/destroy", handle, "", body=Body, query=Query),
            Route("DELETE", "/all", handle, "", query=Query),
            Route("PUT", "/raw", handle, "", body_is_raw=True, headers=[{"name": "If-Match"}]),
            Route("POST", "/retried", handle, "", headers=[{"name": "Idempotency-Key"}]),
            Route("POST", "/foreign", handle, "", dialect="another product"),
            Route("GET", "/take", handle, "", is_safe=False),
            Route("GET", "/read", handle, ""),
        )


REJECTED = [
    ("POST /destroy?version=1", "", b"", "Did you mean version, as a field of the JSON body?"),
    ("POST /destroy?forward=0&Forwrd", "", b"", "Did you mean forward, as a query parameter?"),
    ("POST /destroy?=1", "", b"", "takes only these query parameters: forward"),
    ("POST /retried?_=1", "", b"", "takes no query parameters"),
    ("DELETE /all", "", b'{"id":"a"}', "DELETE /all takes no body"),
    ("DELETE /all", "", b"[]", "takes no body"),
    ("GET /take", "", b'{"max":1}', "takes no body"),
    ("GET /take?max=1", "", b"", "takes no query parameters"),
    ("POST /destroy", "Idempotency-Key: a", b"", "Use the body field dedupe_id of POST /destroy"),
    ("POST /destroy", "IDEMPOTENCY-KEY: a", b"", "does not evaluate Idempotency-Key"),
    ("POST /destroy", "Idempotency-Key:", b"", "does not evaluate Idempotency-Key"),
    ("POST /destroy", 'if-match: "1"', b"", "Only these routes do: PUT /raw"),
    ("PUT /raw", "If-None-Match: *", b"", "does not evaluate If-None-Match"),
]
ACCEPTED = [
    ("POST /destroy?forward=false", "", b"{}"),
    ("POST /destroy?forw%61rd=false&", "", b"{}"),
    ("DELETE /all?", "", b"{}\r\n"),
    ("DELETE /all", "", b"null"),
    ("PUT /raw", 'If-Match: "1"', b"\xff"),
    ("POST /retried", "Idempotency-Key: a", b""),
    ("POST /foreign?a=1", "Idempotency-Key: a", b"a=1"),
    ("GET /read?_=1", "If-None-Match: *", b"{}"),
]


def encode_head(line, header, body):
    lines = [f"{line} HTTP/1.1", "Host: localhost", header, f"Content-Length: {len(body)}"]
    return "\r\n".join([*filter(None, lines), "", ""]).encode()


async def send(node, line, header, body):
    api = Api("node", node.routes(), SimpleNamespace(requests=0, errors=0))
    async with serving(api) as (_, port):
        response = await send_raw(port, encode_head(line, header, body) + body, end=b"}")
    return int(response.split()[1]), json.loads(response.partition(b"\r\n\r\n")[2])


@pytest.mark.parametrize(("line", "header", "body", "detail"), REJECTED)
async def test_undeclared_input_is_rejected_before_the_handler(line, header, body, detail):
    node = Node()
    for _ in range(2):  # The second request finds its headers in the parser's cache.
        status, error = await send(node, line, header, body)
        assert status == 400
        assert detail in error["detail"]
    assert not node.pending


@pytest.mark.parametrize(("line", "header", "body"), ACCEPTED)
async def test_declared_or_empty_input_is_accepted(line, header, body):
    assert await send(Node(), line, header, body) == (200, {})


async def test_multiplexed_connection_declines_undeclared_input():
    node = Node()
    async with raw_connection(node) as (_, send_frame, receive):
        for number, (line, header, body, _) in enumerate(REJECTED):
            # The frame has the body's length, so the head need not state it.
            send_frame((number, encode_head(line, header, b""), body))
        responses = await receive(len(REJECTED))
    assert {response[1] for response in responses} == {DECLINED}
    assert not node.pending
