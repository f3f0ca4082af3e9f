"""Tests for the browser plugin: error reporting and the restriction to loopback addresses."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from testkit.browser import Visitor, is_local_url

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]

PAGE = (
    b"<!doctype html><meta name=viewport content='width=device-width'><title>A page</title>"
    b"<script>%s</script>"
)


class Site:
    """An HTTP server that returns the same page for every request, on every local address."""

    def __init__(self) -> None:
        self.script = b""
        self.request_count = 0
        self.port = 0

    async def handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.readuntil(b"\r\n\r\n")
        self.request_count += 1
        page = PAGE % self.script
        head = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: %d\r\n" % len(page)
        writer.write(head + b"Connection: close\r\n\r\n" + page)
        await writer.drain()
        writer.close()


@pytest_asyncio.fixture(loop_scope="session")
async def site() -> AsyncIterator[Site]:
    site = Site()
    server = await asyncio.start_server(site.handle_request, "0.0.0.0")
    site.port = server.sockets[0].getsockname()[1]
    async with server:
        yield site


async def test_page_opens_with_options_and_errors_are_recorded(
    visitor: Visitor, site: Site
) -> None:
    site.script = b"console.error('one'); console.log('not an error'); throw new Error('two')"
    page = await visitor.open(f"http://127.0.0.1:{site.port}/", dark=True, phone=True)
    assert await page.title() == "A page"
    assert await page.evaluate("matchMedia('(prefers-color-scheme: dark)').matches")
    assert await page.evaluate("innerWidth") == 390
    assert "one" in visitor.errors
    visitor.expect_error("one")
    visitor.expect_error("two")
    visitor.expect_error("favicon")
    assert visitor.errors == []


async def test_other_hosts_are_unreachable(visitor: Visitor, site: Site) -> None:
    # 127.0.0.2 stands in for a remote host. The server listens there, but the browser may resolve
    # only localhost, 127.0.0.1 and [::1].
    site.script = (
        b"fetch(`http://127.0.0.2:${location.port}/`, {mode: 'no-cors'}).catch("
        b"e => { document.title = 'refused' })"
    )
    page = await visitor.open(f"http://127.0.0.1:{site.port}/")
    await page.wait_for_function("document.title === 'refused'")
    visitor.expect_error("ERR_NAME_NOT_RESOLVED")


@pytest.mark.parametrize(
    ("url", "is_local"),
    [
        ("http://127.0.0.1:8000/", True),
        ("https://localhost/x", True),
        ("http://[::1]:80/", True),
        ("data:text/plain,x", True),
        ("https://example.org/font.woff2", False),
        ("http://localhost.example.org/", False),
        ("http://169.254.169.254/", False),
        ("wss://10.0.0.1/", False),
    ],
)
async def test_is_local_url(url: str, is_local: bool) -> None:
    assert is_local_url(url) is is_local
