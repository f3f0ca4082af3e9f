"""Take the screenshots for the manuals: `python -m testkit.pictures [SERVICE...]`.

This command runs the demo with background load (`scripts/demo.sh --stay`) for one minute. It then
saves each dashboard in light and dark mode, as docs/pictures/SERVICE.webp and SERVICE-dark.webp.
Clusters that were not already running are stopped afterward.

The name `playground` selects the pictures of the playground and the story viewer, which need no
cluster.
"""

import argparse
import asyncio
import base64
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import IO, Final, Literal

from playwright.async_api import Page

from testkit.browser import Visitor, chromium
from testkit.playground.protocol import list_clicks, load_protocol
from testkit.playground.server import serve
from testkit.story import load_stories
from testkit.visualize import scenarios
from testkit.visualize.page import render
from testkit.visualize.recording import MAX_FRAMES

ROOT: Final = Path(__file__).resolve().parent.parent
OUTPUT_DIR: Final = ROOT / "docs" / "pictures"
TOKEN: Final = "token-admin-123"  # A public demo token that is accepted only on loopback.
VIEWPORT: Final = (1280, 800)
DASHBOARD_VIEWPORT: Final = (1280, 1000)  # Tall enough for the tables below the charts.
WEBP_QUALITY: Final = 55  # About 50 kB per image, with text that is still sharp.
TRANSITION_MS: Final = 500  # Time for the color transition to finish.
WARMUP_S: Final = 65.0  # Time for the charts to fill their shortest time axis.
# node5 misses an entry and starts an election, and node2 denies it the vote.
PLAYGROUND_CLICKS: Final = (
    "Timeout: node1",
    "Deliver all",
    "Request: node1",
    "Deliver all",
    "Crash: node4",
    "Cut the link between node1 and node5",
    "Request: node1",
    "Deliver next",
    "Timeout: node5",
    "Deliver: node5 to node2",
)
# For the other pictured playgrounds, how many clicks of the first task to make.
TASK_CLICK_COUNTS: Final = {"deadlock": 4, "ring": 1}
STORY, STORY_FRAME = "figure-8", 40


async def _log_in(page: Page) -> None:
    await page.get_by_label("Token").fill(TOKEN)
    await page.keyboard.press("Enter")


async def _no_setup(_: Page) -> None:
    pass


PAGE_SETUP: Final[dict[str, Callable[[Page], Awaitable[None]]]] = {
    "lock": _no_setup,
    "queue": _no_setup,
    "cache": _no_setup,
    "secure": _log_in,
}


COLOR_SCHEMES: Final[tuple[Literal["light", "dark"], ...]] = ("light", "dark")


async def take_screenshots(urls: dict[str, str]) -> dict[str, bytes]:
    """Return a light and a dark WebP screenshot of each dashboard, keyed by file stem."""
    screenshots: dict[str, bytes] = {}
    async with chromium() as browser:
        visitor = Visitor(browser)
        pages = {}
        for service, url in urls.items():
            pages[service] = await visitor.open(url, size=DASHBOARD_VIEWPORT)
            await PAGE_SETUP[service](pages[service])
        await asyncio.sleep(WARMUP_S)
        for service, page in pages.items():
            await page.bring_to_front()
            screenshots |= await _capture_schemes(page, service)
        await visitor.close()
    return screenshots


async def _open_playground(visitor: Visitor, url: str, clicks: Sequence[str]) -> Page:
    page = await visitor.open(url, size=VIEWPORT, motion="reduce")
    for label in clicks:
        await page.get_by_role("button", name=label, exact=True).click()
        await page.wait_for_selector("main[aria-busy=false]")
    await page.mouse.move(0, 0)
    return page


async def take_viewer_screenshots() -> dict[str, bytes]:
    """Return screenshots of the playground and of a story, keyed by file stem."""
    async with chromium() as browser, serve(0) as url:
        visitor = Visitor(browser)
        page = await _open_playground(visitor, url, PLAYGROUND_CLICKS)
        screenshots = await _capture_schemes(page, "playground")
        for name, count in TASK_CLICK_COUNTS.items():
            clicks = list_clicks(load_protocol(name).tasks[0])[:count]
            page = await _open_playground(visitor, f"{url}#{name}", clicks)
            screenshots[f"playground-{name}"] = await _capture_webp(page)

        options = argparse.Namespace(heartbeats=False, frames=MAX_FRAMES, html=True)
        page = await visitor.open("about:blank", size=VIEWPORT)
        await page.set_content(render([scenarios.record(*load_stories()[STORY], options)]))
        await page.get_by_role("slider").fill(str(STORY_FRAME))
        await page.get_by_role("slider").blur()
        screenshots["story"] = await _capture_webp(page)
        await visitor.close()
    return screenshots


async def _capture_schemes(page: Page, name: str) -> dict[str, bytes]:
    screenshots = {}
    for scheme in COLOR_SCHEMES:
        await page.emulate_media(color_scheme=scheme)
        await page.wait_for_timeout(TRANSITION_MS)
        screenshots[name if scheme == "light" else f"{name}-{scheme}"] = await _capture_webp(page)
    return screenshots


async def _capture_webp(page: Page) -> bytes:
    # Playwright's screenshot API supports only PNG and JPEG, which are twice as large.
    session = await page.context.new_cdp_session(page)
    response = await session.send(
        "Page.captureScreenshot", {"format": "webp", "quality": WEBP_QUALITY}
    )
    return base64.b64decode(response["data"])


def _read_dashboard_urls(lines: IO[str]) -> dict[str, str]:
    """Read the demo's output until the load has started, and return each dashboard's URL."""
    urls = {}
    for line in lines:
        fields = line.split()
        if len(fields) == 2 and fields[0] in PAGE_SETUP and fields[1].startswith("http"):
            urls[fields[0]] = fields[1]
        # The demo prints this hint once the load has started.
        if line.startswith(("Ctrl-C", "Press Ctrl-C")):
            return urls
    raise SystemExit("error: the demo exited early; run ./scripts/demo.sh to see why")


def _save(screenshots: dict[str, bytes]) -> None:
    for name, picture in screenshots.items():
        path = OUTPUT_DIR / f"{name}.webp"
        path.write_bytes(picture)
        print(f"{path.relative_to(ROOT)}  {len(picture) // 1000} kB")


def main(services: Sequence[str]) -> int:
    """Take the screenshots of `services`, or of all services, and return the exit code."""
    requested_services = services or ["playground", "all"]
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    for service in requested_services:
        if service == "playground":
            _save(asyncio.run(take_viewer_screenshots()))
            continue
        demo = subprocess.Popen(
            [ROOT / "scripts" / "demo.sh", service, "--stay"],
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            assert demo.stdout is not None
            urls = _read_dashboard_urls(demo.stdout)
            _save(asyncio.run(take_screenshots(urls)))
        finally:
            os.killpg(demo.pid, signal.SIGINT)
            demo.communicate()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
