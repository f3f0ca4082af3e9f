"""Browser tests of what the dashboard's dialogs count and keep, and of its disabled controls."""

import hashlib
import json
import sys

import pytest
import pytest_asyncio

from queue_support.http_calls import get, post, produce, put
from queue_support.nodes import MAIN, queue_cluster
from testkit.browser import tokens_file
from testkit.cluster import Cluster

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
SCREEN = (1366, 768)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with queue_cluster(tmp_path_factory.mktemp("controls")) as started:
        yield started


@pytest_asyncio.fixture(loop_scope="session")
async def client(cluster):
    async with cluster.client(0) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secured(tmp_path_factory):
    """A node with a blocked group and a topic. Each token is the name of its right."""
    root = tmp_path_factory.mktemp("rights")
    flag = tokens_file(root, **{right: right for right in ("read", "send", "receive", "admin")})
    digest = hashlib.sha256(b"limited").hexdigest()
    limited = {"name": "limited", "right": "admin", "sha256": digest, "names": ["news", "jobs"]}
    path = root / "tokens.json"
    path.write_text(json.dumps([*json.loads(path.read_text()), limited]))

    def argv(view):
        addresses = [f"--addr={view.bind()}", f"--peers={view.bind()}"]
        return [sys.executable, str(MAIN), "--id=a", *addresses, f"--dataDir={view.data_dir}", flag]

    async with (
        Cluster(argv, 1, root=root) as node,
        node.client(0, {"Authorization": "Bearer admin"}) as client,
    ):
        await fill(client, "news", "capped")
        await put(client, "/topics/news/subscriptions/jobs", {})
        for body in range(2):
            await produce(client, "jobs", body, group_id="customer-4")
        message = (await get(client, "/consume?queue=jobs")).json
        lease = {"message_id": message["id"], "receipt": message["receipt"]}
        await post(client, "/nack", lease | {"delay_ms": 3_600_000})
        yield node


async def fill(client, topic, queue):
    """Publish seven messages to a queue that has room for two."""
    await put(client, f"/queues/{queue}", {"max_length": 2})
    await put(client, f"/topics/{topic}/subscriptions/{queue}", {})
    await post(client, "/publish", {"topic": topic, "messages": [{"body": 1}] * 7})


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


async def test_purge_counts_the_copies_in_a_topic_of_another_node(visitor, cluster, client):
    from playwright.async_api import expect

    async def owner(name):
        return (await get(client, f"/ring?queue={name}")).json["partitions"][0]["owner"]

    names = (f"news{number}" for number in range(100))
    topic = await anext(name for name in names if await owner(name) != await owner("capped"))
    await fill(client, topic, "capped")
    page = await visitor.open(cluster.url(1, "/#capped"), size=SCREEN)
    await button(page, "Purge…").click()
    await expect(page.get_by_role("dialog")).to_contain_text(
        "7 messages: 2 ready, 0 in flight, 0 delayed and 5 pending"
    )
    await button(page, "Purge queue").click()
    await expect(page.get_by_text("Removed 7 messages from capped")).to_be_visible()
    await expect(button(page, "Purge…")).to_be_disabled()
    await expect(page.get_by_text("because the queue is empty")).to_be_visible()
    await expect(button(page, "Redrive…")).to_be_disabled()
    await expect(page.get_by_text("has no dead letters")).to_be_visible()


