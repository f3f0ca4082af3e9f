"""Pages as people see them: Debian's Chromium, for tests (a pytest plugin) and for pictures.

    pytest_plugins = ("testkit.browser",)
    pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

    async def test_a_lock_appears(visitor: Visitor, cluster: Cluster) -> None:
        page = await visitor.open(url, phone=True, dark=True)
        await expect(page.get_by_role("row", name="orders")).to_be_visible()

One browser a worker process, which runs on the session's event loop; each visitor is a fresh
context. What a page says in its console as an error, throws, or asks of anybody beyond this machine
fails its test. (Playwright's own fixtures are for its synchronous API, beside which no asyncio test
runs. PYTEST_DONT_REWRITE: tests import this file before pytest does.)
"""

from __future__ import annotations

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
    from playwright.async_api import Browser, BrowserContext, Page

# The first is the same engine without a window's toolbar, which costs as much as the pages do.
NAMES: Final = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
DESKTOP: Final = (1280, 860)
PHONE: Final = (390, 844)
PATIENCE_MS: Final = 20_000.0
# Nothing but this machine can be found, whatever asks: a page, or the browser for itself.
_AT_HOME: Final = (
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1, EXCLUDE [::1]",
    "--no-proxy-server",
)


def program() -> str | None:
    """Where Chromium is, if it is."""
    return next((found for name in NAMES if (found := shutil.which(name))), None)


def is_at_home(url: str) -> bool:
    """Whether asking for `url` stays on this machine."""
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
    """A browser that sees this machine only, until the block is left."""
    from playwright.async_api import async_playwright, expect

    found = program()
    if found is None:
        raise FileNotFoundError(f"none of {', '.join(NAMES)} is installed")
    expect.set_options(timeout=PATIENCE_MS)
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=found, chromium_sandbox=not is_root, args=_AT_HOME
        )
        try:
            yield browser
        finally:
            await browser.close()


async def comes_to_rest(page: Page, lists: str, beat: str) -> None:
    """Return when the page has asked for `beat` three times, and for `lists` not in between."""
    beats = 0
    asked: asyncio.Queue[str] = asyncio.Queue()
    page.on("request", lambda request: asked.put_nowait(urlsplit(request.url).path))
    async with asyncio.timeout(3 * PATIENCE_MS / 1000):
        while beats < 3:
            path = await asked.get()
            beats = 0 if path.startswith(lists) else beats + (path == beat)


def tokens_file(folder: Path, **rights: str) -> str:
    """The flag for a node that knows these tokens: `tokens_file(folder, secret="read")`."""
    entries = [
        {"name": right, "right": right, "sha256": hashlib.sha256(token.encode()).hexdigest()}
        for token, right in rights.items()
    ]
    path = folder / "tokens.json"
    path.write_text(json.dumps(entries))
    return f"--tokens_file={path}"


class Visitor:
    """Somebody with a browser of their own: no cookies, nothing stored, nothing cached."""

    def __init__(self, browser: Browser) -> None:
        self._browser = browser
        self._contexts: list[BrowserContext] = []
        self._expected: list[str] = []
        self._complaints: list[str] = []

    async def open(
        self,
        url: str,
        *,
        dark: bool = False,
        phone: bool = False,
        size: tuple[int, int] | None = None,
        motion: Literal["reduce", "no-preference"] = "no-preference",
        **more: Any,
    ) -> Page:
        """Go to `url`; `more` goes to Browser.new_context."""
        width, height = size or (PHONE if phone else DESKTOP)
        context = await self._browser.new_context(
            viewport={"width": width, "height": height},
            color_scheme="dark" if dark else "light",
            reduced_motion=motion,
            has_touch=phone,
            is_mobile=phone,
            ignore_https_errors=True,  # the secure store makes its own certificate
            **more,
        )
        self._contexts.append(context)
        context.set_default_timeout(PATIENCE_MS)
        context.on("console", lambda said: self._hear(said.type == "error", said.text))
        context.on("weberror", lambda thrown: self._hear(True, str(thrown.error)))
        context.on("request", lambda asked: self._hear(not is_at_home(asked.url), asked.url))
        page = await context.new_page()
        await page.goto(url, wait_until="domcontentloaded")
        return page

    async def show_token(self, page: Page, token: str) -> None:
        """Give it to a page that asks for one."""
        self.expect_error("401")  # which is how the page learns that a token is needed
        await page.get_by_label("Token").fill(token)
        await page.keyboard.press("Enter")

    def expect_error(self, part: str) -> None:
        """What has `part` in it is no fault: the browser itself logs each answer that is no 2xx,
        and each connection that is refused."""
        self._expected.append(part)

    def _hear(self, is_fault: bool, text: str) -> None:
        if is_fault:
            self._complaints.append(text)

    @property
    def complaints(self) -> list[str]:
        """The pages' errors so far, and addresses beyond this machine that they asked."""
        return [c for c in self._complaints if not any(part in c for part in self._expected)]

    async def leave(self) -> None:
        """Close every page."""
        for context in self._contexts:
            await context.close()
        self._contexts.clear()


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser() -> AsyncIterator[Browser]:
    """Chromium, started when the first test of this process asks for it."""
    pytest.importorskip("playwright", reason="playwright is not installed")
    if program() is None:
        pytest.skip(f"no Chromium here: none of {', '.join(NAMES)}")
    async with chromium() as started:
        yield started


@pytest_asyncio.fixture(loop_scope="session")
async def visitor(browser: Browser) -> AsyncIterator[Visitor]:
    """One person's browser; fails the test for what its pages complain of."""
    somebody = Visitor(browser)
    try:
        yield somebody
    finally:
        await somebody.leave()
    if somebody.complaints:
        pytest.fail("the page complains:\n" + "\n".join(somebody.complaints), pytrace=False)
