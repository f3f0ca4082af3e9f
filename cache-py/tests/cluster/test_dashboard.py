"""Browser tests of the dashboard, against three real nodes."""

import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest
import pytest_asyncio

from cache_support.processes import (
    LONG_LEASE,
    argv,
    key_at,
    until,
    wait_connected,
    wait_for_backups,
    wait_in_sync,
)
from mesi_cache import CacheClient
from testkit.browser import PHONE_VIEWPORT, Visitor, tokens_file
from testkit.cluster import Cluster, Reply

if TYPE_CHECKING:
    from playwright.async_api import Locator, Page, Route

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
LAPTOP_VIEWPORT = (1366, 768)
HTML_INJECTION = "<img src=x onerror=document.title=1>"
# JavaScript that copies the classes of any arrow that appears in a cell to its `data-arrow`.
RECORD_ARROW = """cell => new MutationObserver(() => {
    for (const arrow of cell.querySelectorAll("svg")) cell.dataset.arrow = arrow.classList;
}).observe(cell, {childList: true})"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    # Use a long lease, so that copies do not expire on a busy machine.
    flags = argv("--capacity=20000", "--lease_ms=3000")
    async with Cluster(flags, 3, root=tmp_path_factory.mktemp("dashboard")) as nodes:
        await wait_in_sync(nodes)
        yield nodes


async def request_json(cluster: Cluster, node: int, path: str, body: object = None) -> Any:
    async with cluster.client(node) as client:
        reply = await (client.get(path) if body is None else client.post(path, body))
    assert isinstance(reply, Reply)
    assert reply.status == 200, reply
    return reply.json


async def write(cluster: Cluster, node: int, key: str, value: object = 1) -> None:
    await request_json(cluster, node, "/write", {"key": key, "value": value})


def cells(page: Page, key: str) -> Locator:
    """Return the cells in the row of `key`. Each shows the key's MESI state on one node."""
    row = page.get_by_role("row").filter(has=page.get_by_role("rowheader", name=key, exact=True))
    return row.get_by_role("cell")


def listed_keys(page: Page) -> Locator:
    return page.get_by_role("table", name="Copies").get_by_role("rowheader")


async def open_key(visitor: Visitor, cluster: Cluster, key: str, node: int = 0) -> Page:
    """Open the dashboard of `node`, and the details of `key`."""
    page = await visitor.open(cluster.url(node), size=LAPTOP_VIEWPORT)
    await page.get_by_role("searchbox").fill(key)
    await page.get_by_role("button", name=key, exact=True).click()
    await expect(page.get_by_label(f"About {key}")).to_be_visible()
    return page


def invalidations(page: Page, key: str) -> Locator:
    """Return the entries of `key` in the list of invalidations."""
    region = page.get_by_role("region", name="Latest invalidations")
    return region.get_by_role("listitem").filter(has_text=f"{key}:")


async def test_shows_state_changes_and_invalidations(visitor: Visitor, cluster: Cluster) -> None:
    # If the home is another node, a lease renewal that overlaps with the downgrade makes the owner
    # drop its copy instead of keeping it shared.
    key = await key_at(cluster, home=1)
    await write(cluster, 1, key)
    page = await visitor.open(cluster.url(0), dark=True)
    await expect(cells(page, key)).to_have_text(["I", "M", "I"])
    await request_json(cluster, 2, f"/read?key={key}")
    await expect(cells(page, key)).to_have_text(["I", "S", "S"])
    # The arrow disappears quickly, so record it with a MutationObserver.
    await cells(page, key).nth(1).evaluate(RECORD_ARROW)
    await write(cluster, 2, key)
    await expect(cells(page, key).nth(1)).to_have_attribute("data-arrow", "arrow right")
    await expect(cells(page, key)).to_have_text(["I", "I", "M"])
    await expect(page.get_by_text(f"{key}: a write on nodeC invalidated nodeB")).to_be_visible()
    await write(cluster, 1, "new-city")
    await expect(cells(page, "new-city")).to_have_text(["I", "M", "I"])


