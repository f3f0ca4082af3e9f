"""Tests that the HTTP server's fast path and its aiohttp fallback respond identically."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from message_queue.vendor.nodekit.http import server
from queue_support.fake_node import FakeNode, Served, connected, serving
from queue_support.http_requests import ANSWERED, PLAIN, UNUSUAL, get

LAST = get(b"/status", b"Host: a\r\nX-Request-Id: last\r\nConnection: close\r\n")
_CHANGING = re.compile(rb"(?<=Date: )[^\r]+|(?<=X-Request-Id: )[0-9a-f]{12}-[0-9a-f]+")


async def seen(served: Served, request: bytes) -> bytes:
    """Send `request` followed by a closing request, and return all the response bytes.

    Dates and generated request IDs are removed.
    """
    closes = b"Connection: close" in request or b"HTTP/1.0" in request
    async with connected(served) as wire:
        wire.writer.write(request if closes else request + LAST)
        return _CHANGING.sub(b"", await wire.reader.read())


def figures(node: FakeNode) -> list[object]:
    metrics = node.metrics
    found = [node.asked.copy(), metrics.requests, metrics.errors, metrics.acked, node.leased]
    node.asked.clear()
    metrics.requests = metrics.errors = metrics.acked = node.leased = 0
    return found


async def test_both_ways_give_the_same_bytes_and_count_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = {**PLAIN, **UNUSUAL}
    async with serving(tmp_path) as served:
        first = {}
        for name, request in asked.items():
            first[name] = await seen(served, request), figures(served.node)
        monkeypatch.setattr(server, "parse_head", lambda *_: None)  # Send everything to aiohttp.
        for name, request in asked.items():
            assert (await seen(served, request), figures(served.node)) == first[name], name


async def test_what_clients_send_all_day_long_never_reaches_aiohttp(tmp_path: Path) -> None:
    async with serving(tmp_path) as served, connected(served) as wire:
        for request in PLAIN.values():
            await wire.ask(request)
        assert not served.handed_over


async def test_unusual_requests_are_answered_too(tmp_path: Path) -> None:
    statuses = {name: status for status, names in ANSWERED.items() for name in names}
    async with serving(tmp_path) as served:
        for name, request in UNUSUAL.items():
            answer = await seen(served, request)
            assert int(answer.split()[1]) == statuses.get(name, 201), name


async def test_json_names_its_charset_and_a_wrong_choice_the_right_ones(tmp_path: Path) -> None:
    """Windows PowerShell decodes a response without a charset as Latin-1."""
    async with serving(tmp_path) as served, connected(served) as wire:
        for target in (b"/consume?queue=ready", b"/status", b"/queues/q/peek?state=dead"):
            _, headers, body = await wire.ask(get(target))
            assert headers[b"content-type"] == b"application/json; charset=utf-8"
        assert b"one of delayed, in_flight, ready" in body


async def test_an_answer_without_a_body_has_neither_length_nor_type(tmp_path: Path) -> None:
    async with serving(tmp_path) as served, connected(served) as wire:
        first, headers, _ = await wire.ask(PLAIN["empty"])
        assert first == b"HTTP/1.1 204 No Content"
        assert set(headers) == {b"x-request-id", b"server", b"x-content-type-options", b"date"}
