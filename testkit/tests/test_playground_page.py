"""Browser tests for the playground."""

import argparse

import pytest
import pytest_asyncio
from playwright.async_api import expect

from testkit import story
from testkit.playground import session
from testkit.playground.protocol import PLAYGROUNDS, list_clicks, load_protocol
from testkit.playground.server import serve
from testkit.visualize import page, scenarios

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

IDLE = "main[aria-busy=false]"
LAPTOP = (1366, 680)
FIND_LAYOUT_PROBLEMS = """() => {
  const problems = [];
  const measure = (selector) => [...document.querySelectorAll(selector)].map(
    (element) => [element.textContent, element.getBoundingClientRect()]);
  const [[, panel]] = measure("#description");
  if (panel.bottom + scrollY > innerHeight) problems.push("the explanation is below the fold");
  for (const [text, box] of measure("#status, #event, #notes li")) {
    if (box.bottom > panel.bottom) problems.push(`${text} is cut off`);
  }
  if (document.documentElement.scrollWidth > innerWidth) problems.push("the page is too wide");
  const [[, figure]] = measure("#figure");
  const labels = figure.width ? measure("#figure :is(.label rect, .key, .summary, .count)") : [];
  labels.forEach(([, a], index) => {
    if (a.left < figure.left || a.right > figure.right) problems.push("a label is cut off");
    for (const [, b] of labels.slice(index + 1)) {
      if (a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom) {
        problems.push("two labels overlap");
      }
    }
  });
  return problems;
}"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def url():
    async with serve(0) as address:
        yield address


async def click(tab, *labels):
    for label in labels:
        await tab.get_by_role("button", name=label, exact=True).click()
        await tab.wait_for_selector(IDLE)


async def save_and_replay(tab):
    async with tab.expect_download() as download:
        await click(tab, "Save as a story")
    (saved,) = story.read_saved_stories(await (await download.value).path())
    options = argparse.Namespace(heartbeats=False, frames=scenarios.MAX_STORY_FRAMES)
    recording = scenarios.record(*saved, options)
    assert recording.failure == ""
    assert (await tab.inner_text("#position")).endswith(f"/ {len(recording.frames)}")
    return recording


async def select_top_speed(tab):
    await tab.wait_for_selector(IDLE)
    await tab.get_by_role("slider", name="Speed").press("End")


@pytest.mark.parametrize(
    ("service", "node", "peer", "request_clicks", "timeout"),
    [
        (
            "lock",
            "node1",
            "node2",
            ["Timeout: node1", "Deliver all", "Request: node1"],
            "Timeout: node2",
        ),
        ("queue", "nodeA", "nodeB", ["Produce: nodeA"], "Fire a timeout"),
        ("cache", "nodeA", "home", ["Write: nodeA"], "Fire a timeout"),
        ("secure", "A", "B", ["Write: A"], "Fire a timeout"),
    ],
)
async def test_every_control_works_on_a_phone_and_the_story_replays(
    visitor, url, service, node, peer, request_clicks, timeout
):
    tab = await visitor.open(f"{url}#{service}", phone=True, motion="reduce")
    await click(tab, *request_clicks, "Deliver next")
    await expect(tab.locator("#event")).to_contain_text(f"{node} → {peer}")
    await expect(tab.locator("#listing mark").first).to_be_visible()

    before = await tab.inner_text("main")
    await click(tab, "Drop next", "Go back")
    assert await tab.inner_text("main") == before
    await click(tab, "Drop next")
    await expect(tab.locator("#notes .lost")).to_have_count(1)
    position = await tab.inner_text("#position")
    await click(tab, timeout)
    assert await tab.inner_text("#position") != position

    await click(tab, f"Cut the link between {node} and {peer}", f"Crash: {node}")
    await expect(tab.locator("#map .link.cut, #map .node.down")).to_have_count(2)
    await click(tab, f"Heal the link between {node} and {peer}", f"Restart: {node}")
    await expect(tab.locator("#map .link.cut, #map .node.down")).to_have_count(0)
    assert await tab.evaluate("document.documentElement.scrollWidth") == 390
    await save_and_replay(tab)


@pytest.mark.parametrize("name", PLAYGROUNDS)
async def test_tasks_can_be_followed_with_the_explanation_on_a_laptop_screen(visitor, url, name):
    tab = await visitor.open(f"{url}#{name}", size=LAPTOP, motion="reduce")
    for number, task in enumerate(load_protocol(name).tasks):
        if number:
            await click(tab, "Next task")
        await expect(tab.locator("#task")).to_contain_text(task.replace("[", "").replace("]", ""))
        for button in list_clicks(task):
            await click(tab, button)
            assert await tab.evaluate(FIND_LAYOUT_PROBLEMS) == [], button
    await expect(tab.get_by_role("alert")).to_be_hidden()


async def test_largest_ring_fits_a_laptop_screen(visitor, url):
    tab = await visitor.open(f"{url}#ring", size=LAPTOP)
    await click(tab, *["Add a node"] * 3)
    await expect(tab.get_by_role("button", name="Add a node")).to_be_disabled()
    for button in ("Virtual nodes: 128", "Remove: nodeA", "Add a node", "Virtual nodes: 1"):
        await click(tab, button)
        assert await tab.evaluate(FIND_LAYOUT_PROBLEMS) == [], button


@pytest.mark.parametrize(
    ("name", "click_count", "selector", "expected"),
    [
        ("deadlock", 4, ".edge.cycle", ["✕ disk", "tape"]),
        ("ring", 2, ".queue.moved", ["orders B→C", "refunds B→C"]),
    ],
)
async def test_figure_shows_the_change_on_a_phone_and_in_the_saved_story(
    visitor, url, name, click_count, selector, expected
):
    tab = await visitor.open(f"{url}#{name}", phone=True, dark=True)
    await click(tab, *list_clicks(load_protocol(name).tasks[0])[:click_count])
    assert sorted(await tab.locator(selector).all_text_contents()) == sorted(expected)
    assert await tab.evaluate("document.documentElement.scrollWidth") == 390
    recording = await save_and_replay(tab)

    tab = await visitor.open("about:blank")
    await tab.set_content(page.render([recording]))
    await expect(tab.locator(selector)).to_have_count(0)
    await tab.keyboard.press("End")
    assert sorted(await tab.locator(selector).all_text_contents()) == sorted(expected)


async def test_play_works_with_clicks_pause_undo_reload_and_saving(visitor, url):
    tab = await visitor.open(url, size=LAPTOP)
    await expect(tab.locator("#map .timer")).to_have_count(5)
    await select_top_speed(tab)
    await click(tab, "Play")
    leader = tab.locator("#map .node", has_text="leader")
    await expect(leader).to_contain_text("node1")

    # A click counts although the page is redrawn between the press and the release.
    await tab.get_by_role("button", name="Crash: node1").hover()
    await tab.mouse.down()
    await expect(tab.locator("#position")).not_to_have_text(await tab.inner_text("#position"))
    await tab.mouse.up()
    await expect(tab.locator("#map .node.down")).to_have_count(1)
    await expect(leader).to_have_count(1)
    await expect(tab.locator("#map .timer")).to_have_count(3)

    await click(tab, "Pause")
    paused = [await tab.text_content(part) for part in ("#map", "#table", "#position", "#time")]
    await save_and_replay(tab)
    await tab.reload()
    await tab.wait_for_selector(IDLE)
    for part, text in zip(("#map", "#table", "#position", "#time"), paused, strict=True):
        assert await tab.text_content(part) == text

    await click(tab, "Go back")
    await expect(tab.locator("#event")).to_have_text("node1 crashes")
    await click(tab, "Go back")
    await expect(leader).to_contain_text("node1")
    await click(tab, "Play", "Earlier")
    await expect(tab.locator("#run")).to_have_text("Play")


async def test_play_stops_at_its_limit_and_clicks_still_work(visitor, url, monkeypatch):
    monkeypatch.setattr(session, "MAX_PLAY_MS", 333)
    tab = await visitor.open(url)
    await select_top_speed(tab)
    await click(tab, "Play")
    await expect(tab.locator("#status")).to_contain_text("time limit")
    await expect(tab.locator("#run")).to_be_disabled()
    await expect(tab.locator("#time")).to_have_text("333 ms")
    await click(tab, "Crash: node1")
    await expect(tab.locator("#map .node.down")).to_have_count(1)


async def test_quick_clicks_survive_a_reload_and_a_change_of_protocol(visitor, url):
    tab = await visitor.open(url)
    await click(tab, "Timeout: node1")
    deliver = tab.get_by_role("button", name="Deliver next")
    await deliver.evaluate("button => { for (let i = 0; i < 6; i++) button.click(); }")
    await expect(tab.locator("#position")).to_have_text("8 / 8")
    await tab.get_by_role("link", name="Cache").click()
    await expect(tab.locator("h1")).to_have_text("Playground: Cache")
    await tab.reload()
    await tab.get_by_role("link", name="Raft").click()
    await expect(tab.locator("#map .node").first).to_contain_text("leader")
    await click(tab, "Earlier")
    await expect(deliver).to_be_disabled()
    await click(tab, "Start over")
    await expect(tab.locator("#position")).to_have_text("1 / 1")


async def test_stopped_server_is_reported(visitor):
    async with serve(0) as address:
        tab = await visitor.open(address)
        await tab.wait_for_selector(IDLE)
    visitor.expect_error("net::ERR_")
    await click(tab, "Crash: node1")
    await expect(tab.locator("#status")).to_contain_text("does not respond")
    async with tab.expect_event("requestfailed"):
        await click(tab, "Play")
    await expect(tab.locator("#run")).to_have_text("Play")
