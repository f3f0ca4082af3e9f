"""Browser tests for the playground."""

import argparse
import asyncio
import json
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from playwright.async_api import expect

from testkit import story
from testkit.browser import TIMEOUT_MS
from testkit.playground import session
from testkit.playground.protocol import PLAYGROUNDS, list_clicks, load_protocol
from testkit.playground.server import serve
from testkit.visualize import page, scenarios

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

IDLE = "main[aria-busy=false]"
SCREEN = (1366, 768)
LAPTOP = (1366, 650)  # What a browser's window leaves of that screen.
ELECTION = ("Timeout: node1", "Deliver all", "Request: node1", "Deliver all", "Crash: node4")
FIND_LAYOUT_PROBLEMS = """() => {
  const problems = [];
  const measure = (selector) => [...document.querySelectorAll(selector)].map(
    (element) => [element.textContent, element.getBoundingClientRect()]);
  const [[, panel]] = measure("#description");
  if (document.documentElement.scrollHeight > innerHeight) problems.push("the page is too tall");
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


async def read_state(tab):
    await tab.wait_for_selector(IDLE)
    return [await tab.text_content(part) for part in ("#map", "#table", "#position", "#time")]


async def list_stored_runs(tab):
    """Return the length of each run in the menu, newest first."""
    labels = await tab.locator("#archive option:enabled").all_text_contents()
    return [int(label.split()[-2]) for label in labels]


async def open_with_steps(visitor, url, name, steps, **options):
    """Open a playground in a tab that has stored `steps`, and wait for the replay."""
    tab = await visitor.open(f"{url}#{name}", **options)
    await tab.wait_for_selector(IDLE)
    await tab.evaluate("(item) => sessionStorage.setItem(...item)", [name, json.dumps(steps)])
    await tab.reload()
    await tab.wait_for_selector(IDLE)
    return tab


async def reload_and_hold_replay(tab, step_count):
    """Reload, and return the route of the request that replays step `step_count`, unanswered."""
    held = asyncio.get_running_loop().create_future()

    async def hold(route):
        if len(route.request.post_data_json) == step_count and not held.done():
            held.set_result(route)
        else:
            await route.fallback()

    await tab.route("**/play/*", hold)
    await tab.reload()
    return await asyncio.wait_for(held, TIMEOUT_MS / 1000)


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
    paused = await read_state(tab)
    await save_and_replay(tab)
    await tab.reload()
    assert await read_state(tab) == paused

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


async def test_link_works_again_after_the_server_has_restarted(visitor):
    async with serve(0) as address:
        tab = await visitor.open(address)
        await click(tab, *ELECTION)
        expected = await read_state(tab)
    visitor.expect_error("net::ERR_")
    await tab.get_by_role("link", name="Cache").click()
    await expect(tab.locator("#status")).to_contain_text("does not respond")
    async with serve(urlsplit(address).port or 0):
        await tab.get_by_role("link", name="Cache").click()
        await expect(tab.locator("h1")).to_have_text("Playground: Cache")
        await tab.get_by_role("link", name="Raft").click()
        await expect(tab.locator("h1")).to_have_text("Playground: Raft")
        assert await read_state(tab) == expected


@pytest.mark.parametrize("step_count", [0, 1, 3, len(ELECTION)])
async def test_run_survives_an_interrupted_replay(visitor, url, step_count):
    visitor.expect_error("net::ERR_")
    tab = await visitor.open(url)
    await click(tab, *ELECTION)
    expected = await read_state(tab)
    for route in [await reload_and_hold_replay(tab, step_count) for _ in range(2)]:
        await route.abort()
    await expect(tab.locator("#status")).to_contain_text("does not respond")
    await tab.reload()
    assert await read_state(tab) == expected


async def test_stopped_replay_can_be_retried_or_left(visitor, url):
    visitor.expect_error("net::ERR_")
    tab = await visitor.open(url)
    await click(tab, *ELECTION)
    expected = await read_state(tab)
    await (await reload_and_hold_replay(tab, 3)).abort()
    await expect(tab.locator("#status")).to_contain_text("stopped at step 3 of 5")
    await expect(tab.get_by_role("button", name="Crash: node1")).to_be_disabled()
    await click(tab, "Retry")
    assert await read_state(tab) == expected

    route = await reload_and_hold_replay(tab, 3)
    await tab.get_by_role("link", name="Cache").click()
    await route.fallback()
    await click(tab, "Read: nodeA")
    await tab.get_by_role("link", name="Raft").click()
    await expect(tab.locator("h1")).to_have_text("Playground: Raft")
    assert await read_state(tab) == expected


async def test_run_survives_while_a_bug_in_a_core_stops_its_replay(visitor, monkeypatch):
    visitor.expect_error("400")
    steps = [["campaign", 3], ["campaign", 2], ["crash", 5], ["crash", 4]]
    with monkeypatch.context() as patch:
        patch.setattr("lock_manager.core.raft.quorum.has_majority", lambda *_: True)
        async with serve(0) as address:
            tab = await open_with_steps(visitor, address, "lock", steps, size=LAPTOP)
            await expect(tab.get_by_role("alert")).to_contain_text("InvariantError")
            await expect(tab.locator("#status")).to_contain_text("stopped at step 3 of 4")
            assert await tab.evaluate(FIND_LAYOUT_PROBLEMS) == []
            await click(tab, "Continue from here", "Go back", "Crash: node1")
            assert await list_stored_runs(tab) == [2, 4]
    async with serve(urlsplit(address).port or 0):
        await tab.reload()
        await tab.wait_for_selector(IDLE)
        await tab.get_by_label("Stored runs").select_option(index=2)
        await expect(tab.locator("#event")).to_have_text("node4 crashes")


async def test_start_over_and_go_back_lose_nothing(visitor, url):
    tab = await visitor.open(url)
    await click(tab, *ELECTION)
    expected = await read_state(tab)
    await click(tab, "Start over", "Crash: node2")
    await tab.reload()
    await click(tab, "Go back", "Go back")
    assert await read_state(tab) == expected

    await click(tab, "Go back", "Go back", "Crash: node3")
    assert await list_stored_runs(tab) == [4, 1, 5]
    await tab.get_by_label("Stored runs").focus()
    for event in ("node2 crashes", "node4 crashes"):
        await tab.keyboard.press("ArrowDown")
        await expect(tab.locator("#event")).to_have_text(event)
    assert await read_state(tab) == expected


async def test_each_tab_keeps_its_run_also_after_it_is_closed(visitor, url):
    first = await visitor.open(url)
    await click(first, *ELECTION)
    second = await first.context.new_page()
    await second.goto(url)
    assert await read_state(second) == await read_state(first)
    await click(first, "Crash: node2", "Crash: node3")
    await click(second, "Start over", "Crash: node5")
    states = [await read_state(tab) for tab in (first, second)]
    for tab, expected in zip((first, second), states, strict=True):
        await tab.reload()
        assert await read_state(tab) == expected
        await tab.close()

    third = await first.context.new_page()
    await third.goto(url)
    assert await read_state(third) == states[1]
    await third.get_by_label("Stored runs").select_option(index=2)
    assert await read_state(third) == states[0]


async def test_archive_drops_its_oldest_run_and_ignores_invalid_values(visitor, url):
    tab = await visitor.open(url)
    await tab.wait_for_selector(IDLE)
    await tab.evaluate("""() => {
      for (let age = 1; age <= 100; age++) {
        const steps = [["propose", 1, `${age}`], ...Array(age).fill(["stabilize"])];
        localStorage.setItem(`lock-run-${age}`, JSON.stringify({ steps, changedMs: -age }));
      }
      localStorage.setItem("lock-run-invalid", "{");
      localStorage.setItem("lock", "[1]");
      sessionStorage.setItem("lock", "[[");
    }""")
    await tab.reload()
    await click(tab, "Crash: node1")
    assert await list_stored_runs(tab) == list(range(1, 101))


@pytest.mark.parametrize(
    "fault",
    [
        "Storage.prototype.setItem = () => { throw new DOMException('', 'QuotaExceededError'); }",
        """for (const name of ["sessionStorage", "localStorage"]) Object.defineProperty(
          window, name, { get() { throw new DOMException("", "SecurityError"); } })""",
    ],
    ids=["full", "denied"],
)
async def test_playground_works_and_warns_without_storage(visitor, url, fault):
    tab = await visitor.open("about:blank", size=LAPTOP)
    await tab.add_init_script(fault)
    await tab.goto(url)
    await click(tab, "Next task", *ELECTION)
    expected = await read_state(tab)
    await click(tab, "Start over", "Go back")
    assert await read_state(tab) == expected
    await expect(tab.locator("#status")).to_contain_text("save it as a story")
    assert await tab.evaluate(FIND_LAYOUT_PROBLEMS) == []
    await save_and_replay(tab)
    async with tab.expect_event("dialog") as prompt:
        await tab.close(run_before_unload=True)
    await (await prompt.value).dismiss()


@pytest.mark.parametrize("size", [SCREEN, LAPTOP])
@pytest.mark.parametrize(
    ("name", "steps"),
    [
        (
            "lock",
            [
                *[["campaign", 1]] * 10,  # Terms of two digits make the entries wider.
                ["stabilize"],
                *(["propose", 1, f"acquire lock-{number}"] for number in range(1, 15)),
                ["stabilize"],
                *(["cut", a, b] for a in range(1, 6) for b in range(a + 1, 6)),
                ["campaign", 3],
            ],
        ),
        (
            "queue",
            [
                *(["produce", 0, f"m{number}"] for number in range(1, 41)),
                ["settle"],
                *(["cut_both", a, b] for a, b in ((0, 1), (0, 2), (1, 2))),
                ["wait", 1000],
            ],
        ),
    ],
    ids=["lock", "queue"],
)
async def test_long_logs_and_partitions_fit_the_screen(visitor, url, name, steps, size):
    tab = await open_with_steps(visitor, url, name, steps, size=size)
    assert await tab.evaluate(FIND_LAYOUT_PROBLEMS) == []
    await expect(tab.locator("#table tr:nth-child(2) .box").last).to_be_in_viewport()
    recording = await save_and_replay(tab)
    tab = await visitor.open("about:blank", size=size)
    await tab.set_content(page.render([recording]))
    await tab.keyboard.press("End")
    assert await tab.evaluate(FIND_LAYOUT_PROBLEMS) == []


async def test_arrow_keys_step_after_a_click_anywhere(visitor, url):
    tab = await visitor.open(url)
    await click(tab, "Timeout: node1", "Deliver next")
    for target in ("#listing", "#speed", "#slider", "#diagram", "#table th", "#next-task", "h1"):
        await tab.locator(target).last.click()
        for key, position in (("End", "3 / 3"), ("ArrowLeft", "2 / 3"), ("ArrowRight", "3 / 3")):
            await tab.keyboard.press(key)
            assert await tab.inner_text("#position") == position, target
