"""Browser tests of the dashboard against a real pair, with tokens of different permissions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from testkit.browser import PHONE, Visitor

from .pair import ADMIN, USER, Pair, call, pair

if TYPE_CHECKING:
    from playwright.async_api import Locator, Page

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
ADMINS, USERS = (each["Authorization"].removeprefix("Bearer ") for each in (ADMIN, USER))
NASTY = "<img src=x onerror=document.title=1>"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    async with pair(tmp_path_factory.mktemp("page")) as nodes:
        await ask(nodes, "POST", "/set", {"key": "shop/password", "value": "old secret"})
        await ask(nodes, "POST", "/set", {"key": "shop/password", "value": 2**64 - 1})
        await ask(nodes, "POST", "/set", {"key": "wifi/guests", "value": NASTY})
        yield nodes


async def ask(cluster: Pair, method: str, path: str, body: object = None, node: int = 0) -> Any:
    async with cluster.client(node) as client:
        reply = await call(client, method, path, body)
    assert reply.status == 200, reply
    return reply.json


async def entered(visitor: Visitor, cluster: Pair, node: int, token: str, **how: Any) -> Page:
    """Open a node's dashboard and enter a token."""
    page = await visitor.open(cluster.url(node), **how)
    await expect(page.get_by_label("Token")).to_be_focused()
    await page.keyboard.insert_text(token)
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="Keys")).to_be_visible()
    return page