async def test_queue_with_only_pending_copies_can_be_purged(visitor, cluster, client):
    from playwright.async_api import expect

    # An empty queue receives its copies within a second, unless its node has no space.
    async def report_no_ready_messages(route):
        await route.fulfill(json=await (await route.fetch()).json() | {"ready": 0})

    await fill(client, "waiting", "starved")
    page = await visitor.open(cluster.url(1, "/"), size=SCREEN)
    await page.route("**/queues/starved", report_no_ready_messages)
    await page.get_by_role("link", name="starved").first.click()
    await button(page, "Purge…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("5 messages: 0 ready")
    await page.unroute_all(behavior="wait")


@pytest.mark.parametrize(
    ("name", "opener", "action"),
    [
        ("left", "Unsubscribe left from left", "Unsubscribe"),
        ("gone", "Delete gone", "Delete topic"),
    ],
)
async def test_topic_actions_count_the_pending_copies(
    visitor, cluster, client, name, opener, action
):
    from playwright.async_api import expect

    await fill(client, name, name)
    page = await visitor.open(cluster.url(1, "/"), size=SCREEN)
    await button(page, opener).click()
    await expect(page.get_by_role("dialog")).to_contain_text("5 pending messages will be lost")
    await button(page, action).click()
    await expect(page.get_by_text(f"{name}, and discarded 5 pending messages")).to_be_visible()


async def test_replacing_a_subscription_shows_the_old_one_first(visitor, cluster, client):
    from playwright.async_api import expect

    async def subscription():
        [item] = (await get(client, "/topics/shop")).json["subscriptions"]
        return item["filter"], item["envelope"]

    old = {"kind": ["order"]}
    await put(client, "/topics/shop/subscriptions/billing", {"filter": old, "envelope": True})
    page = await visitor.open(cluster.url(1, "/"), size=SCREEN)
    await button(page, "Subscribe a queue…").click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Topic").fill("shop")
    await dialog.get_by_label("Queue").fill("billing")
    await button(page, "Subscribe").click()
    await expect(dialog.get_by_role("alert")).to_contain_text('the filter {"kind":["order"]}')
    assert await subscription() == (old, True)
    await button(page, "Replace filter").click()
    await expect(dialog).to_have_count(0)
    assert await subscription() == (None, True)


@pytest.mark.parametrize(
    ("action", "fragment", "opener"),
    [("Publish", "", "Publish to Publish"), ("Send", "Send", "Send…")],
)
async def test_invalid_headers_keep_the_dialog_and_its_input(
    visitor, cluster, client, action, fragment, opener
):
    from playwright.async_api import expect

    await put(client, f"/topics/{action}/subscriptions/{action}", {})
    page = await visitor.open(cluster.url(1, f"/#{fragment}"), size=SCREEN)
    await button(page, opener).click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Body").fill("typed")
    await dialog.get_by_label("Headers").fill("{kind: 'order'}")
    await button(page, action).click()
    await expect(dialog.get_by_role("alert")).to_contain_text("headers is not valid JSON")
    await expect(dialog.get_by_label("Body")).to_have_value("typed")
    await expect(dialog.get_by_label("Headers")).to_have_value("{kind: 'order'}")
    await dialog.get_by_label("Headers").fill('{"kind": "order"}')
    await button(page, action).click()
    await expect(dialog).to_have_count(0)
    [message] = (await get(client, f"/consume?queue={action}&max=9&wait_ms=20000")).json["messages"]
    assert (message["body"], message["headers"]) == ("typed", {"kind": "order"})


async def test_search_stays_visible_after_returning_to_all_queues(visitor, cluster, client):
    from playwright.async_api import expect

    for number in range(10):
        await produce(client, f"tenant{number}", 1)
    page = await visitor.open(cluster.url(1, "/"), size=SCREEN)
    search = page.get_by_role("searchbox", name="Search queues")
    await search.fill("tenant7")
    await expect(page.get_by_text("1 message in 1 matching queue")).to_be_visible()
    await page.get_by_role("link", name="tenant7").click()
    await page.get_by_role("link", name="All queues").click()
    await expect(search).to_have_value("tenant7")
    await expect(page.get_by_text("1 message in 1 matching queue")).to_be_visible()
    await search.fill("")
    queues = (await get(client, "/queues")).json["queues"]
    messages = sum(queue["ready"] + queue["in_flight"] + queue["delayed"] for queue in queues)
    await expect(page.get_by_text(f"{messages} messages in {len(queues)} queues")).to_be_visible()


@pytest.mark.parametrize("right", ["read", "send", "receive", "admin"])
async def test_page_explains_what_the_token_may_not_do(visitor, secured, right):
    from playwright.async_api import expect

    async def check(name, required_right, action):
        is_allowed = right in (required_right, "admin")
        await expect(page.get_by_text(f"may not {action}")).to_have_count(int(not is_allowed))
        await expect(button(page, name)).to_be_enabled(enabled=is_allowed)

    page = await visitor.open(secured.url(0, "/"), size=SCREEN)
    await visitor.enter_token(page, right)
    await expect(page.get_by_role("table", name="queues")).to_be_visible()
    await check("Send a message…", "send", "send messages")
    await check("Publish to news", "send", "publish")
    await check("Subscribe a queue…", "receive", "change subscriptions")
    await check("Unsubscribe jobs from news", "receive", "change subscriptions")
    await check("Delete news", "admin", "delete topics")

    if right == "send":
        visitor.expect_error("403")
    await page.get_by_role("link", name="jobs").first.click()
    await expect(button(page, "Delayed 1")).to_be_visible()
    await check("Send…", "send", "send messages")
    await check("Purge…", "admin", "purge, redrive or delete")
    if right == "send":
        await expect(page.get_by_role("alert")).to_contain_text("cannot read messages")
        await expect(page.get_by_text("customer-4")).to_have_count(0)
    else:
        await expect(page.get_by_role("note")).to_contain_text("customer-4")
        await check("Delete this message…", "admin", "purge, redrive or delete")


async def test_deleting_a_topic_counts_the_subscriptions_that_the_token_cannot_see(
    visitor, secured
):
    from playwright.async_api import expect

    page = await visitor.open(secured.url(0, "/"), size=SCREEN)
    await visitor.enter_token(page, "limited")
    await expect(page.get_by_text("1 queue that this token may not use")).to_be_visible()
    await button(page, "Delete news").click()
    await expect(page.get_by_role("dialog")).to_contain_text("its 2 subscriptions")
    await expect(page.get_by_role("dialog")).to_contain_text("5 pending messages will be lost")
