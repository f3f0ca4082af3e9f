"""Browser tests of the dashboard's view of backlogs and dead letters."""

import asyncio
import json
import re
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

from message_queue.core.ids import message_uuid
from queue_support.nodes import wait_until_balanced
from queue_support.ring_cluster import bootstrapped, post_with_retry
from queue_support.stream_client import StreamClient

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
MARKUP = "<img src=x onerror=alert(1)>"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with bootstrapped(tmp_path_factory.mktemp("stuck")) as started:
        await wait_until_balanced(started)
        yield started


async def produce(cluster, queue, count, **fields):
    messages = [{"body": f"{queue}-{n}", **fields} for n in range(count)]
    await post_with_retry(cluster, 0, "/produce", {"queue": queue, "messages": messages})


async def hold(cluster, queue):
    async with cluster.client(0, {"X-Consumer": MARKUP}) as client:
        return (await client.get(f"/consume?queue={queue}&wait_ms=9000&visibility_ms=600000")).json


@asynccontextmanager
async def hang(cluster, queue):
    """Hold a message as a hung Python worker does, which renews a short lease in the background."""
    async with StreamClient(cluster, 0, **{"X-Consumer": MARKUP}) as stream:
        await stream.send(
            {"op": "subscribe", "cid": "s", "queue": queue, "credit": 1, "consumer": 1}
        )
        [message] = await stream.messages(1)
        lease = {"message_id": message["id"], "receipt": message["receipt"]}

        async def renew():
            while True:
                await asyncio.sleep(2)
                await post_with_retry(cluster, 0, "/extend", lease | {"visibility_ms": 30_000})

        async with asyncio.TaskGroup() as tasks:
            renewal = tasks.create_task(renew())
            yield message
            renewal.cancel()


@pytest_asyncio.fixture(loop_scope="session")
async def hung_message(cluster):
    """The first message of the queue `grouped`. The only message of `quiet` hangs too."""
    await produce(cluster, "grouped", 200, group_id="customer-4", headers={"urgent": True})
    await produce(cluster, "quiet", 1)
    async with hang(cluster, "grouped") as message, hang(cluster, "quiet"):
        yield message


async def nack(cluster, message, **fields):
    lease = {"message_id": message["id"], "receipt": message["receipt"]}
    await post_with_retry(cluster, 0, "/nack", lease | fields)


async def test_failing_group_raises_the_banner_until_its_message_is_removed(visitor, cluster):
    from playwright.async_api import expect

    await produce(cluster, "failing", 2, group_id="order-17")
    for delay_ms in (0, 0, 0, 0, 0, 600_000):
        await nack(
            cluster, head := await hold(cluster, "failing"), delay_ms=delay_ms, reason=MARKUP
        )
    page = await visitor.open(cluster.url(1, "/"))
    banner = page.get_by_role("region", name="Health")
    await expect(banner).to_contain_text("A group is blocked: its first message has failed 6 times")
    await expect(banner).to_contain_text("message-queue purge QUEUE --id ID")
    await banner.get_by_role("link", name="failing").click()
    await page.get_by_role("button", name="Delayed 1").click()
    rows = page.get_by_role("table", name="messages").locator("tbody tr")
    await expect(rows).to_contain_text([MARKUP])
    note = page.get_by_role("note", name="Blocked group")
    await expect(note).to_contain_text(f"order-17 waits for message {head['id']}")
    await expect(note).to_contain_text(f"6 failed attempts. The last reason was {MARKUP}.")
    await note.get_by_role("button", name="Delete this message…").click()
    await page.get_by_role("button", name="Delete message").click()
    await expect(note).to_have_count(0)
    await expect(page.get_by_role("button", name="Ready 1")).to_be_visible()
    await expect(banner).not_to_contain_text("has failed")
    async with cluster.client(0) as client:
        await client.request("DELETE", "/queues/failing")


async def test_blocked_group_is_explained_and_raises_the_banner(visitor, cluster, hung_message):
    from playwright.async_api import expect

    page = await visitor.open(cluster.url(1, "/#grouped"))
    rows = page.get_by_role("table", name="messages").locator("tbody tr")
    await expect(rows.first).to_contain_text(re.compile("customer-4.*urgent: true"))
    await expect(page.get_by_text("The first 20 of 199.")).to_be_visible()
    await expect(page.get_by_role("figure", name="Messages")).to_contain_text("Ready 199")
    await page.get_by_role("button", name="In flight 1").click()
    await expect(rows).to_contain_text([MARKUP])
    await expect(rows).to_contain_text([message_uuid(hung_message["id"])])
    await expect(page.get_by_role("button", name="Purge…")).to_be_disabled()
    await expect(page.get_by_text("it removes the messages in every state")).to_be_visible()

    banner = page.get_by_role("region", name="Health")
    await expect(banner).to_contain_text("Needs attention. grouped has 199", timeout=90_000)
    hung = f"quiet has stuck work. A consumer is slow or hung: {MARKUP} has held"
    await expect(banner).to_contain_text(hung, timeout=90_000)
    await page.get_by_role("link", name="All queues").click()
    cause = f"A group is blocked: {MARKUP} has held"
    await expect(page.get_by_role("table", name="queues")).to_contain_text(cause)


async def test_rows_of_a_shared_dead_letter_queue_are_handled_one_by_one(visitor, cluster):
    from playwright.async_api import expect

    settings = json.dumps({"max_deliveries": 1, "dead_letter": "failures"}).encode()
    for queue in ("orders", "mail"):
        async with cluster.client(0) as client:
            await client.request("PUT", f"/queues/{queue}", body=settings)
        await produce(cluster, queue, 43)
        for message in await asyncio.gather(*(hold(cluster, queue) for _ in range(3))):
            await nack(cluster, message, reason=MARKUP)
    page = await visitor.open(cluster.url(1, "/#orders"))
    await page.get_by_role("button", name="Dead letters 6").click()
    rows = page.get_by_role("table", name="messages").locator("tbody tr")
    await expect(rows).to_contain_text([MARKUP] * 6)
    await expect(page.get_by_role("button", name="Purge…")).to_be_disabled()
    await expect(rows.filter(has_text="mail-").get_by_role("button")).to_have_count(0)
    await expect(rows.filter(has_text="mail-")).to_contain_text(["from another queue"] * 3)

    await rows.filter(has_text="orders-1").get_by_role("button", name="Delete").click()
    await page.get_by_role("button", name="Delete message").click()
    await expect(rows).to_have_count(5)
    await rows.filter(has_text="orders-2").get_by_role("button", name="Redrive").click()
    await page.get_by_role("button", name="Move message").click()
    await expect(rows.filter(has_text="orders-")).to_contain_text(["orders-0"])
    await expect(page.get_by_role("button", name="Ready 41")).to_be_visible()
    await page.get_by_role("button", name="Redrive…").click()
    await page.get_by_role("button", name="Move messages").click()
    await expect(page.get_by_text("1 dead letter back to orders, which leaves 3")).to_be_visible()

    # Going back while a dialog is open must not redirect its action to the other queue.
    await page.get_by_role("link", name="failures").click()
    await expect(page.get_by_role("heading", name="failures")).to_be_visible()
    await page.get_by_role("button", name="Purge…").click()
    await page.go_back()
    await page.get_by_role("button", name="Purge queue").click()
    await expect(page.get_by_text("Removed 3 messages from failures")).to_be_visible()
    await expect(page.get_by_role("button", name="Ready 42")).to_be_visible()
