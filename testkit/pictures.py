"""Take the dashboard screenshots for the manuals: `python -m testkit.pictures [SERVICE...]`.

This command runs the demo with background load (`scripts/demo.sh --stay`) for one minute. It then
saves each dashboard in light and dark mode, as docs/pictures/SERVICE.webp and SERVICE-dark.webp.
Clusters that were not already running are stopped afterward.
"""

from __future__ import annotations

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

ROOT: Final = Path(__file__).resolve().parent.parent
OUTPUT_DIR: Final = ROOT / "docs" / "pictures"
TOKEN: Final = "token-admin-123"  # A public demo token that is accepted only on loopback.
VIEWPORT: Final = (1280, 800)
WEBP_QUALITY: Final = 55  # About 50 kB per image, with text that is still sharp.
TRANSITION_MS: Final = 500  # Time for the color transition to finish.
WARMUP_S: Final = 60.0  # Time for the charts to collect data.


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
    screenshots = {}
    async with chromium() as browser:
        visitor = Visitor(browser)
        pages = {}
        for service, url in urls.items():
            pages[service] = await visitor.open(url, size=VIEWPORT)
            await PAGE_SETUP[service](pages[service])
        await asyncio.sleep(WARMUP_S)
        for service, page in pages.items():
            await page.bring_to_front()
            for scheme in COLOR_SCHEMES:
                await page.emulate_media(color_scheme=scheme)
                await page.wait_for_timeout(TRANSITION_MS)
                name = service if scheme == "light" else f"{service}-{scheme}"
                screenshots[name] = await _capture_webp(page)
        await visitor.close()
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


def main(services: Sequence[str]) -> int:
    """Take the screenshots of `services`, or of all services, and return the exit code."""
    requested_services = services or ["all"]
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    for service in requested_services:
        demo = subprocess.Popen(
            [ROOT / "scripts" / "demo.sh", service, "--stay"],
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            assert demo.stdout is not None
            urls = _read_dashboard_urls(demo.stdout)
            for name, picture in asyncio.run(take_screenshots(urls)).items():
                path = OUTPUT_DIR / f"{name}.webp"
                path.write_bytes(picture)
                print(f"{path.relative_to(ROOT)}  {len(picture) // 1000} kB")
        finally:
            os.killpg(demo.pid, signal.SIGINT)
            demo.communicate()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
