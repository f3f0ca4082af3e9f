"""Tests for the dashboards' charts, in a browser and under the Content Security Policy."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import Page, expect

from nodekit.http.static import DASHBOARD_HEADERS
from testkit.browser import Visitor

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]

INDEX = """<!doctype html><meta charset=utf-8><meta name=viewport content="width=device-width">
<link rel=icon href=page/icon.svg><link rel=stylesheet href=page/page.css><div id=page></div>"""
RECORD = """async (samples) => {
  const { History } = await import("./page/charts.js");
  window.recorded = new History();
  for (const [atS, sources] of samples) {
    Date.now = () => 1e12 + 1000 * atS;
    recorded.record(sources);
  }
  return recorded.points.map(({ values }) => values.acks ?? null);
}"""
DRAW = """async (isShown) => {
  const [{ Chart }, { draw, html }] = await Promise.all(
    [import("./page/charts.js"), import("./page/kit.js")]);
  const series = [{ label: "Acks", value: "acks" }];
  draw(() => isShown && html`
    <${Chart} title="Rates" unit="/s" history=${recorded} series=${series} />`);
}"""


@pytest_asyncio.fixture(loop_scope="session")
async def page(visitor: Visitor) -> AsyncIterator[Page]:
    """Provide an empty page that can load the shared files from below a path prefix."""

    async def index(_: web.Request) -> web.Response:
        return web.Response(text=INDEX, content_type="text/html", headers=dict(DASHBOARD_HEADERS))

    application = web.Application()
    application.router.add_get("/prefix/", index)
    application.router.add_static("/prefix/page", Path(__file__).parents[1] / "dashboard")
    async with TestServer(application) as server:
        page = await visitor.open(str(server.make_url("/prefix/")), phone=True)
        await page.wait_for_load_state()
        yield page


def node(acks: int | None, name: str = "node1", **fields: int) -> dict[str, object]:
    return {name: {"counters": {"acks": acks}, **fields}}


async def test_rates_are_true_or_unknown(page: Page) -> None:
    cases: dict[str, tuple[list[object], list[int | None]]] = {
        "restart": ([(2, node(3)), (3, node(13))], [None, 10]),
        "failover": ([(2, node(900, epoch=2)), (3, node(910, epoch=2))], [None, 10]),
        "new node": (
            [(2, node(120) | node(900, "node2")), (3, node(130) | node(905, "node2"))],
            [None, 15],
        ),
        "lost node": ([(2, {}), (3, node(130)), (4, node(140))], [None, None, 10]),
        "missing counter": ([(2, node(None)), (3, node(130))], [None, 10]),
        "hidden tab": ([(60, node(700)), (61, node(710))], [None, None, 10]),
        "burst": ([(4, node(120)), (4, node(130)), (4, node(140)), (5, node(150))], [10, 10]),
    }
    for name, (samples, rates) in cases.items():
        recorded = await page.evaluate(RECORD, [(0, node(100)), (1, node(110)), *samples])
        assert recorded == [None, 10, *rates], name
    delayed = [(3, node(0, clockMs=0)), (4, node(40, clockMs=4000))]
    assert await page.evaluate(RECORD, delayed) == [None, 10]
    clock_set_back = [(9, node(0)), (10, node(10)), (1, node(20)), (2, node(30))]
    assert await page.evaluate(RECORD, clock_set_back) == [None, 10]


async def test_module_loads_with_an_invalid_browser_language(page: Page) -> None:
    await page.evaluate(
        "void Object.defineProperty(Navigator.prototype, 'language', {value: 'en-US@posix'})"
    )
    assert await page.evaluate(RECORD, []) == []


async def test_history_is_bounded(page: Page) -> None:
    assert len(await page.evaluate(RECORD, [(i / 2, node(i)) for i in range(2000)])) == 601


async def test_chart_follows_pointer_theme_and_size(page: Page) -> None:
    await page.evaluate(RECORD, [(i, node(10 * min(i, 50))) for i in range(61)])
    await page.evaluate(DRAW, True)
    legend, canvas = page.get_by_role("listitem"), page.locator("canvas")
    await expect(page.get_by_role("img", name="Acks: between 0/s and 10/s")).to_be_visible()
    await expect(legend).to_have_text("Acks 0/s")
    await page.get_by_role("img").hover()
    await expect(legend).to_have_text("Acks 10/s")
    await page.mouse.move(0, 500)
    await expect(legend).to_have_text("Acks 0/s")

    session = await page.context.new_cdp_session(page)
    for kind, points, rate in (("touchStart", [{"x": 200, "y": 100}], 10), ("touchEnd", [], 0)):
        await session.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points})
        await expect(legend).to_have_text(f"Acks {rate}/s")

    await page.emulate_media(color_scheme="dark")
    await expect(page.locator(".u-cursor-pt")).to_have_css("border-color", "rgb(90, 165, 224)")
    await page.set_viewport_size({"width": 302, "height": 600})
    await expect(canvas).to_have_css("width", "300px")


async def test_unmounted_chart_is_garbage_collected(page: Page) -> None:
    await page.evaluate(RECORD, [])
    await page.evaluate(DRAW, True)
    await page.evaluate("() => { window.canvas = new WeakRef(document.querySelector('canvas')) }")
    await page.evaluate(DRAW, False)
    await page.evaluate("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
    await page.request_gc()
    assert await page.evaluate("canvas.deref() === undefined")
