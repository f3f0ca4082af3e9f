"""Browser tests of the dashboard, which shows the whole cluster from any node."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from queue_support.nodes import MAIN, queue_cluster, wait_until_balanced
from queue_support.ring_cluster import INITIAL_NODES, bootstrapped, get_ring, post_with_retry
from testkit.browser import PHONE_VIEWPORT, Visitor, tokens_file, wait_until_idle
from testkit.cluster import Cluster, NodeView, Reply

if TYPE_CHECKING:
    from playwright.async_api import Page

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
EXACT_NUMBERS_BODY = '{"body":[12345678901234567.89,18446744073709551616,1.10]}'


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with bootstrapped(tmp_path_factory.mktemp("queues")) as started:
        await wait_until_balanced(started)
        yield started


async def open_dashboard(visitor: Visitor, cluster: Cluster, **options: Any) -> Page:
    from playwright.async_api import expect

    page = await visitor.open(cluster.url(1, "/"), **options)
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()
    return page


async def consume(cluster: Cluster, queue: str) -> dict[str, Any]:
    async with cluster.client(0) as client:
        reply = await client.get(f"/consume?queue={queue}&wait_ms=10000")
    assert isinstance(reply, Reply), reply
    message: dict[str, Any] = reply.json
    return message


async def test_queue_view_supports_redrive_send_and_purge(
    visitor: Visitor, cluster: Cluster
) -> None:
    from playwright.async_api import expect

    async with cluster.client(0) as client:
        await client.request("PUT", "/queues/mail", body=b'{"max_deliveries": 1}')
    await post_with_retry(cluster, 0, "/produce", {"queue": "mail", "body": {"to": "<b>ann</b>"}})
    message = await consume(cluster, "mail")
    await post_with_retry(
        cluster, 0, "/nack", {"message_id": message["id"], "receipt": message["receipt"]}
    )

    page = await open_dashboard(visitor, cluster)
    await page.get_by_role("link", name="mail", exact=True).press("Enter")
    await expect(page.get_by_role("heading", name="mail")).to_be_focused()
    await page.get_by_role("button", name="Dead letters 1").click()
    row = page.get_by_role("table", name="messages").locator("tbody tr")
    await expect(row).to_contain_text('{"to":"<b>ann</b>"}')  # HTML in a body is shown as text.
    await expect(row).to_contain_text("Delivered once, never acknowledged")

    await page.get_by_role("button", name="Redrive…").click()
    await page.get_by_role("button", name="Move messages").click()
    await expect(page.get_by_text("Moved 1 dead letter back to mail")).to_be_visible()
    await consume(cluster, "mail")
    await page.get_by_role("button", name="In flight 1").click()
    await expect(row).to_contain_text("ann")
    await page.get_by_role("button", name="Ready 0").click()

    await page.get_by_role("button", name="Send…").click()
    await page.get_by_label("Body").fill(EXACT_NUMBERS_BODY)
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(row).to_contain_text(
        EXACT_NUMBERS_BODY
    )  # The dashboard must not round the numbers.

    await page.get_by_role("button", name="Purge…").click()
    await page.get_by_role("button", name="Cancel").click()
    await expect(row).to_have_count(1)
    await page.get_by_role("button", name="Purge…").click()
    await page.get_by_role("button", name="Purge queue").click()
    await expect(page.get_by_text("Removed 2 messages from mail")).to_be_visible()
    await expect(page.get_by_role("button", name="Ready 0")).to_be_visible()

    # A queue name that is not valid percent-encoding is used as it is.
    visitor.expect_error("404")
    await page.goto(cluster.url(1, "/#50%"))
    await expect(page.get_by_role("heading", name="50%")).to_be_visible()
    await expect(page.get_by_role("alert")).to_have_text("No such queue")


async def test_queue_list_sorts_and_searches_on_phone(visitor: Visitor, cluster: Cluster) -> None:
    from playwright.async_api import expect

    for number in range(120):
        extra_count = 100 if number == 77 else 0
        messages = [{"body": "x" * 2000 + "the end"}] + [{"body": number}] * extra_count
        await post_with_retry(
            cluster, 0, "/produce", {"queue": f"tenant/{number:03}", "messages": messages}
        )
    page = await open_dashboard(visitor, cluster, phone=True, dark=True)
    rows = page.get_by_role("table", name="queues").locator("tbody tr")
    await expect(rows).to_have_count(100)
    await expect(rows.first).to_contain_text("tenant/077")
    trend_chart = rows.first.get_by_role("img", include_hidden=True)  # Hidden on a phone.
    await expect(trend_chart).to_have_attribute("aria-label", re.compile("tenant/077: now 101"))
    await expect(page.get_by_text("The first 100 of")).to_be_visible()
    await page.get_by_role("searchbox", name="Search queues").fill("tenant/119")
    await expect(rows).to_have_count(1)
    await page.get_by_role("searchbox", name="Search queues").fill("")
    await page.get_by_role("button", name="Queue", exact=True).click()  # Sort by name.
    await expect(rows.filter(has_text="tenant/").first).to_contain_text("tenant/000")
    assert await page.evaluate("document.documentElement.scrollWidth") == PHONE_VIEWPORT[0]
    await page.get_by_role("button", name="Oldest").click()
    await expect(page.get_by_role("columnheader", name="Oldest")).to_have_attribute(
        "aria-sort", "descending"
    )

    await page.get_by_role("link", name="tenant/077").click()
    await expect(page.locator("pre").first).to_have_text("x" * 2000 + "…")
    await page.get_by_role("button", name="Show all").click()
    await expect(page.locator("pre").first).to_contain_text("the end")
    await page.get_by_role("button", name="Show more").click()
    await expect(page.get_by_text("The first 100 of 101.")).to_have_text(
        "The first 100 of 101. A search covers only these. message-queue peek lists up to 1,000."
    )


@pytest.mark.parametrize("nodes", [1, 3])
async def test_queues_are_on_the_first_screen_above_the_ring(
    visitor: Visitor, tmp_path: Path, nodes: int
) -> None:
    from playwright.async_api import expect

    async with queue_cluster(tmp_path, size=nodes) as cluster:
        page = await visitor.open(cluster.url(0, "/"), size=(1366, 768))
        rows = page.get_by_role("table", name="queues").locator("tbody tr")
        for numbers in (range(3), range(3, 120)):
            for number in numbers:
                await post_with_retry(cluster, 0, "/produce", {"queue": f"q{number}", "body": 1})
            await expect(page.get_by_text(f"in {numbers.stop} queues")).to_be_visible()
            await expect(page.locator(".chart")).to_have_count(2)
            await expect(rows.nth(2)).to_be_in_viewport(ratio=1)
            last_row = await rows.last.bounding_box()
            ring = await page.locator("svg.ring").bounding_box()
            assert last_row is not None
            assert ring is not None
            assert ring["y"] > last_row["y"] + last_row["height"]
        await visitor.close()  # Close the page before the nodes stop.


async def test_queues_are_reloaded_only_after_changes(visitor: Visitor, cluster: Cluster) -> None:
    from playwright.async_api import expect

    async def is_led_elsewhere(queue: str) -> bool:
        async with cluster.client(1) as client:
            reply = await client.get(f"/ring?queue={queue}")
        assert isinstance(reply, Reply), reply
        return bool(reply.json["partitions"][0]["owner"] != cluster.views[1].bind())

    queue = await anext(f"far{n}" for n in range(100) if await is_led_elsewhere(f"far{n}"))
    await post_with_retry(cluster, 0, "/produce", {"queue": queue, "body": 1})
    page = await visitor.open(cluster.url(1, f"/#{queue}"))
    await expect(page.get_by_role("button", name="Ready 1")).to_be_visible()
    await wait_until_idle(page, "/queues", poll_path="/nodes")
    # The end of a message's delay must also trigger a reload, although no request causes it.
    await post_with_retry(cluster, 0, "/produce", {"queue": queue, "body": 2, "delay_ms": 1500})
    await expect(page.get_by_role("button", name="Ready 2")).to_be_visible()
    await page.get_by_role("link", name="All queues").click()
    await wait_until_idle(page, "/overview", poll_path="/nodes")


async def test_dashboard_with_token_many_queues_and_reconnect(
    visitor: Visitor, tmp_path: Path
) -> None:
    from playwright.async_api import expect

    def argv(view: NodeView) -> list[str]:
        return [
            sys.executable,
            str(MAIN),
            "--id=alone",
            f"--addr={view.bind()}",
            f"--peers={view.bind()}",
            f"--dataDir={view.data_dir}",
            tokens_file(tmp_path, reader="read", writer="write"),
        ]

    async def produce_to_queues(queue_numbers: range, dedupe_id: str = "first") -> None:
        async with single_node.client(0, {"Authorization": "Bearer writer"}) as client:
            for n in queue_numbers:
                message = {"queue": f"many/{n:04}", "body": n, "dedupe_id": dedupe_id}
                reply = await client.post("/produce", message)
                while not isinstance(reply, Reply) or reply.status == 503:  # The disk may be slow.
                    assert single_node.nodes[0].running
                    reply = await client.post("/produce", message)
                assert reply.status in (200, 201), reply

    async with Cluster(argv, 1, root=tmp_path) as single_node:
        await asyncio.gather(
            *(produce_to_queues(range(first, 10_000, 100)) for first in range(100))
        )
        page = await visitor.open(single_node.url(0, "/"))
        await visitor.enter_token(page, "reader")
        await expect(page.get_by_text("The first 100 of 10,000")).to_be_visible()
        await page.get_by_role("searchbox", name="Search queues").fill("many/9876")
        await page.get_by_role("link", name="many/9876").click()
        await expect(page.locator("pre")).to_have_text("9876")
        await expect(page.get_by_text("led by alone; no other replica")).to_be_visible()

        await expect(page.get_by_role("button", name="Purge…")).to_be_disabled()

        visitor.expect_error("net::ERR_")
        visitor.expect_error("503")  # Returned while the node recovers.
        connection_status = page.get_by_role("banner").get_by_role("status")
        single_node.kill(0)
        await expect(connection_status).to_contain_text("Connection lost")
        await single_node.start_all()
        await produce_to_queues(range(9876, 9877), "second")
        await expect(connection_status).to_have_text("Live")  # The dashboard reuses its token.
        await expect(page.get_by_role("button", name="Ready 2")).to_be_visible()
        await visitor.close()  # Close the page before the node stops.


async def test_ring_view_shows_join_progress(visitor: Visitor, cluster: Cluster) -> None:
    from playwright.async_api import expect

    page = await open_dashboard(visitor, cluster)
    node_rows = page.get_by_role("table", name="nodes").locator("tbody tr")
    await expect(node_rows).to_have_count(INITIAL_NODES)
    ring_svg = page.locator("svg.ring")
    await expect(ring_svg.locator("g")).to_have_count(
        len((await get_ring(cluster, 1))["partitions"])
    )
    await expect(ring_svg.get_by_text("led by node3")).to_have_count(0)
    # Admit the node before starting it. The join cannot finish without the node, so the dashboard
    # has time to show it.
    addr = cluster.url(INITIAL_NODES, "/").split("/")[2]
    async with cluster.client(0) as client:
        admitted = await client.post("/admin/join", {"addr": addr})
    assert isinstance(admitted, Reply), admitted
    assert admitted.status == 202, admitted
    await expect(page.get_by_text(f"{addr} is joining: ")).to_be_visible()
    await expect(ring_svg.get_by_text("moved", exact=True)).to_be_visible()
    await expect(node_rows.filter(has_text=addr)).to_contain_text("Unreachable")
    await post_with_retry(
        cluster, 0, "/produce", {"queue": "meanwhile", "messages": [{"body": 1}] * 2}
    )
    await expect(page.get_by_role("link", name="meanwhile")).to_be_visible()
    # The unreachable node leads no partition yet, so no queues are missing.
    await expect(page.get_by_text("Cannot list the queues")).to_have_count(0)
    cluster.start(INITIAL_NODES)
    await expect(node_rows.filter(has_text="node3")).to_contain_text("Member")
    await expect(ring_svg.get_by_text("led by node3")).not_to_have_count(0)
