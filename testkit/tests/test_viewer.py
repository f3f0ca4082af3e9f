"""Browser tests for the HTML page that steps through a recording."""

from __future__ import annotations

import argparse
from dataclasses import replace

import pytest

from testkit import story
from testkit.browser import Visitor
from testkit.visualize import Recording, page, scenarios

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


def record_story(name: str) -> Recording:
    options = argparse.Namespace(heartbeats=False, frames=200)
    return scenarios.record(*story.load_stories()[name], options)


async def test_viewer_escapes_text_and_steps_with_keys_and_slider(visitor: Visitor) -> None:
    title = "</script><b>$data</b>"
    figure_8 = record_story("figure-8")
    tab = await visitor.open("about:blank")
    await tab.set_content(page.render([replace(record_story("mesi"), title=title), figure_8]))
    assert await tab.inner_text("h1") == title

    await tab.get_by_label("Story").select_option(index=1)
    await tab.keyboard.press("ArrowRight")
    assert await tab.locator(".arrow.current text").text_content() == "AppendEntries"
    node2_boxes = tab.locator("tr:nth-child(3) .box")
    assert await node2_boxes.all_inner_texts() == ["follower", "1", "2"]

    await tab.get_by_role("slider").fill(str(len(figure_8.frames) - 1))
    assert await node2_boxes.all_inner_texts() == ["follower", "1", "3", "5"]
    assert await tab.inner_text("#verdict") == figure_8.verdict
