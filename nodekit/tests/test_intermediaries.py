"""Tests of what proxies do to requests: other origins, decoded paths and shared connections."""

import asyncio
import re
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodekit.config.access import Access, AccessMode
from nodekit.config.addresses import Address
from nodekit.http.errors import ApiError
from nodekit.http.framing import RequestFraming
from nodekit.http.origins import Origins
from nodekit.tests.support import FakeNode, send_raw, serving, wait_until

SAME_ORIGIN = {"Sec-Fetch-Site": "same-origin"}
# A cookie sends a request to aiohttp.
both_paths = pytest.mark.parametrize("header", [b"", b"Cookie: a\r\n"], ids=["fast", "aiohttp"])


def head(line: bytes, headers: bytes = b"") -> bytes:
    return b"%b HTTP/1.1\r\nHost: a\r\n%b\r\n" % (line, headers)


def statuses(responses: bytes) -> list[int]:
    return [int(status) for status in re.findall(rb"HTTP/1\.[01] (\d+)", responses)]


@pytest.mark.parametrize(
    ("origin", "host", "headers", "accepted"),
    [
        ("http://10.0.0.5:81", "10.0.0.5:81", {}, "always"),
        ("http://[::2]", "[::2]:80", {}, "always"),
        ("https://mq.example", "mq.example", {"X-Forwarded-Proto": "https"}, "always"),
        ("https://mq.example", "upstream", SAME_ORIGIN, "always"),
        # DNS rebinding can produce these requests.
        ("http://mq.example", "mq.example", {}, "with a token"),
        ("http://mq.example", "mq.example", {"X-Forwarded-Proto": "https"}, "with a token"),
        ("http://mq.example", "mq.example", SAME_ORIGIN, "with a token"),
        ("https://mq.example", "mq.example", {}, "with a token"),
        ("http://localhost:3000", "localhost", {}, "with a token"),
        ("http://localhost:3000", "localhost:81", {}, "never"),
        ("https://a.example", "mq.example", {"X-Forwarded-Host": "a.example"}, "never"),
        ("http://mq.example", "mq.example", {"Sec-Fetch-Site": "cross-site"}, "never"),
        ("null", "null", SAME_ORIGIN, "never"),
        ("http://[", "[", {}, "never"),
        ("http://a:port", "a:port", {}, "never"),
    ],
)
@pytest.mark.parametrize("has_token", [False, True])
def test_origin_of_a_proxy(
    origin: str, host: str, headers: dict[str, str], accepted: str, has_token: bool
) -> None:
    origins = Origins("http", Access(AccessMode.INSECURE, [Address("127.0.0.1", 8000)], has_token))
    headers = {"Origin": origin, "Host": host, **headers}
    if accepted == "always" or (accepted == "with a token" and has_token):
        origins.check("POST", headers, None)
    else:
        with pytest.raises(ApiError, match="Cross-origin"):
            origins.check("POST", headers, None)


@both_paths
@pytest.mark.parametrize(
    ("path", "encoded_path", "expected"),
    [
        (b"/locks/a/b", b"/locks/a%2Fb", b'"a/b"'),
        (b"/locks/b", b"/locks/%2Fa%2F..%2Fb", b'"/a/../b"'),
        (b"/locks/a%2Fb", b"/locks/a%2Fb", b'"a/b"'),
        (b"/locks/a", b"/locks/b", b"Invalid URL"),
        (b"/locks/a", b"/read?key=/../locks/a", b"Invalid URL"),
    ],
)
async def test_header_restores_only_an_equivalent_path(
    header: bytes, path: bytes, encoded_path: bytes, expected: bytes
) -> None:
    request = head(b"GET " + path, b"X-Encoded-Path: %b\r\n%b" % (encoded_path, header))
    async with serving(FakeNode().api()) as (_, port):
        response = await send_raw(port, request, head(b"GET /", b"Connection: close\r\n"))
    assert expected in response


@given(st.lists(st.integers(0, 400)))
def test_list_is_rewritten_only_as_a_method_however_the_input_is_split(cuts: list[int]) -> None:
    body = head(b"LIST /body")
    others = (
        head(b"POST /echo", b"X-Note: LIST /header\r\nContent-Length: %d\r\n" % len(body))
        + body
        + head(b"POST /echo", b"Transfer-Encoding: chunked\r\n")
        + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
        + head(b"LOCK /")
    )
    data = head(b"LIST /a") + others + head(b"LIST /b?c")
    framing, offsets = RequestFraming(1000), [0, *sorted(cuts), len(data)]
    output = b"".join(framing.feed(data[start:end]) for start, end in pairwise(offsets))
    assert output == head(b"GET /a?list=true") + others + head(b"GET /b?c&list=true")
    assert framing.complete_requests == 5


async def test_list_works_after_a_request_that_aiohttp_has_served() -> None:
    requests = head(b"GET /locks/a", b"Cookie: a\r\n"), head(b"LIST /locks/b")
    async with serving(FakeNode().api()) as (_, port):
        response = await send_raw(port, *requests, head(b"GET /", b"Connection: close\r\n"))
    assert statuses(response) == [200, 200, 404]


async def test_expectation_of_an_http_1_0_client_is_ignored() -> None:
    request = b"POST /echo HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n{}"
    async with serving(FakeNode().api()) as (_, port):
        assert statuses(await send_raw(port, request)) == [200]


@both_paths
@pytest.mark.parametrize("earlier", [None, b"", b"Cookie: a\r\n"])
async def test_client_that_closes_its_sending_side_receives_its_responses(
    header: bytes, earlier: bytes | None
) -> None:
    headers = [header] if earlier is None else [earlier, header]
    node = FakeNode()
    async with serving(node.api()) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"".join(head(b"GET /commit", item) for item in headers))
        writer.write_eof()
        for _ in headers:
            await wait_until(lambda: node.pending)
            # After another connection's round trip, the server has seen the EOF.
            await send_raw(port, head(b"GET /", b"Connection: close\r\n"))
            node.pending.pop().respond(b"{}")
        assert statuses(await reader.read()) == [200] * len(headers)
        writer.close()
    assert not node.disconnected


@both_paths
async def test_waiting_request_is_canceled_when_its_client_stops_sending(
    header: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodekit.http.server.HALF_CLOSED_TIMEOUT_S", 3600)
    node = FakeNode()
    async with serving(node.api()) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head(b"GET /locks/a", header) + head(b"GET /slow"))
        writer.write_eof()
        await wait_until(lambda: node.disconnected)
        assert statuses(await reader.read()) == [200]
        writer.close()


@both_paths
async def test_half_closed_connection_is_closed_after_a_timeout(
    header: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodekit.http.server.HALF_CLOSED_TIMEOUT_S", 0.01)
    monkeypatch.setattr("nodekit.http.server.SWEEP_INTERVAL_S", 0.01)
    node = FakeNode()
    async with serving(node.api()) as (_, port):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head(b"GET /commit", header))
        await wait_until(lambda: node.pending)
        writer.close()
        await wait_until(lambda: node.disconnected)
