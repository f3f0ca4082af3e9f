"""Contract checks for the standard endpoints and response headers of every node."""

import json
import re
from functools import partial
from typing import Any, Final

from testkit.cluster import Reply, until
from testkit.contract.service import Target

_PROMETHEUS_SAMPLE: Final = re.compile(
    r'^[a-zA-Z_:][a-zA-Z0-9_:]*(\{([a-zA-Z_]\w*="([^"\\]|\\.)*",?)*\})? '
    r"(-?\d+(\.\d+)?([eE][-+]?\d+)?|NaN|[-+]?Inf)( \d+)?$"
)
_EXTERNAL_RESOURCE: Final = re.compile(r"""(src|href)\s*=\s*["']?\s*(https?:)?//""", re.IGNORECASE)


async def _get_json(target: Target, path: str) -> Any:
    reply = await target.request("GET", path)
    assert reply.status == 200, reply
    assert reply.headers.get("content-type") == "application/json; charset=utf-8", reply
    return reply.json


async def _get_if_available(target: Target, index: int, path: str) -> Reply | None:
    """Send a GET request to one node. Return None if the status is 503."""
    async with target.cluster.client(index) as client:
        reply = await client.get(path)
    assert isinstance(reply, Reply), reply
    return None if reply.status == 503 else reply


async def nodes_are_healthy_and_ready(target: Target) -> None:
    """Check that /healthz and /readyz return a JSON object on every node."""
    for index in range(target.service.size):
        for path in ("/healthz", "/readyz"):
            # On a busy machine, an election or a reconnect can make a node unready at any time.
            reply = await until(
                partial(_get_if_available, target, index, path), f"{path} on node {index}"
            )
            assert reply.status == 200, f"node {index} {path}: {reply}"
            assert isinstance(reply.json, dict), reply
            for method in ("HEAD", "OPTIONS"):  # Load balancers use these methods too.
                reply = await target.request(method, path)
                assert reply.status == 200, f"{method} {path}: {reply}"


async def nodes_report_status(target: Target) -> None:
    """Check that /status returns a non-empty JSON object on every node."""
    for index in range(target.service.size):
        async with target.cluster.client(index) as client:
            reply = await client.get("/status")
        assert isinstance(reply, Reply), reply
        assert reply.status == 200, reply
        assert isinstance(reply.json, dict), reply
        assert reply.json, reply


async def metrics_are_json_by_default(target: Target) -> None:
    """Check that /metrics returns JSON unless another format is requested."""
    body = await _get_json(target, "/metrics")
    assert isinstance(body, dict)
    assert any(isinstance(value, int | float) for value in body.values()), body
    assert await _get_json(target, "/metrics?format=json")


async def metrics_support_prometheus_format(target: Target) -> None:
    """Check that a query parameter or an Accept header selects the Prometheus text format."""
    variants: tuple[tuple[str, dict[str, str]], ...] = (
        ("/metrics?format=prometheus", {}),
        ("/metrics", {"Accept": "text/plain"}),
        ("/metrics", {"Accept": "application/openmetrics-text; version=1.0.0, text/plain;q=0.5"}),
    )
    for path, headers in variants:
        reply = await target.request("GET", path, headers=headers)
        assert reply.status == 200, reply
        content_type = reply.headers.get("content-type", "")
        assert "text/plain" in content_type or "openmetrics" in content_type, reply
        lines = [line for line in reply.text.splitlines() if line]
        assert any(line.startswith("# TYPE ") for line in lines), reply
        for line in lines:
            assert line.startswith("#") or _PROMETHEUS_SAMPLE.match(line), (
                f"not a valid sample: {line!r}"
            )


async def dashboard_is_self_contained(target: Target) -> None:
    """Check that the dashboard is an HTML page that loads no external resources."""
    reply = await target.request("GET", "/")
    assert reply.status == 200, reply
    assert "text/html" in reply.headers.get("content-type", ""), reply
    assert "<html" in reply.text.lower(), "the response is not an HTML page"
    assert not _EXTERNAL_RESOURCE.search(reply.text), "the dashboard loads an external resource"


async def events_use_server_sent_events(target: Target) -> None:
    """Check that /events is a server-sent event stream."""
    async with target.stream("/events") as (status, headers):
        assert status == 200
        assert "text/event-stream" in headers.get("content-type", ""), headers
        assert headers.get("x-accel-buffering") == "no", headers


