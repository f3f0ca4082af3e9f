"""Browser tests of the dashboard, as served by a follower in a cluster that requires tokens."""

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from lock_support.cluster import LockCluster, make_cluster
from testkit.browser import PHONE_VIEWPORT, Visitor, tokens_file, wait_until_idle
from testkit.cluster import Reply, until

if TYPE_CHECKING:
    from playwright.async_api import Page

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]

TOKEN = "an-operator"
LONG_NAME = "W" * 100
NAMES_FIT_JS = """clients => clients.every((client) =>
    client.querySelector("text").getBBox().width < client.querySelector("rect").getBBox().width)"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LockCluster]:
    directory = tmp_path_factory.mktemp("locks")
    tokens = tokens_file(directory, **{TOKEN: "admin"})
    async with make_cluster(directory, extra_flags=(tokens,), token=TOKEN) as cluster:
        yield cluster


async def open_dashboard(
    visitor: Visitor, cluster: LockCluster, **options: Any
) -> tuple[Page, int]:
    """Open the dashboard of a follower, and return the page and the leader's index."""
    from playwright.async_api import expect

    leader = await cluster.leader()
    page = await visitor.open(cluster.url((leader + 1) % cluster.size, "/"), **options)
    await visitor.enter_token(page, TOKEN)
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()
    return page, leader


async def acquire(
    cluster: LockCluster, leader: int, client: str, lock: str, **fields: Any
) -> Reply:
    body = {"client_id": client, "lock_name": lock, "ttl_ms": 600_000, **fields}
    return await cluster.request(leader, "/acquire", body)


async def test_shows_nodes_locks_waits_and_deadlock(visitor: Visitor, cluster: LockCluster) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    nodes = page.get_by_role("table", name="nodes").locator("tbody tr")
    await expect(nodes).to_have_count(3)
    leader_row = nodes.filter(has_text=f"node{leader + 1}")
    await expect(leader_row).to_contain_text("Leader")
    await expect(leader_row).to_contain_text("up to date")

    await acquire(cluster, leader, "ann", "orders")
    await acquire(cluster, leader, "<b>bob</b>", "customers")
    waiting = asyncio.create_task(acquire(cluster, leader, "<b>bob</b>", "orders", wait_ms=60_000))
    row = page.get_by_role("row", name="orders")
    await expect(row).to_contain_text("ann")
    await expect(row).to_contain_text("10 min left")
    await expect(row).to_contain_text("<b>bob</b>")  # HTML in a name is escaped.
    edge_list = page.get_by_role("listitem").filter(has_text="waits for")
    await expect(edge_list).to_have_text("<b>bob</b> waits for ann (orders)")

    rejected = await acquire(cluster, leader, "ann", "customers", wait_ms=60_000)
    assert rejected.json["status"] == "deadlock"
    await expect(page.get_by_role("alert")).to_contain_text("Deadlock detected")
    await expect(page.get_by_role("alert")).to_contain_text("ann requested customers")
    await expect(page.locator("svg .client.lit")).to_have_count(2)
    later_page, _ = await open_dashboard(visitor, cluster)
    await expect(later_page.get_by_role("alert")).to_have_text(
        await page.get_by_role("alert").inner_text()
    )
    await expect(later_page.locator("svg .client.lit")).to_have_count(2)
    await page.get_by_role("button", name="orders").click()
    await expect(page.get_by_role("table", name="waiters")).to_contain_text("<b>bob</b>")
    await cluster.request(leader, "/release_all", {"client_id": "ann"})
    await waiting

    # Reverse the wait. The old deadlock must now be drawn separately from the current waits.
    waiting = asyncio.create_task(acquire(cluster, leader, "ann", "orders", wait_ms=60_000))
    await expect(edge_list).to_have_text("ann waits for <b>bob</b> (orders)")
    await expect(page.locator("svg.waits")).to_have_count(2)
    await cluster.request(leader, "/release_all", {"client_id": "<b>bob</b>"})
    await waiting