async def test_details_follow_the_writes_of_the_owner(visitor: Visitor, cluster: Cluster) -> None:
    await write(cluster, 1, "counted")
    page = await open_key(visitor, cluster, "counted")
    details = page.get_by_label("About counted")
    for version in (2, 3, 4):
        await write(cluster, 1, "counted")
        await expect(details).to_contain_text(f"Version{version}")
    await request_json(cluster, 1, "/write", {"key": "counted", "value": 1, "ttl_ms": 200})
    await expect(details).to_contain_text("Versionno value")


async def test_new_page_lists_the_same_invalidations(visitor: Visitor, cluster: Cluster) -> None:
    key = await key_at(cluster, home=0)
    await write(cluster, 0, key)
    page = await open_key(visitor, cluster, key)
    for reader in (1, 2):
        await request_json(cluster, reader, f"/read?key={key}")
        await write(cluster, 0, key)
    async with cluster.client(1) as client:
        reply = await client.post("/cas", {"key": key, "value": 2, "expected_version": 1})
    assert isinstance(reply, Reply)
    assert reply.status == 409
    await expect(invalidations(page, key).locator("span")).to_have_text(
        [
            f"{key}: a rejected write on nodeB invalidated nodeA",
            f"{key}: a write on nodeA invalidated nodeC (version 3)",
            f"{key}: a write on nodeA invalidated nodeB (version 2)",
        ]
    )
    entries = await invalidations(page, key).all_text_contents()  # These include the times.
    new_page = await visitor.open("about:blank")
    await new_page.clock.install(time=time.time() + 3600)
    await new_page.goto(cluster.url(2))
    await expect(invalidations(new_page, key)).to_have_text(entries)


@pytest_asyncio.fixture(loop_scope="session")
async def small_node(tmp_path: Path, visitor: Visitor) -> AsyncIterator[Cluster]:
    """A single node with two lines. Its dashboard loads the table only at first and to search."""
    async with Cluster(argv("--capacity=2", LONG_LEASE), 1, root=tmp_path) as nodes:
        yield nodes
        await visitor.close()  # Close the browser before the node stops.


async def test_evicted_keys_leave_the_table(visitor: Visitor, small_node: Cluster) -> None:
    await write(small_node, 0, "opened")
    await write(small_node, 0, "evicted")
    page = await visitor.open(small_node.url(0))
    await page.get_by_role("button", name="opened").click()
    await write(small_node, 0, "a")
    await write(small_node, 0, "b")
    await expect(listed_keys(page)).to_have_text(["a", "b", "opened"])
    await expect(cells(page, "opened")).to_have_text(["I"])
    await page.get_by_role("button", name="opened").click()
    await expect(listed_keys(page)).to_have_text(["a", "b"])


async def test_slow_search_loses_no_change(visitor: Visitor, small_node: Cluster) -> None:
    await write(small_node, 0, "other")
    page = await visitor.open(small_node.url(0))
    await expect(listed_keys(page)).to_have_text(["other"])

    async def respond_after_a_write(route: Route) -> None:
        response = await route.fetch()
        await write(small_node, 0, "late")
        await expect(listed_keys(page)).to_have_text(["late", "other"])
        await route.fulfill(response=response)

    await page.route("**/copies?search=late", respond_after_a_write)
    await page.get_by_role("searchbox").fill("late")
    await expect(listed_keys(page)).to_have_text(["late"])


async def test_search_keeps_a_trailing_space(visitor: Visitor, cluster: Cluster) -> None:
    await write(cluster, 0, "new york")
    await write(cluster, 0, "newark")
    page = await open_key(visitor, cluster, "newark")
    search = page.get_by_role("searchbox")
    await search.fill("new ")
    await expect(listed_keys(page)).to_have_text(["new york"])
    await search.press_sequentially("y")
    await expect(search).to_have_value("new y")


async def test_first_event_fills_the_node_table(visitor: Visitor, cluster: Cluster) -> None:
    await write(cluster, 0, "first")
    async with aiohttp.request("GET", f"{cluster.url(0)}/events?kinds=nodes") as response:
        first_event = await response.content.readuntil(b"}\n\n")
    page = await visitor.open("about:blank")
    await page.route("**/events?*", lambda route: route.fulfill(body=first_event))
    await page.goto(cluster.url(0))
    row = page.get_by_role("table", name="Nodes").get_by_role("row").filter(has_text="nodeA")
    await expect(row).to_contain_text(" of 20,000")


