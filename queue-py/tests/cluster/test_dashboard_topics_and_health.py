"""Browser tests of the dashboard's topics, and of what it shows during an outage."""

from pathlib import Path

import pytest

from queue_support.http_calls import get, produce, put
from queue_support.nodes import queue_cluster
from testkit.browser import Visitor

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
RECORD_TEXTS = """element => {
    window.texts = [];
    new MutationObserver(() => texts.push(element.textContent))
        .observe(element, {subtree: true, childList: true, characterData: true});
}"""


async def test_topics_can_be_subscribed_published_and_deleted(
    visitor: Visitor, tmp_path: Path
) -> None:
    from playwright.async_api import expect

    topic = "<i>a/b</i>"
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        await put(client, "/queues/full", {"max_length": 1})
        await produce(client, "full", "already there")
        page = await visitor.open(cluster.url(0, "/"))
        await page.get_by_role("button", name="Subscribe a queue…").click()
        for label, text in (("Topic", topic), ("Queue", "full"), ("Filter", '{"kind": "a"}')):
            await page.get_by_role("dialog").get_by_label(label, exact=True).fill(text)
        await page.get_by_role("button", name="Subscribe", exact=True).click()
        row = page.get_by_role("table", name="topics").locator("tbody tr")
        await expect(row).to_contain_text(topic)  # HTML in a name is shown as text.
        await expect(row).to_contain_text('{"kind":"a"}')

        await page.get_by_role("button", name=f"Publish to {topic}").click()
        await page.get_by_label("Body").fill("hello")
        await page.get_by_label("Headers").fill('{"kind": "a"}')
        await page.get_by_role("button", name="Publish", exact=True).click()
        await expect(row).to_contain_text("1 pending")
        await put(client, "/queues/full", {"max_length": None})
        await expect(row).not_to_contain_text("pending")

        await page.get_by_role("button", name=f"Unsubscribe full from {topic}").click()
        await page.get_by_role("button", name="Unsubscribe", exact=True).click()
        await expect(row).not_to_contain_text("full")
        await page.get_by_role("button", name=f"Delete {topic}").click()
        await page.get_by_role("button", name="Delete topic").click()
        await expect(row).to_have_count(0)
        assert (await get(client, "/queues/full")).json["ready"] == 2
        await put(client, "/topics/elsewhere", None)
        await expect(row).to_contain_text("elsewhere")
        await visitor.close()  # Close the page before the node stops.


async def test_banner_follows_an_outage(visitor: Visitor, tmp_path: Path) -> None:
    from playwright.async_api import expect

    async with queue_cluster(tmp_path) as cluster:
        page = await visitor.open(cluster.url(0, "/"))
        banner = page.get_by_role("region", name="Health")
        await expect(banner).to_contain_text("Healthy")
        cluster.kill(1)
        await expect(banner).to_contain_text("Degraded. All queues are served, but node1")
        await banner.evaluate(RECORD_TEXTS)
        cluster.kill(2)
        await expect(banner).to_contain_text("Unavailable. There is no quorum")
        texts = await page.evaluate("window.texts")
        assert not [text for text in texts if "node2" in text and "All queues are served" in text]
        await expect(page.locator("#ring + span")).to_have_text("64 of 64 partitions have no owner")
        await expect(page.get_by_text("missing from this list")).to_be_visible()
        await cluster.start_all()
        await expect(banner).to_contain_text("Healthy")
        await visitor.close()
