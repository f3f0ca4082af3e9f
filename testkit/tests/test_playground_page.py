"""Browser tests for the playground."""

from __future__ import annotations

import argparse

import pytest
import pytest_asyncio
from playwright.async_api import expect

from testkit import story
from testkit.playground.server import serve
from testkit.visualize import scenarios

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

IDLE = "main[aria-busy=false]"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def url():
    async with serve(0) as address:
        yield address


async def click(tab, *labels):
    for label in labels:
        await tab.get_by_role("button", name=label, exact=True).click()
        await tab.wait_for_selector(IDLE)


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

    async with tab.expect_download() as download:
        await click(tab, "Save as a story")
    (saved,) = story.read_saved_stories(await (await download.value).path())
    recording = scenarios.record(*saved, argparse.Namespace(heartbeats=False, frames=500))
    assert recording.failure == ""
    assert (await tab.inner_text("#position")).endswith(f"/ {len(recording.frames)}")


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