async def test_force_release_by_keyboard_logs_reason(
    visitor: Visitor, cluster: LockCluster
) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    await acquire(cluster, leader, "a-dead-host", "backup")
    next_acquire = asyncio.create_task(acquire(cluster, leader, "cat", "backup", wait_ms=60_000))
    await expect(page.get_by_role("row", name="backup")).to_contain_text("cat")
    await page.get_by_role("button", name="backup").press("Enter")
    await page.get_by_role("button", name="Release…").press("Enter")
    dialog = page.get_by_role("dialog", name="Force-release backup?")
    await page.keyboard.press("Escape")  # Cancel the dialog once.
    await expect(dialog).to_be_hidden()
    await page.get_by_role("button", name="Release…").press("Enter")
    await page.keyboard.type("its host is down")
    await page.keyboard.press("Enter")
    assert (await next_acquire).status == 200
    await expect(page.get_by_text("Released backup from a-dead-host", exact=True)).to_be_visible()
    await expect(page.get_by_role("row", name="backup")).to_contain_text("cat")
    assert "its host is down" in cluster.nodes[leader].log.read_text("utf-8")


async def test_search_and_graph_limits_on_phone(visitor: Visitor, cluster: LockCluster) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster, phone=True, dark=True)
    for batch in range(4):
        locks = [{"lock_name": f"shelf/{batch}/{i:02}"} for i in range(60)]
        await cluster.request(leader, "/acquire", {"client_id": f"clerk{batch}", "locks": locks})
    rows = page.get_by_role("table", name="locks").locator("tbody tr")
    await expect(rows).to_have_count(100)
    await expect(page.get_by_text("The first 100 of")).to_be_visible()
    await page.get_by_role("searchbox", name="Search locks").fill("SHELF/3/59")
    await expect(rows).to_have_count(1)
    await expect(rows).to_contain_text("clerk3")
    await rows.get_by_role("button").click()
    button_box = await page.get_by_role("button", name="Release…").bounding_box()
    assert button_box is not None
    assert button_box["x"] + button_box["width"] <= PHONE_VIEWPORT[0]
    await expect(page.locator("body")).to_have_css("background-color", "rgb(19, 21, 24)")
    await page.get_by_role("button", name="shelf/3/59").click()
    await page.get_by_role("searchbox", name="Search locks").fill("clerk2")
    await expect(rows).to_have_count(60)

    # Create more waits than the graph can show, and then a deadlock with a long name. The graph
    # ignores the search.
    lock_requests = [{"lock_name": name} for name in ("..", LONG_NAME)]
    await cluster.request(leader, "/acquire", {"client_id": LONG_NAME, "locks": lock_requests})
    await asyncio.gather(*(acquire(cluster, leader, f"has{n}", f"desk{n}") for n in range(41)))
    waiting = [
        asyncio.create_task(acquire(cluster, leader, client, lock, wait_ms=60_000))
        for client, lock in [
            *((f"wants{n}", f"desk{n}") for n in range(41)),
            (LONG_NAME, "shelf/0/00"),
        ]
    ]
    await expect(page.get_by_text("And 44 more clients.")).to_be_visible()
    await expect(page.locator("svg.waits").last.locator(".edge")).to_have_count(20)
    assert (await acquire(cluster, leader, "clerk0", LONG_NAME, wait_ms=60_000)).status == 409
    await expect(page.locator("svg .client.lit")).to_have_count(2)
    assert await page.locator("svg .client.lit").evaluate_all(NAMES_FIT_JS)
    await page.get_by_role("searchbox", name="Search locks").fill("..")
    # A URL path cannot contain the name "..", but the dashboard must still show the lock's details.
    await page.get_by_role("button", name="..", exact=True).click()
    await expect(page.get_by_role("table", name="holders")).to_contain_text(LONG_NAME)
    assert await page.evaluate("document.documentElement.scrollWidth") == PHONE_VIEWPORT[0]
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_shows_election_and_reconnects(visitor: Visitor, cluster: LockCluster) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    viewed_node = (leader + 1) % cluster.size
    cluster.pause(leader)
    others = tuple(i for i in range(cluster.size) if i != leader)
    new_leader = await cluster.leader(among=others)
    events = page.get_by_role("region", name="Recent events")
    await expect(events).to_contain_text("no leader in term")
    await expect(events).to_contain_text(f"node{new_leader + 1} is the leader in term")
    nodes = page.get_by_role("table", name="nodes").locator("tbody tr")
    await expect(nodes.filter(has_text=f"node{new_leader + 1}")).to_contain_text("Leader")
    await expect(nodes.filter(has_text=f"node{leader + 1}")).to_contain_text("Unreachable")
    cluster.resume(leader)

    visitor.expect_error("ERR_")
    cluster.kill(viewed_node)
    await expect(page.get_by_text("Connection lost")).to_be_visible()
    await cluster.start_all()
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()  # The page reuses the token.
    await until(lambda: cluster.nodes[viewed_node].running)