def key(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


async def test_a_token_comes_first_and_is_kept_in_memory_only(
    visitor: Visitor, cluster: Pair
) -> None:
    visitor.expect_error("status of 401")
    page = await entered(visitor, cluster, 0, USERS)
    await expect(key(page, "shop/password")).to_be_visible()
    kept = "[localStorage.length, sessionStorage.length, document.cookie, location.search].join()"
    assert await page.evaluate(kept) == "0,0,,"
    await page.get_by_role("button", name="Forget the token").click()
    await expect(page.get_by_label("Token")).to_have_value("")
    await expect(page.get_by_text("shop/password")).to_have_count(0)
    await page.get_by_label("Token").fill("a wrong one")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_contain_text("token required or invalid")


async def test_either_node_shows_the_pair_and_how_far_the_replica_is(
    visitor: Visitor, cluster: Pair
) -> None:
    visitor.expect_error("net::ERR_")
    primary = await entered(visitor, cluster, 0, ADMINS)
    replica = await entered(visitor, cluster, 1, USERS, dark=True, phone=True)
    record = (await ask(cluster, "GET", "/status"))["last_seq"]
    for page in (primary, replica):
        shown = page.get_by_role("region", name="Replication")
        for text in ("nodeA primary", "nodeB replica", "in step"):
            await expect(shown).to_contain_text(text)
        await expect(shown.get_by_text(f"record {record}")).to_have_count(2)
    assert await replica.evaluate("document.documentElement.scrollWidth") == PHONE[0]
    state = replica.get_by_role("banner").get_by_role("status")
    cluster.kill(1)
    await expect(state).to_contain_text("Connection lost")
    await expect(primary.get_by_text("last contact")).to_be_visible()
    await cluster.start_all()
    await expect(state).to_have_text("Live")
    await expect(primary.get_by_role("region", name="Replication")).to_contain_text("in step")


async def test_a_value_is_hidden_until_somebody_asks_for_it(
    visitor: Visitor, cluster: Pair
) -> None:
    page = await entered(visitor, cluster, 1, USERS)
    await key(page, "shop/password").press("Enter")
    history = page.get_by_role("table", name="History of shop/password")
    await expect(history.get_by_role("row")).to_have_count(3)
    assert "secret" not in await page.content()
    await history.get_by_role("button", name="Show version 1").press("Enter")
    await expect(history.locator("pre")).to_have_text("old secret")
    await history.get_by_role("button", name="Hide version 1").press("Enter")
    await expect(history.locator("pre")).to_have_count(0)
    await history.get_by_role("button", name="Show version 2").press("Enter")
    # The number must not be rounded.
    await expect(history.locator("pre")).to_have_text(str(2**64 - 1))
    await key(page, "wifi/guests").click()
    guests = page.get_by_role("table", name="History of wifi/guests")
    await guests.get_by_role("button", name="Show version 1").click()
    await expect(guests.locator("pre")).to_have_text(NASTY)
    assert await page.title() == "Secure key-value store"


async def test_nothing_is_shown_that_the_token_may_not_see(visitor: Visitor, cluster: Pair) -> None:
    rule = {"pattern": "wifi/*", "verbs": ["read", "list"]}
    await ask(cluster, "PUT", "/policies/support", {"rules": [rule]})
    token = (await ask(cluster, "POST", "/tokens", {"roles": ["support"]}))["token"]
    page = await entered(visitor, cluster, 0, token)
    await expect(key(page, "wifi/guests")).to_be_visible()
    await ask(cluster, "POST", "/set", {"key": "shop/other", "value": 1})
    await ask(cluster, "POST", "/set", {"key": "wifi/staff", "value": 1})
    # So the earlier write has been processed too.
    await expect(key(page, "wifi/staff")).to_be_visible()
    await expect(page.get_by_text("may not see the policies")).to_be_visible()
    await expect(page.get_by_text("may not read the audit log")).to_be_visible()
    assert "shop/" not in await page.content()
    await ask(cluster, "PUT", "/policies/support", {"rules": [{**rule, "pattern": "wifi/staff"}]})
    await expect(key(page, "wifi/guests")).to_have_count(0)
    await key(page, "wifi/staff").click()
    await page.get_by_role("button", name="Show version 1").click()
    await expect(page.locator("pre")).to_have_text("1")
    await ask(cluster, "PUT", "/policies/support", {"rules": [{**rule, "verbs": ["list"]}]})
    await expect(key(page, "wifi/guests")).to_be_visible()
    await expect(page.locator("pre")).to_have_count(0)


async def test_roles_and_patterns_are_a_table(visitor: Visitor, cluster: Pair) -> None:
    rules = [
        {"pattern": "books/+", "verbs": ["read", "write"]},
        {"pattern": "books/closed", "verbs": ["write"], "effect": "deny"},
    ]
    page = await entered(visitor, cluster, 1, ADMINS)
    await ask(cluster, "PUT", "/policies/bookkeeper", {"rules": rules})
    rights = page.get_by_role("table", name="Permissions")
    first = rights.get_by_role("row").filter(has_text="bookkeeper")
    await expect(first.get_by_role("img")).to_have_count(2)
    await expect(first.get_by_role("img", name="allow write")).to_be_visible()
    closed = rights.get_by_role("row").filter(has_text="books/closed")
    await expect(closed.get_by_role("img", name="deny write")).to_be_visible()


async def test_the_audit_log_of_both_nodes_is_shown_as_it_is_written_and_can_be_searched(
    visitor: Visitor, cluster: Pair
) -> None:
    page = await entered(visitor, cluster, 0, ADMINS)
    async with cluster.client(1) as client:
        assert (await call(client, "GET", "/get?key=nobody/has/it")).status == 404
    log = page.get_by_role("table", name="Audit log")
    line = log.get_by_role("row").filter(has_text="nobody/has/it")
    await expect(line).to_contain_text("failed (404)nodeB")
    search = page.get_by_role("searchbox", name="Search the audit log")
    await search.fill("pair.started")
    await page.get_by_role("button", name="Search the whole log").click()
    await expect(page.get_by_text("The whole log has been searched.")).to_be_visible()
    for node in ("nodeA", "nodeB"):
        started = log.get_by_role("row").filter(has_text=f"system{node}").first
        await expect(started).to_contain_text("demo tokens on")


async def test_of_ten_thousand_keys_the_first_hundred_are_shown_and_any_is_found(
    visitor: Visitor, cluster: Pair
) -> None:
    for first in range(0, 10_000, 125):
        ops = [{"op": "set", "key": f"many/{n:04}", "value": n} for n in range(first, first + 125)]
        await ask(cluster, "POST", "/txn", {"ops": ops})
    page = await entered(visitor, cluster, 1, USERS)
    await expect(key(page, "many/0099")).to_be_visible()
    await expect(key(page, "many/0100")).to_have_count(0)
    await expect(page.get_by_text("Showing the first 100 keys")).to_be_visible()
    await page.get_by_role("searchbox").fill("many/987")
    await expect(key(page, "many/9876")).to_be_visible()
    await expect(page.get_by_role("table", name="Keys").get_by_role("row")).to_have_count(11)
