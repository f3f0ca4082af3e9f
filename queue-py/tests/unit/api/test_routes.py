"""Tests that the HTTP server's fast path and its aiohttp fallback respond identically.

The server parses common requests itself (the fast path) and passes all others to aiohttp.
"""

import re
from pathlib import Path

import pytest

from message_queue.vendor.nodekit.http import server
from queue_support.fake_node import FakeNode, RecordingServer, connected, serving
from queue_support.http_requests import COMMON_REQUESTS, UNUSUAL_REQUESTS, UNUSUAL_STATUSES, get

CLOSING_REQUEST = get(b"/status", b"Host: localhost\r\nX-Request-Id: last\r\nConnection: close\r\n")
_VARIABLE_HEADERS = re.compile(rb"(?<=Date: )[^\r]+|(?<=X-Request-Id: )[0-9a-f]{12}-[0-9a-f]+")


async def exchange(http_server: RecordingServer, request: bytes) -> bytes:
    """Send `request` on a new connection, and return all response bytes until the server closes it.

    `CLOSING_REQUEST` follows unless `request` itself closes the connection. Dates and generated
    request IDs are removed from the result.
    """
    closes_connection = b"Connection: close" in request or b"HTTP/1.0" in request
    async with connected(http_server) as connection:
        connection.writer.write(request if closes_connection else request + CLOSING_REQUEST)
        return _VARIABLE_HEADERS.sub(b"", await connection.reader.read())


def take_counters(node: FakeNode) -> list[object]:
    """Return the node's recorded operations and counters, and reset them."""
    metrics = node.metrics
    snapshot = [
        node.operations.copy(),
        metrics.requests,
        metrics.errors,
        metrics.acked,
        node.leased,
    ]
    node.operations.clear()
    metrics.requests = metrics.errors = metrics.acked = node.leased = 0
    return snapshot


async def test_fast_path_and_aiohttp_give_same_bytes_and_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = {**COMMON_REQUESTS, **UNUSUAL_REQUESTS}
    async with serving(tmp_path) as http_server:
        fast_path_results = {}
        for name, request in requests.items():
            fast_path_results[name] = (
                await exchange(http_server, request),
                take_counters(http_server.node),
            )
        monkeypatch.setattr(server, "parse_head", lambda *_: None)  # Send everything to aiohttp.
        for name, request in requests.items():
            assert (
                await exchange(http_server, request),
                take_counters(http_server.node),
            ) == fast_path_results[name], name


async def test_common_requests_stay_on_fast_path(tmp_path: Path) -> None:
    async with serving(tmp_path) as http_server, connected(http_server) as connection:
        for request in COMMON_REQUESTS.values():
            await connection.request(request)
        assert not http_server.handed_over


async def test_unusual_requests_get_expected_status(tmp_path: Path) -> None:
    statuses = {name: status for status, names in UNUSUAL_STATUSES.items() for name in names}
    async with serving(tmp_path) as http_server:
        for name, request in UNUSUAL_REQUESTS.items():
            response = await exchange(http_server, request)
            assert int(response.split()[1]) == statuses.get(name, 201), name


async def test_json_responses_declare_charset_and_errors_list_choices(tmp_path: Path) -> None:
    """Windows PowerShell decodes a response without a charset as Latin-1."""
    async with serving(tmp_path) as http_server, connected(http_server) as connection:
        for target in (b"/consume?queue=ready", b"/status", b"/queues/q/peek?state=dead"):
            _, headers, body = await connection.request(get(target))
            assert headers[b"content-type"] == b"application/json; charset=utf-8"
        # The last request has an invalid `state`, so its error lists the valid ones.
        assert b"one of delayed, in_flight, ready" in body


async def test_204_has_no_content_length_or_type(tmp_path: Path) -> None:
    async with serving(tmp_path) as http_server, connected(http_server) as connection:
        status_line, headers, _ = await connection.request(COMMON_REQUESTS["empty"])
        assert status_line == b"HTTP/1.1 204 No Content"
        assert set(headers) == {b"x-request-id", b"server", b"x-content-type-options", b"date"}
