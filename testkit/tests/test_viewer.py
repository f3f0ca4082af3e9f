"""Browser tests for the HTML page that steps through a recording."""

import argparse
from dataclasses import replace
from functools import cache

import pytest

from testkit import story
from testkit.browser import PHONE_VIEWPORT, Visitor
from testkit.visualize import Recording, page, scenarios

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


@cache
def record_story(name: str, *, traced: bool = False) -> Recording:
    options = argparse.Namespace(heartbeats=False, frames=200, html=traced)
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


FIND_LAYOUT_PROBLEMS = """(mustFit) => {
  const [menu, slider, diagram] = ["recordings", "slider", "diagram"].map(
    (id) => document.getElementById(id));
  const problems = [];
  let labelCount = 0;
  for (const option of menu.options) {
    option.selected = true;
    menu.onchange();
    for (let frame = 0; frame <= slider.max; frame++) {
      slider.value = frame;
      slider.oninput();
      const report = (text) => problems.push(`${option.text}, step ${frame + 1}: ${text}`);
      const bounds = diagram.getBoundingClientRect();
      const labels = [...diagram.querySelectorAll("text")].map(
        (label) => [label.textContent, label.getBoundingClientRect()]);
      labelCount += labels.length;
      labels.forEach(([text, a], index) => {
        if (a.left < bounds.left || a.right > bounds.right) report(`${text} is cut off`);
        for (const [other, b] of labels.slice(index + 1)) {
          if (a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom) {
            report(`${text} overlaps ${other}`);
          }
        }
      });
      if (diagram.querySelector(".current line") && !diagram.querySelector(".current text")) {
        report("the delivered message has no label");
      }
      if (document.documentElement.scrollWidth > innerWidth) report("the page is too wide");
      if (!mustFit) continue;
      if (document.documentElement.scrollHeight > innerHeight) report("the page is too tall");
      for (const part of document.querySelectorAll("#nodes, #description, .boxes")) {
        if (part.scrollHeight > part.clientHeight || part.scrollWidth > part.clientWidth) {
          report(`${part.id || part.className} must be scrolled`);
        }
      }
      const listing = document.getElementById("listing");
      if (listing.offsetParent && listing.clientHeight < 150) report("too little code is visible");
    }
  }
  return [problems, labelCount];
}"""


@pytest.mark.parametrize("size", [PHONE_VIEWPORT, (1366, 768), (1366, 650)])
async def test_every_step_of_every_story_fits(visitor: Visitor, size: tuple[int, int]) -> None:
    recordings = [record_story(name, traced=True) for name in story.load_stories()]
    tab = await visitor.open("about:blank", size=size)
    await tab.set_content(page.render(recordings))
    problems, label_count = await tab.evaluate(FIND_LAYOUT_PROBLEMS, size != PHONE_VIEWPORT)
    assert problems == []
    assert label_count > 1_000


async def test_code_is_marked_and_other_functions_can_be_selected(visitor: Visitor) -> None:
    tab = await visitor.open("about:blank#mesi")
    await tab.set_content(page.render([record_story("lru"), record_story("mesi", traced=True)]))
    await tab.keyboard.press("ArrowRight")
    assert "E.LOAD: (S.IS_D" in await tab.inner_text("#table-rows")
    assert await tab.locator("#listing mark", has_text="Event.LOAD").count() == 1
    await tab.get_by_label("Function").select_option(label="CacheController.submit")
    assert (await tab.inner_text("#listing")).startswith("def submit(")


async def test_arrow_keys_step_from_the_code_and_the_menus(visitor: Visitor) -> None:
    recordings = [record_story(name, traced=True) for name in ("lru", "election", "mesi")]
    tab = await visitor.open("about:blank")
    await tab.set_content(page.render(recordings))
    await tab.get_by_label("Story").focus()
    for recording in recordings[1:]:
        await tab.keyboard.press("ArrowDown")
        assert await tab.inner_text("h1") == recording.title
    for frame, target in enumerate(("#recordings", "#listing", "#functions"), 1):
        await tab.locator(target).focus()
        await tab.keyboard.press("ArrowRight")
        assert await tab.get_by_role("slider").input_value() == str(frame)
    assert await tab.inner_text("h1") == recordings[-1].title


async def test_failure_without_messages_opens_at_its_last_step(visitor: Visitor) -> None:
    recording = Recording("Access", failure="A deny rule must win.\n  <b>got</b> allow")
    for event in ("first", "last"):
        recording.frame(event, {"ann": {"rules": (), "result": event}})
    tab = await visitor.open("about:blank")
    await tab.set_content(page.render([Recording("Passed"), recording]))
    assert await tab.get_by_role("alert").inner_text() == recording.verdict
    assert await tab.inner_text("#event") == "last"
    assert await tab.locator("#diagram").is_hidden()
