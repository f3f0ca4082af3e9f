"""A pytest plugin that drives the system's Chromium, for dashboard tests and screenshots.

Example:
    pytest_plugins = ("testkit.browser",)
    pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

    async def test_lock_is_listed(visitor: Visitor, cluster: Cluster) -> None:
        page = await visitor.open(url, phone=True, dark=True)
        await expect(page.get_by_role("row", name="orders")).to_be_visible()

Each worker process runs one browser on the session's event loop, and each visitor gets fresh
browser contexts. A test fails if its page logs a console error, throws an exception, or requests a
non-loopback address.

Playwright's own fixtures are not used, because they rely on its synchronous API, which cannot run
alongside asyncio tests.

Tests import this module before pytest loads it as a plugin, so it opts out of assertion rewriting
with the marker PYTEST_DONT_REWRITE.
"""

import asyncio
import hashlib
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal
from urllib.parse import urlsplit

import pytest
import pytest_asyncio

if TYPE_CHECKING:
    from playwright.async_api import Browser, BrowserContext, ConsoleMessage, Page

# The headless shell comes first. It has the same engine but no browser UI, which costs as much CPU
# time as the pages do.
EXECUTABLE_NAMES: Final = (
    "chromium-headless-shell",
    "chromium",
    "chromium-browser",
    "google-chrome",
)
# Viewport sizes, as (width, height) in CSS pixels.
DESKTOP_VIEWPORT: Final = (1280, 860)
PHONE_VIEWPORT: Final = (390, 844)
TIMEOUT_MS: Final = 20_000.0
# Make every non-loopback host unresolvable, both for pages and for the browser's own requests.
_LOOPBACK_ONLY_FLAGS: Final = (
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1, EXCLUDE [::1]",
    "--no-proxy-server",
)
# Without a GPU, Chromium would emulate one, which takes several times the CPU time of the pages.
_NO_GPU_FLAG: Final = "--disable-gpu"


def find_chromium() -> str | None:
    """Return the path of the Chromium executable, or None if it is not installed."""
    return next((path for name in EXECUTABLE_NAMES if (path := shutil.which(name))), None)


def is_local_url(url: str) -> bool:
    """Return whether `url` can be loaded without contacting another machine."""
    parts = urlsplit(url)
    if parts.scheme in ("data", "blob", "about"):
        return True
    host = parts.hostname or ""
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


@asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Run a Chromium instance that can reach only loopback addresses."""
    from playwright.async_api import async_playwright, expect

    executable = find_chromium()
    if executable is None:
        raise FileNotFoundError(
            f"Chromium is not installed: looked for {', '.join(EXECUTABLE_NAMES)}"
        )
    expect.set_options(timeout=TIMEOUT_MS)
    # Chromium does not start as root unless its sandbox is disabled.
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=executable,
            chromium_sandbox=not is_root,
            args=(*_LOOPBACK_ONLY_FLAGS, _NO_GPU_FLAG),
        )
        try:
            yield browser
        finally:
            await browser.close()


async def wait_until_idle(page: Page, list_prefix: str, poll_path: str) -> None:
    """Wait until the page has stopped reloading its lists.

    The page counts as idle once it has requested `poll_path` three times in a row without
    requesting a path that starts with `list_prefix`.
    """
    consecutive_polls = 0
    requested_paths: asyncio.Queue[str] = asyncio.Queue()
    page.on("request", lambda request: requested_paths.put_nowait(urlsplit(request.url).path))
    async with asyncio.timeout(3 * TIMEOUT_MS / 1000):
        while consecutive_polls < 3:
            path = await requested_paths.get()
            if path.startswith(list_prefix):
                consecutive_polls = 0
            elif path == poll_path:
                consecutive_polls += 1


def tokens_file(directory: Path, **permissions: str) -> str:
    """Write a tokens file and return the `--tokens_file` flag that points to it.

    Each keyword argument maps a token to its permission, as in
    `tokens_file(directory, secret="read")`.
    """
    entries = [
        {
            "name": permission,
            "right": permission,
            "sha256": hashlib.sha256(token.encode()).hexdigest(),
        }
        for token, permission in permissions.items()
    ]
    path = directory / "tokens.json"
    path.write_text(json.dumps(entries))
    return f"--tokens_file={path}"


class Visitor:
    """A browser session that starts without cookies, local storage or cached files."""

    def __init__(self, browser: Browser) -> None:
        self._browser = browser
        self._contexts: list[BrowserContext] = []
        self._expected_errors: list[str] = []
        self._errors: list[str] = []

    async def open(
        self,
        url: str,
        *,
        dark: bool = False,
        phone: bool = False,
        size: tuple[int, int] | None = None,
        motion: Literal["reduce", "no-preference"] = "no-preference",
        **context_options: Any,
    ) -> Page:
        """Open `url` in a new browser context and return the page.

        Extra keyword arguments are passed to `Browser.new_context()`.
        """
        width, height = size or (PHONE_VIEWPORT if phone else DESKTOP_VIEWPORT)
        context = await self._browser.new_context(
            viewport={"width": width, "height": height},
            color_scheme="dark" if dark else "light",
            reduced_motion=motion,
            has_touch=phone,
            is_mobile=phone,
            ignore_https_errors=True,  # The secure store uses a self-signed certificate.
            **context_options,
        )
        self._contexts.append(context)
        context.set_default_timeout(TIMEOUT_MS)
        context.on("console", self._record_console_message)
        context.on("weberror", lambda web_error: self._record_if_error(True, str(web_error.error)))
        context.on(
            "request",
            lambda request: self._record_if_error(not is_local_url(request.url), request.url),
        )
        page = await context.new_page()
        await page.goto(url, wait_until="domcontentloaded")
        return page

    async def enter_token(self, page: Page, token: str) -> None:
        """Submit `token` through the page's login form."""
        self.expect_error("401")  # The page detects that it needs a token by receiving a 401.
        await page.get_by_label("Token").fill(token)
        await page.keyboard.press("Enter")

    def expect_error(self, substring: str) -> None:
        """Ignore errors that contain `substring`.

        The browser itself logs an error for every non-2xx response and every refused connection, so
        tests that provoke those must call this method.
        """
        self._expected_errors.append(substring)

    def _record_console_message(self, message: ConsoleMessage) -> None:
        # Dashboards poll /readyz, and the browser logs each 503 although the page handles it.
        is_readiness_check = message.location["url"].endswith("/readyz")
        self._record_if_error(message.type == "error" and not is_readiness_check, message.text)

    def _record_if_error(self, is_error: bool, text: str) -> None:
        if is_error:
            self._errors.append(text)

    @property
    def errors(self) -> list[str]:
        """The unexpected page errors and the non-loopback URLs that were requested so far."""
        return [
            error
            for error in self._errors
            if not any(expected in error for expected in self._expected_errors)
        ]

    async def close(self) -> None:
        """Close all of this visitor's pages."""
        for context in self._contexts:
            await context.close()
        self._contexts.clear()


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser() -> AsyncIterator[Browser]:
    """Provide the Chromium instance of this process, and start it on first use."""
    pytest.importorskip("playwright", reason="playwright is not installed")
    if find_chromium() is None:
        pytest.skip(f"Chromium is not installed: looked for {', '.join(EXECUTABLE_NAMES)}")
    async with chromium() as instance:
        yield instance


@pytest_asyncio.fixture(loop_scope="session")
async def visitor(browser: Browser) -> AsyncIterator[Visitor]:
    """Provide a `Visitor`, and fail the test if its pages report unexpected errors."""
    visitor_instance = Visitor(browser)
    try:
        yield visitor_instance
    finally:
        await visitor_instance.close()
    if visitor_instance.errors:
        pytest.fail(
            "the page reported errors:\n" + "\n".join(visitor_instance.errors), pytrace=False
        )