async def test_shows_the_copies_of_near_caches(visitor: Visitor, cluster: Cluster) -> None:
    key = await key_at(cluster, home=1)
    await write(cluster, 1, key)
    page = await visitor.open(cluster.url(0))
    row = page.get_by_role("table", name="Near caches").get_by_role("row").filter(has_text="nodeB")
    async with CacheClient(cluster.urls, capacity=10) as cache:

        async def shows_one_copy() -> bool:
            await cache.get(key)
            return (await row.get_by_role("cell").all_inner_texts())[:2] == ["1", "1"]

        await until(shows_one_copy, "the dashboard shows one client with one copy")

        async def has_reported_hits() -> bool:
            await cache.get(key)
            return bool((await request_json(cluster, 1, "/metrics"))["near_hits"])

        await until(has_reported_hits, "the client has reported its hits")
    await expect(row.get_by_role("cell").first).to_have_text("0")
    await page.reload()
    await expect(row.get_by_role("cell").first).to_have_text("0")


async def test_key_details_work_with_keyboard_on_phone(visitor: Visitor, cluster: Cluster) -> None:
    await write(cluster, 1, "owned", "a value")
    page = await visitor.open(cluster.url(2), phone=True)
    home = (await request_json(cluster, 0, "/directory?key=owned"))["home"]
    await page.get_by_role("button", name="owned", exact=True).focus()
    await page.keyboard.press("Enter")
    details = page.get_by_label("About owned")
    await expect(details).to_have_text(f"Home{home}OwnernodeBSharersnoneVersion1")
    await page.get_by_role("button", name="Read on this node").press("Enter")
    await expect(details).to_have_text(f"Home{home}OwnernoneSharersnodeB, nodeCVersion1")
    await expect(page.get_by_text('"a value"')).to_be_visible()
    assert await page.evaluate("document.documentElement.scrollWidth") == PHONE_VIEWPORT[0]


async def test_shows_hit_ratio_and_latency(visitor: Visitor, cluster: Cluster) -> None:
    page = await visitor.open(cluster.url(0))
    hit_ratio = page.get_by_role("img", name="Hit ratio at nodeB: now")
    write_latency = page.get_by_role("img", name="Write latency at nodeB: now")

    async def shows_traffic() -> bool:
        # Keep sending requests, because each latency sample appears in only one report, and the
        # page may not be receiving reports yet.
        await write(cluster, 1, "read")
        await request_json(cluster, 1, "/read?key=read")
        return await hit_ratio.is_visible() and await write_latency.is_visible()

    await until(shows_traffic, "the page shows the hit ratio and the write latency")
    await expect(page.get_by_role("img", name="Reads at nodes: between")).to_be_visible()


async def test_write_spares_a_value_that_is_newer_than_the_displayed_one(
    visitor: Visitor, cluster: Cluster
) -> None:
    visitor.expect_error("status of 409")
    await write(cluster, 1, "flag")
    page = await visitor.open(cluster.url(0))
    await page.get_by_role("button", name="flag").click()
    for value, text in ((False, "false"), (None, "null"), ("", '""'), ({}, "{}")):
        await write(cluster, 1, "flag", value)
        await page.get_by_role("button", name="Read on this node").click()
        await expect(page.locator("pre")).to_have_text(text)
    await page.get_by_role("button", name="Write on this node").click()
    await write(cluster, 1, "flag", "theirs")
    await page.get_by_label("Value", exact=True).fill("mine")
    await page.get_by_role("button", name="Write", exact=True).click()
    await expect(page.get_by_role("alert")).to_contain_text("Version mismatch")
    assert (await request_json(cluster, 2, "/read?key=flag"))["value"] == "theirs"
    await write(cluster, 1, "flag", "theirs again")
    async with page.expect_response("**/cas") as response:
        await page.get_by_role("button", name="Overwrite").click()
    assert (await response.value).status == 409
    await page.get_by_role("button", name="Overwrite").click()
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert (await request_json(cluster, 2, "/read?key=flag"))["value"] == "mine"


async def edit(page: Page, *, reads: bool = True) -> Locator:
    """Open the dialog for the key whose details are open, and return its input for the value."""
    if reads:
        await page.get_by_role("button", name="Read on this node").click()
        await expect(page.locator("pre")).to_be_visible()
    await page.get_by_role("button", name="Write on this node").click()
    return page.get_by_label("Value", exact=True)


