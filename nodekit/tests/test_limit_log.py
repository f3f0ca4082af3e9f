"""The warning about the first request that a limit refuses."""

import asyncio
from typing import Annotated

import msgspec
import pytest

from nodekit.http.errors import ApiError
from nodekit.http.json_body import field_error
from nodekit.observability.request_log import log_refusal
from nodekit.tests.support import FakeNode, send_raw, serving, wait_until

LONG_HEADER = b"X-Long: " + b"a" * 20_000 + b"\r\n\r\n"
VIA_AIOHTTP = b"GET /aiohttp HTTP/1.1\r\nHost: a\r\n\r\n"
FULL = ApiError(429, "Full", detail="s3cret", error_in="s3cret")


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"GET /" + b"a" * 9000, "414: URL too long"),
        (b"GET / HTTP/1.1\r\n" + LONG_HEADER, "431: Request headers too large"),
        (VIA_AIOHTTP + b"GET / HTTP/1.1\r\n" + LONG_HEADER, "431: Request headers too large"),
        (
            b"POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 999999\r\n\r\n",
            "413: Request body too large",
        ),
    ],
    ids=["target", "head", "head in aiohttp", "body"],
)
async def test_server_logs_its_own_refusals(data, expected, logged_limits):
    async with serving(FakeNode().api()) as (_, port):
        for _ in range(2):
            await send_raw(port, data, end=b'{"error"')
    assert logged_limits() == [f"refused a request with status {expected}"]


async def test_connection_limit_is_logged(logged_limits):
    async with serving(FakeNode().api()) as (server, port):
        server.max_connections = 1
        streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(3)]
        await wait_until(logged_limits)
        for _, writer in streams:
            writer.close()
    (line,) = logged_limits()
    assert "connection limit" in line


@pytest.mark.parametrize(
    "body",
    [FULL.to_json(), FULL.to_problem_json("/s3cret"), b'{"errors":["Full: s3cret"]}'],
    ids=["native", "RFC 9457", "Vault"],
)
def test_only_the_stable_message_is_logged(body, logged_limits):
    log_refusal(429, body)
    assert logged_limits() == ["refused a request with status 429: Full"]


def test_status_of_a_standby_is_not_a_refusal(logged_limits):
    log_refusal(429, b'{"initialized":true,"standby":true}')
    assert logged_limits() == []


@pytest.mark.parametrize("error", ["%s %(a)d", "a\nb", "a\u2028b", "a" * 10_000], ids=range(4))
def test_any_message_becomes_one_short_line(error, logged_limits):
    log_refusal(507, ApiError(507, error).to_json())
    (line,) = logged_limits()
    assert line.splitlines() == [line[:200]]


def test_upper_bound_of_a_field_is_logged(logged_limits):
    for body in (b'{"a":"s3cret"}', b'{"b":"s3cret"}', b'{"a":1}'):
        with pytest.raises(msgspec.ValidationError) as raised:
            msgspec.json.decode(body, type=dict[str, Annotated[str, msgspec.Meta(max_length=3)]])
        log_refusal(400, field_error(raised.value).to_json())
    (line,) = logged_limits()
    assert line.endswith("Expected `str` of length <= 3")