async def test_searches_many_locks_and_stops_polling_when_idle(
    visitor: Visitor, cluster: LockCluster
) -> None:
    from playwright.async_api import expect

    leader = await cluster.leader()
    for batch in range(200):
        locks = [{"lock_name": f"many/{50 * batch + i:04}"} for i in range(50)]
        body = {"client_id": f"one-of-many{batch}", "locks": locks}
        assert (await cluster.request(leader, "/acquire", body)).status == 200
    page, _ = await open_dashboard(visitor, cluster)
    await expect(page.get_by_text("The first 100 of 10,")).to_be_visible()
    await page.get_by_role("searchbox", name="Search locks").fill("many/9876")
    rows = page.get_by_role("table", name="locks").locator("tbody tr")
    await expect(rows).to_have_count(1)
    await expect(rows).to_contain_text("one-of-many197")
    await wait_until_idle(page, "/overview", poll_path="/nodes")
    await cluster.request(await cluster.leader(), "/release_all", {"client_id": "one-of-many197"})
    await expect(page.get_by_text("No rows match")).to_be_visible()


async def test_shows_value_and_minimum_hold(visitor: Visitor, cluster: LockCluster) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    await acquire(cluster, leader, "cron", "daily", value="<i>host:80</i>", min_hold_ms=300_000)
    row = page.get_by_role("row", name="daily")
    await expect(row).to_contain_text("<i>host:80</i>")
    await expect(row).to_contain_text("minimum hold: 5 min left")
    await cluster.request(leader, "/release_all", {"client_id": "cron"})
    await expect(row).to_contain_text("Released")
    await cluster.request(leader, "/admin/force_release", {"lock_name": "daily", "reason": "x"})
    await expect(row).to_have_count(0)


async def test_force_release_spares_a_hold_granted_during_the_dialog(
    visitor: Visitor, cluster: LockCluster
) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    await acquire(cluster, leader, "worker", "a-job")
    await page.get_by_role("button", name="a-job").click()
    for successor, notice in (("worker", "Nothing was released"), ("other", "no longer holds")):
        await page.get_by_role("button", name="Release…").click()
        await cluster.request(leader, "/release_all", {"client_id": "worker"})
        await acquire(cluster, leader, successor, "a-job")
        await page.get_by_label("Reason").fill("hung")
        await page.keyboard.press("Enter")
        await expect(page.get_by_text(notice)).to_be_visible()
        await page.keyboard.press("Escape")
        (holder,) = (await cluster.request(leader, "/locks/a-job")).json["holders"]
        assert holder["client_id"] == successor


@pytest.mark.parametrize(("lock", "row_count"), [("a-book", 100), (".", 5)])
async def test_shortened_list_of_holders_gives_the_total(
    visitor: Visitor, cluster: LockCluster, lock: str, row_count: int
) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    for number in range(120):
        await acquire(cluster, leader, f"reader{number}", lock, lock_type="shared")
    await page.get_by_role("button", name=lock, exact=True).click()
    await expect(page.get_by_text(f"The first {row_count} of 120.")).to_be_visible()


async def test_shows_waiters_and_stalled_lock(visitor: Visitor, cluster: LockCluster) -> None:
    from playwright.async_api import expect

    page, leader = await open_dashboard(visitor, cluster)
    grants = page.get_by_role("figure", name="Grants")
    await expect(grants).to_contain_text("Granted 0/s")
    await acquire(cluster, leader, "active", "election", value="a")
    await acquire(cluster, leader, "hung-worker", "invoices")
    waiting = asyncio.gather(
        acquire(cluster, leader, "standby", "election", value="b", wait_ms=100_000),
        acquire(cluster, leader, "next-worker", "invoices", wait_ms=100_000),
    )
    await expect(grants.get_by_role("img", name="Granted: between 0/s and 0/s")).to_have_count(0)
    await expect(page.get_by_role("figure", name="Waiters")).to_contain_text("requests 2")
    banner = page.get_by_role("region", name="Health")
    await expect(banner).to_contain_text("Needs attention", timeout=60_000)
    await expect(banner).to_contain_text("waited for invoices")
    await expect(banner).to_contain_text("held by hung-worker")
    await expect(banner).not_to_contain_text("election")
    for client in ("active", "hung-worker"):
        await cluster.request(leader, "/release_all", {"client_id": client})
    await waiting
    await expect(banner).to_contain_text("Healthy")