async def submit(page: Page, button: str = "Write") -> None:
    await page.get_by_role("button", name=button, exact=True).click()


async def read_text(cluster: Cluster, key: str) -> str:
    async with aiohttp.request("GET", f"{cluster.url(0)}/read", params={"key": key}) as response:
        return await response.text()


async def test_write_without_a_read_is_checked(visitor: Visitor, cluster: Cluster) -> None:
    visitor.expect_error("status of 409")
    await write(cluster, 1, "unread")
    page = await open_key(visitor, cluster, "unread")
    value = await edit(page, reads=False)
    await value.fill("mine")
    await write(cluster, 1, "unread", "theirs")
    await expect(page.get_by_label("About unread")).to_contain_text("Version2")
    await submit(page)
    await expect(page.get_by_role("alert")).to_contain_text("the key has version 2 now")
    await expect(value).to_have_value("mine")
    await request_json(cluster, 1, "/delete", {"key": "unread"})
    await submit(page, "Overwrite")
    await expect(page.get_by_role("alert")).to_contain_text("the key has no value now")
    await submit(page, "Overwrite")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert '"value":"mine"' in await read_text(cluster, "unread")


async def test_offer_to_overwrite_covers_only_one_key(visitor: Visitor, cluster: Cluster) -> None:
    visitor.expect_error("status of 409")
    page = await visitor.open(cluster.url(0))
    await submit(page, "Write a key…")
    await page.get_by_label("Value", exact=True).fill("mine")
    for key in ("taken", "taken too"):
        await write(cluster, 1, key, "theirs")
        await page.get_by_label("Key", exact=True).fill(key)
        await submit(page)
        await expect(page.get_by_role("alert")).to_contain_text("the key has version 1 now")
        assert '"value":"theirs"' in await read_text(cluster, key)


async def test_edit_keeps_the_expiry_time(visitor: Visitor, cluster: Cluster) -> None:
    await request_json(cluster, 1, "/write", {"key": "session", "value": 1, "ttl_ms": 3_600_000})
    page = await open_key(visitor, cluster, "session")
    await (await edit(page)).fill("2")
    await submit(page)
    await expect(page.get_by_role("dialog")).to_have_count(0)
    stored = await request_json(cluster, 1, "/read?key=session")
    assert (stored["value"], "ttl_ms" in stored) == (2, True)


@pytest.mark.parametrize(
    "text",
    [
        '{"b":1,"10":[],"2":{"9":1.10,"1":12345678901234567890}}',
        '{"$mesi_bytes":"AP8KDQ=="}',
        '"123"',
        r'" two\r\nlines "',
        '""',
        "null",
    ],
)
async def test_unchanged_value_is_written_back_exactly(
    visitor: Visitor, cluster: Cluster, text: str
) -> None:
    key = await key_at(cluster, home=0)
    body = f'{{"key":"{key}","value":{text}}}'
    async with aiohttp.request("POST", f"{cluster.url(1)}/write", data=body) as response:
        assert response.status == 200
    page = await open_key(visitor, cluster, key)
    await edit(page)
    dialog = page.get_by_role("dialog")
    await expect(dialog.get_by_text("binary")).to_have_count(int("$mesi_bytes" in text))
    await submit(page)
    await expect(page.get_by_text(f"Wrote {key}, version 2")).to_be_visible()
    assert f'"value":{text},' in await read_text(cluster, key)


async def test_mistyped_json_does_not_become_a_string(visitor: Visitor, cluster: Cluster) -> None:
    await write(cluster, 1, "settings", {"retries": 1})
    page = await open_key(visitor, cluster, "settings")
    value = await edit(page)
    await expect(value).to_have_value('{\n  "retries": 1\n}')
    await value.fill("{retries: 2}")
    await submit(page)
    await expect(page.get_by_role("alert")).to_contain_text("Value is not valid JSON")
    await expect(value).to_have_value("{retries: 2}")
    assert '"value":{"retries":1}' in await read_text(cluster, "settings")