async def documented_paths_exist(target: Target) -> None:
    """Check that the OpenAPI document covers the standard paths and that its paths exist."""
    document = await _get_json(target, "/openapi.json")
    assert str(document.get("openapi", "")).startswith("3."), document
    assert document["info"]["title"]
    assert document["info"]["version"]
    paths = document["paths"]
    service_paths = target.service.post_path, target.service.get.partition("?")[0]
    for path in (*service_paths, "/status", "/healthz", "/readyz", "/metrics", "/events"):
        assert path in paths or any(_matches_template(template, path) for template in paths), (
            f"{path} is missing from the OpenAPI document"
        )
    for path, methods in paths.items():
        for method, operation in methods.items():
            assert operation.get("responses"), f"{method} {path} has no documented response"
            if path not in target.service.skip and not path.startswith("/admin"):
                await _assert_routed(target, method.upper(), path)


def _matches_template(template: str, path: str) -> bool:
    """Return whether `path` matches an OpenAPI path template such as `/queues/{name}`."""
    return re.fullmatch(re.sub(r"\\\{\w+\\\}", "[^/]+", re.escape(template)), path) is not None


async def _assert_routed(target: Target, method: str, path: str) -> None:
    """Assert that the node has a handler for a documented method and path."""
    request_path = re.sub(r"\{\w+\}", "contract-probe", path.replace("{file}", "page.css"))
    if method == "GET" and (
        "event" in request_path or "watch" in request_path or "stream" in request_path
    ):
        async with target.stream(request_path) as (status, _):
            assert status not in (404, 405), f"{method} {path} is documented but returns {status}"
        return
    # Send a body that no schema allows, so that the request changes nothing.
    body = None if method in ("GET", "HEAD") else b'{"no_such_field_x":1}'
    reply = await target.request(method, request_path, body=body)
    is_routed = reply.status not in (404, 405) or _is_missing_resource(reply)
    assert is_routed, f"{method} {path} is documented but returns {reply}"
    assert reply.status < 500 or reply.status == 503, f"{method} {path}: {reply}"


def _is_missing_resource(reply: Reply) -> bool:
    """Return whether a 404 refers to a missing key or queue rather than an unknown path."""
    return reply.status == 404 and reply.json.get("error") != "Not found"


async def errors_support_problem_json(target: Target) -> None:
    """Check that errors use application/problem+json if the client accepts it."""
    headers = {"Accept": "application/problem+json"}
    for reply, status in (
        (await target.post(b"{", headers), 400),
        (await target.request("GET", "/no/such/path", headers=headers), 404),
        (await target.request("DELETE", target.service.post_path, headers=headers), 405),
    ):
        assert reply.status == status, reply
        assert "application/problem+json" in reply.headers.get("content-type", ""), reply
        problem = reply.json
        assert problem["status"] == status, reply
        assert problem["title"], reply
        assert isinstance(problem.get("type", "about:blank"), str), reply


async def request_id_is_echoed_or_generated(target: Target) -> None:
    """Check that responses echo the client's X-Request-Id or carry a unique generated one."""
    body = json.dumps(dict(target.service.post_body)).encode()
    for method, path, data in (
        ("GET", "/status", None),
        ("POST", target.service.post_path, body),
        ("POST", target.service.post_path, b"{"),
        ("GET", "/no/such/path", None),
    ):
        headers = {"X-Request-Id": "contract-check.1"}
        reply = await target.request(method, path, body=data, headers=headers)
        assert reply.headers.get("x-request-id") == "contract-check.1", f"{method} {path}: {reply}"
        first_reply = await target.request(method, path, body=data)
        second_reply = await target.request(method, path, body=data)
        generated_ids = (
            first_reply.headers.get("x-request-id"),
            second_reply.headers.get("x-request-id"),
        )
        assert all(generated_ids), f"{method} {path}: no X-Request-Id"
        assert generated_ids[0] != generated_ids[1], f"{method} {path}: {generated_ids}"
    oversized_reply = await target.request("GET", "/status", headers={"X-Request-Id": "x" * 5000})
    assert len(oversized_reply.headers.get("x-request-id", "")) < 1000, "an oversized ID was echoed"


async def responses_keep_alive_and_hide_version(target: Target) -> None:
    """Check that connections stay open and that the Server header reveals no software."""
    async with target.client() as client:
        for _ in range(3):
            reply = await client.get("/status")
            assert isinstance(reply, Reply), reply
            assert reply.headers.get("connection", "keep-alive").lower() != "close", reply
            server = reply.headers.get("server", "")
            assert "Python" not in server, server
            assert "aiohttp" not in server, server


async def example_requests_succeed(target: Target) -> None:
    """Check that the service's example POST and GET requests succeed."""
    await target.find_writer()
    reply = await target.request("GET", target.service.get)
    assert 200 <= reply.status < 300, reply


CHECKS: Final = (
    example_requests_succeed,
    nodes_are_healthy_and_ready,
    nodes_report_status,
    metrics_are_json_by_default,
    metrics_support_prometheus_format,
    dashboard_is_self_contained,
    events_use_server_sent_events,
    documented_paths_exist,
    errors_support_problem_json,
    request_id_is_echoed_or_generated,
    responses_keep_alive_and_hide_version,
)
