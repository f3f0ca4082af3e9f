"""Tests for routing, authorization, the common routes and event streams."""

import asyncio
import hashlib
import json
import re
from pathlib import Path

import pytest
from aiohttp import web

from nodekit.config.settings import ConfigError
from nodekit.http import health
from nodekit.http.application import Api
from nodekit.http.auth import Tokens
from nodekit.http.errors import ApiError
from nodekit.http.events import EventHub
from nodekit.http.openapi import openapi_document
from nodekit.http.request import Request, parse_query
from nodekit.http.routes import Route, RouteTable
from nodekit.http.static import StaticFiles
from nodekit.tests.support import Counters, FakeNode, send_raw, serving, wait_until

STATIC_FILES = StaticFiles("nodekit.tests.page")
TOKENS = {"reader": "read", "writer": "write", "operator": "admin"}


class FakeMonitoredNode:
    reason: str | None = "no leader"

    def status(self) -> object:
        return {"id": "n1"}

    def not_ready_reason(self) -> str | None:
        return self.reason

    def metrics_json(self) -> object:
        return {"hits": 1}

    def metrics_prometheus(self) -> bytes:
        return b"hits_total 1\n"


async def send_request(
    port: int, target: str, *headers: str, method: str = "GET"
) -> tuple[int, str, str]:
    """Send a request and return the status, head and body of the response."""
    lines = "".join(f"{header}\r\n" for header in ("Host: a", "Connection: close", *headers))
    response = await send_raw(port, f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode())
    head, _, body = response.decode().partition("\r\n\r\n")
    return int(head.split()[1]), head, body


def load_tokens(directory: Path) -> Tokens:
    file = directory / "tokens.json"
    entries = [
        {"name": name, "right": permission, "sha256": hashlib.sha256(name.encode()).hexdigest()}
        for name, permission in TOKENS.items()
    ]
    file.write_bytes(b"\xef\xbb\xbf" + json.dumps(entries).encode())
    return Tokens.load(file, "node")


async def test_unknown_route_names_the_service() -> None:
    async with serving(Api("mesi-cache", (), Counters())) as (_, port):
        status, _, text = await send_request(port, "/produce")
        body = json.loads(text)
        assert (status, body["error"]) == (404, "Not found")
        assert "mesi-cache" in body["detail"]
        assert "/docs" in body["detail"]
        assert (await send_request(port, "/produce?a=1&a=2"))[0] == 400


async def test_common_routes() -> None:
    node, hub = FakeMonitoredNode(), EventHub()
    routes = health.with_common_routes(node, hub, STATIC_FILES, (), "A node", "1.2")
    async with serving(Api("node", routes, Counters())) as (_, port):
        assert (await send_request(port, "/status"))[::2] == (200, '{"id":"n1"}')
        assert (await send_request(port, "/healthz"))[2] == '{"status":"alive"}'
        assert (await send_request(port, "/readyz"))[::2] == (
            503,
            '{"error":"Not ready","reason":"no leader"}',
        )
        node.reason = None
        assert (await send_request(port, "/readyz"))[::2] == (200, '{"status":"ready"}')
        _, head, page = await send_request(port, "/")
        assert "text/html; charset=utf-8" in head
        assert "script-src 'self'" in head
        for asset in re.findall(r'(?:src|href)="(page/[^"]+)"', page):
            assert (await send_request(port, f"/{asset}"))[0] == 200
        assert (await send_request(port, "/page/preact.LICENSE"))[0] == 404
        document = json.loads((await send_request(port, "/openapi.json"))[2])
        assert set(document["paths"]) == {route.path for route in routes}
        status, head, body = await send_request(port, "/healthz", method="HEAD")
        assert (status, body) == (200, "")
        assert "Content-Length: 18" in head