async def test_large_cache_is_paginated_and_searchable(visitor: Visitor, cluster: Cluster) -> None:
    for batch_start in range(0, 10_000, 1000):
        items = [
            {"key": f"many/{n:05}", "value": n} for n in range(batch_start, batch_start + 1000)
        ]
        await request_json(cluster, batch_start // 1000 % 3, "/mwrite", {"items": items})
    page = await visitor.open(cluster.url(1))
    await expect(page.get_by_text("Showing 100 of 10,")).to_be_visible()
    await expect(listed_keys(page)).to_have_count(100)
    search = page.get_by_role("searchbox")
    await search.fill("many/0")
    await expect(page.get_by_text("Showing 100 of 10,000 ")).to_be_visible()
    await write(cluster, 0, "many/0x")  # This key sorts after the table's last row.
    await expect(page.get_by_text("Showing 100 of 10,001 ")).to_be_visible()
    await search.fill("MANY/0987")
    await expect(cells(page, "many/09876")).to_have_text(["M", "I", "I"])
    await expect(listed_keys(page)).to_have_count(10)
    await search.fill("absent key")
    await page.get_by_role("button", name="in the directory").click()
    await expect(page.get_by_label("About absent key")).to_contain_text("no value")


async def test_keys_and_values_are_displayed_verbatim(visitor: Visitor, cluster: Cluster) -> None:
    page = await visitor.open(cluster.url(0))
    await page.get_by_role("button", name="Write a key").click()
    await page.get_by_label("Key", exact=True).fill(HTML_INJECTION)
    await page.get_by_label("Value", exact=True).fill(HTML_INJECTION)
    await page.get_by_role("button", name="Write", exact=True).click()
    await page.get_by_role("searchbox").fill(HTML_INJECTION)
    await page.get_by_role("button", name=HTML_INJECTION, exact=True).click()
    await page.get_by_role("button", name="Read on this node").click()
    await expect(page.locator("pre")).to_have_text(f'"{HTML_INJECTION}"')
    assert await page.title() == "Coherent cache"
    await page.get_by_role("button", name="Write on this node").click()
    await page.get_by_label("Value", exact=True).fill("12345678901234567.89")
    await page.get_by_role("button", name="Write", exact=True).click()
    await expect(page.locator("pre")).to_have_count(0)
    await page.get_by_role("button", name="Read on this node").click()
    await expect(page.locator("pre")).to_have_text("12345678901234567.89")  # Not rounded.


@pytest_asyncio.fixture(loop_scope="session")
async def cluster_without_backups(tmp_path: Path) -> AsyncIterator[Cluster]:
    """A cluster in which the restart of one node leaves the copies on the others in place."""
    async with Cluster(argv("--copies=1", "--lease_ms=3000"), 3, root=tmp_path) as nodes:
        await wait_connected(nodes)
        yield nodes


async def test_reconnects_after_node_restart(
    visitor: Visitor, cluster_without_backups: Cluster
) -> None:
    cluster = cluster_without_backups
    visitor.expect_error("net::ERR_")
    page = await visitor.open(cluster.url(0))
    state = page.get_by_role("banner").get_by_role("status")
    await expect(state).to_have_text("Live")
    # Choose keys that can be written while nodeA is down.
    homes = {f"a{n}": await request_json(cluster, 1, f"/directory?key=a{n}") for n in range(20)}
    written_offline, owned_key, *_ = (
        key for key, entry in homes.items() if entry["home"] != "nodeA"
    )
    await write(cluster, 0, owned_key)
    cluster.kill(0)
    await expect(state).to_contain_text("Connection lost")
    await write(cluster, 1, written_offline)
    await cluster.start_all()
    await expect(state).to_have_text("Live")
    await expect(cells(page, written_offline)).to_have_text(["I", "M", "I"])
    await request_json(cluster, 0, f"/read?key={owned_key}")  # nodeA had the only copy.
    await expect(cells(page, owned_key)).to_have_text(["E", "I", "I"])


async def test_shows_a_failover_and_the_return_of_the_node(
    visitor: Visitor, cluster: Cluster
) -> None:
    async def lacks_lease() -> bool:
        return (await request_json(cluster, 0, "/members"))["backups"]["state"] == "unknown"

    page = await visitor.open(cluster.url(0))
    backups = page.get_by_role("region", name="Backups")
    health = page.get_by_role("region", name="Health")
    await expect(backups).to_contain_text("nodeC: in sync")
    await expect(health).to_contain_text("Healthy")
    cluster.kill(2)
    await wait_for_backups(cluster, nodes=(0, 1))
    await expect(backups).to_contain_text("nodeC: down")
    await expect(page.get_by_text("lacks the keys whose home is nodeC")).to_be_visible()
    await expect(page.get_by_role("figure", name="Hit ratio")).to_contain_text("2 of 3 nodes")
    await expect(health).to_contain_text("Degraded")
    cluster.pause(1)
    await until(lacks_lease, "nodeA has lost its lease")
    await expect(backups).to_contain_text("holds no lease")
    await expect(health).to_contain_text("Unavailable")
    await expect(backups.get_by_role("listitem")).to_have_count(0)
    cluster.resume(1)
    await cluster.start_all()
    await expect(backups).to_contain_text("nodeC: in sync")


async def test_marks_copies_whose_home_is_down(
    visitor: Visitor, cluster_without_backups: Cluster
) -> None:
    cluster = cluster_without_backups
    key = await key_at(cluster, home=1)
    await write(cluster, 0, key)
    page = await visitor.open(cluster.url(0))
    await expect(cells(page, key)).to_have_text(["M", "I", "I"])
    cluster.kill(1)
    await expect(page.get_by_role("region", name="Health")).to_contain_text("Degraded")
    await expect(cells(page, key)).to_have_text(["M", "?", "I"])
    await expect(cells(page, key).nth(0).locator(".unusable")).to_be_visible()
    await expect(cells(page, key).nth(1).locator(".home")).to_be_visible()
    await visitor.close()  # Close the browser before the nodes stop.


# A `sitecustomize` module that gives each node a disk of 16 MiB.
SMALL_DISK = """
import contextlib, os, shutil

def disk_usage(path, real=shutil.disk_usage):
    used = 0
    for file in os.scandir(path):
        with contextlib.suppress(FileNotFoundError):
            used += file.stat().st_size
    return real(path)._replace(total=2**24, used=used, free=max(0, 2**24 - used))

shutil.disk_usage = disk_usage
"""


async def test_banner_names_a_peer_that_has_evicted_for_disk_space(
    visitor: Visitor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(SMALL_DISK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    async with Cluster(argv("--copies=1", "--store_bytes=500000000"), 2, root=tmp_path) as nodes:
        await wait_connected(nodes)

        async def write_and_check() -> bool:
            async with nodes.client(1) as client:
                await client.post("/write", {"key": os.urandom(8).hex(), "value": "x" * 200_000})
            return (await request_json(nodes, 1, "/metrics"))["disk_evictions"] > 0

        await until(write_and_check, "nodeB evicts values")
        page = await visitor.open(nodes.url(0))
        banner = page.get_by_role("region", name="Health")
        await expect(banner.get_by_text("Values were evicted")).to_contain_text("nodeB")
        await expect(banner).not_to_contain_text("Healthy")
        await visitor.close()  # Close the browser before the nodes stop.


async def test_token_is_required_and_limits_permissions(visitor: Visitor, tmp_path: Path) -> None:
    flags = argv(tokens_file(tmp_path, reader="read", writer="write", operator="admin"))
    async with Cluster(flags, 2, root=tmp_path) as nodes:
        page = await visitor.open(nodes.url(0))
        await visitor.enter_token(page, "wrong token")
        await expect(page.get_by_role("alert")).to_be_visible()
        await visitor.enter_token(page, "reader")
        await expect(page.get_by_role("banner").get_by_role("status")).to_have_text("Live")
        async with nodes.client(1, {"Authorization": "Bearer writer"}) as client:
            await client.post("/write", {"key": "guarded", "value": 1})
        await expect(cells(page, "guarded")).to_have_text(["I", "M"])
        await page.get_by_role("button", name="guarded").click()
        await expect(page.get_by_role("button", name="Read on this node")).to_be_visible()
        write_buttons = page.get_by_role("button", name="Write")
        explanation = page.get_by_text("This token may not write keys")
        await expect(write_buttons).to_have_count(0)
        await expect(explanation).to_be_visible()
        for token in ("writer", "operator"):
            await submit(page, "Forget the token")
            await visitor.enter_token(page, token)
            await page.get_by_role("button", name="guarded").click()
            await expect(write_buttons).to_have_count(2)
            await expect(explanation).to_have_count(0)
        await visitor.close()  # Close the browser before the nodes stop.