@pytest.mark.parametrize(
    ("accept", "is_text"),
    [
        ("application/json, text/plain, */*", False),
        ("*/*", False),
        ("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", False),
        ("text/plain", True),
        ("application/openmetrics-text", True),
        (
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
            True,
        ),
        ("text/*;q=0.5, application/json;q=x", True),
        ("", False),
    ],
)
async def test_metrics_format_follows_accept_header(accept: str, is_text: bool) -> None:
    assert health.prefers_text(accept) == is_text
    routes = health.with_common_routes(
        FakeMonitoredNode(), EventHub(), STATIC_FILES, (), "A node", "1"
    )
    async with serving(Api("node", routes, Counters())) as (_, port):
        for target, expected in (("/metrics", is_text), ("/metrics?format=prometheus", True)):
            body = (await send_request(port, target, f"Accept: {accept}"))[2]
            samples = [line for line in body.splitlines() if not line.startswith("#")]
            text_samples = ["hits_total 1", "service_node_ready 0.0"]
            assert samples == (text_samples if expected else ['{"hits":1}'])
        assert (await send_request(port, "/metrics?format=xml"))[0] == 400


async def test_token_grants_only_its_permission(tmp_path: Path) -> None:
    async with serving(FakeNode().api(load_tokens(tmp_path))) as (_, port):
        for cookie in ((), ("Cookie: a=b",)):  # A cookie forces the aiohttp path.
            for name, permission in TOKENS.items():
                bearer = f"Authorization: Bearer {name}"
                assert (await send_request(port, "/read?key=a", bearer, *cookie))[0] == 200
                response = await send_request(port, "/echo", bearer, *cookie, method="POST")
                assert response[0] == (403 if permission == "read" else 200)
            status, head, body = await send_request(port, "/read?key=a", *cookie)
            assert (status, body) == (401, '{"error":"Authorization token required or invalid"}')
            assert 'WWW-Authenticate: Bearer realm="node"' in head
            invalid_response = await send_request(
                port, "/read?key=a", "Authorization: Bearer wrong", *cookie
            )
            assert 'error="invalid_token"' in invalid_response[1]


def test_invalid_tokens_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "tokens.json"
    for content in (
        "{}",
        '[{"name":"a","right":"all","sha256":""}]',
        '[{"name":"a","right":"read","sha256":"ab"}]',
    ):
        file.write_text(content)
        with pytest.raises(ConfigError, match=r"--tokens_file: .*tokens\.json"):
            Tokens.load(file, "node")


def test_tokens_file_with_duplicate_key_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "tokens.json"
    file.write_text(f'[{{"name":"a","right":"read","sha256":"{"0" * 64}","right":"admin"}}]')
    with pytest.raises(ConfigError, match="duplicate key 'right'"):
        Tokens.load(file, "node")


def test_query_parsing_is_strict() -> None:
    assert parse_query("/a?key=a+b%20c&&empty=&caf%C3%A9=%26") == {
        "key": "a b c",
        "empty": "",
        "café": "&",
    }
    assert parse_query("/a") == {}
    for query, error in (("a=1&a=2", "Duplicate query parameter"), ("a=%ff", "Invalid URL")):
        with pytest.raises(ApiError, match=error):
            parse_query(f"/a?{query}")


def test_route_lookup() -> None:
    def handler(request: Request) -> None: ...
    async def stream_handler(request: web.BaseRequest) -> web.StreamResponse: ...  # type: ignore[empty-body]

    table = RouteTable(
        [
            Route("GET", "/locks", handler, ""),
            Route("GET", "/locks/{name}", stream_handler, "", streams=True),
            Route("DELETE", "/locks/{name}", handler, ""),
            Route("GET", "/openapi.json", handler, ""),
            Route("GET", "/files/{path*}", handler, ""),
        ]
    )
    assert table.find("GET", "/files/a/b%20c/")[1] == {"path": "a/b c/"}
    assert table.find("GET", "/locks")[0].handler is handler
    assert table.find("GET", "/%6Cocks")[0].handler is handler
    route, path_params = table.find("HEAD", "/locks/a%2Fb")
    assert (route.streams, path_params) == (True, {"name": "a/b"})
    for method, path, status in (
        ("GET", "/lock", 404),
        ("GET", "/locks/a/b", 404),
        ("GET", "/openapixjson", 404),
        ("GET", "/files/", 404),
        ("POST", "/locks", 405),
    ):
        with pytest.raises(ApiError) as caught:
            table.find(method, path)
        assert caught.value.status == status
    with pytest.raises(ApiError) as caught:
        table.find("POST", "/locks/a")
    assert caught.value.headers == (("Allow", "DELETE,GET,HEAD"),)


async def test_content_headers_of_empty_and_json_responses() -> None:
    def empty(request: Request) -> None:
        request.respond(b"", 204)

    api = Api("node", [Route("POST", "/", empty, "")], Counters())
    async with serving(api) as (_, port):
        for extra_headers in ((), ("X-Unknown: 1",)):  # An unknown header forces aiohttp.
            status, head, body = await send_request(port, "/", *extra_headers, method="POST")
            assert (status, body) == (204, "")
            assert "Content-" not in head.replace("X-Content-", "")
            status, head, _ = await send_request(port, "/", *extra_headers)
            assert status == 405
            assert "Content-Type: application/json; charset=utf-8\r\n" in head


def test_openapi_describes_path_parameters() -> None:
    def lock(request: Request) -> None: ...

    document = openapi_document([Route("GET", "/locks/{name}", lock, "One lock")], "Locks", "1")
    operation = document["paths"]["/locks/{name}"]["get"]
    assert operation["operationId"] == "lock"
    assert [parameter["name"] for parameter in operation["parameters"]] == ["name"]


async def test_periodic_and_past_events_require_explicit_subscription() -> None:
    hub, call_count = EventHub(history_kinds=("rare",)), 0

    def fields() -> dict[str, object]:
        nonlocal call_count
        call_count += 1
        return {"n": call_count}

    hub.publish_periodically(0.001, "regular", fields)
    hub.publish("rare", n=0)
    routes = health.with_common_routes(FakeMonitoredNode(), hub, STATIC_FILES, (), "A node", "1")
    async with serving(Api("node", routes, Counters())) as (_, port):
        all_events = asyncio.create_task(send_request(port, "/events"))
        await wait_until(lambda: hub.subscribers)
        assert not hub.wants("regular")
        selected_events = asyncio.create_task(send_request(port, "/events?kinds=past,rare,regular"))
        await wait_until(lambda: call_count > 2)
        hub.publish("frequent", n=1)
        hub.close()
        default_stream = (await all_events)[2]
        assert "frequent" in default_stream
        assert "regular" not in default_stream
        assert "past" not in default_stream
        stream = (await selected_events)[2]
        assert '"events":[{"kind":"rare","at_ms":' in stream
        assert 'event: regular\ndata: {"n":1}' in stream
        assert "frequent" not in stream
    calls_before = call_count
    await asyncio.sleep(0.01)
    assert call_count == calls_before  # Without subscribers, the data is not computed.


async def test_each_new_subscriber_receives_a_periodic_event_at_once() -> None:
    hub = EventHub()
    hub.publish_periodically(3600, "hourly", lambda: {"streams": len(hub.subscribers)})
    routes = health.with_common_routes(FakeMonitoredNode(), hub, STATIC_FILES, (), "A node", "1")
    async with serving(Api("node", routes, Counters())) as (_, port):
        first = asyncio.create_task(send_request(port, "/events?kinds=hourly"))
        await wait_until(lambda: hub.subscribers)
        second = asyncio.create_task(send_request(port, "/events?kinds=hourly"))
        await wait_until(lambda: [len(each.lines) for each in hub.subscribers] == [0, 0])
        hub.close()
        assert '{"streams":1}' in (await first)[2]
        assert '{"streams":2}' in (await second)[2]


async def test_event_stream_runs_until_shutdown() -> None:
    hub = EventHub()
    routes = health.with_common_routes(FakeMonitoredNode(), hub, STATIC_FILES, (), "A node", "1")
    async with serving(Api("node", routes, Counters())) as (_, port):
        hub.publish("before", n=0)
        stream = asyncio.create_task(send_request(port, "/events"))
        await wait_until(lambda: hub.subscribers)
        hub.publish("change", n=1)
        hub.close()
        _, head, body = await stream
        assert "Content-Type: text/event-stream" in head
        assert "Server: node" in head
        assert 'event: change\ndata: {"n":1}\n\n' in body
        assert "before" not in body
        assert (await send_request(port, "/events"))[0] == 503
