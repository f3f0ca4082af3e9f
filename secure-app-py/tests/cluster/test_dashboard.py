"""Browser tests of the dashboard against a real pair, with tokens of different permissions."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import pytest
import pytest_asyncio

from store_support.cluster import ADMIN, USER, Pair, http_request, make_pair
from testkit.browser import PHONE_VIEWPORT, Visitor
from testkit.cluster import until

if TYPE_CHECKING:
    from playwright.async_api import Locator, Page

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
ADMIN_TOKEN, USER_TOKEN = (item["Authorization"].removeprefix("Bearer ") for item in (ADMIN, USER))
XSS_PAYLOAD = "<img src=x onerror=document.title=1>"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    async with make_pair(tmp_path_factory.mktemp("page")) as nodes:
        await request_json(nodes, "POST", "/set", {"key": "shop/password", "value": "old secret"})
        await request_json(nodes, "POST", "/set", {"key": "shop/password", "value": 2**64 - 1})
        await request_json(nodes, "POST", "/set", {"key": "wifi/guests", "value": XSS_PAYLOAD})
        yield nodes


async def request_json(
    cluster: Pair, method: str, path: str, body: object = None, node: int = 0
) -> Any:
    async with cluster.client(node) as client:
        reply = await http_request(client, method, path, body)
    assert reply.status == 200, reply
    return reply.json


async def open_dashboard(
    visitor: Visitor, cluster: Pair, node: int, token: str, **options: Any
) -> Page:
    """Open a node's dashboard and enter a token."""
    page = await visitor.open(cluster.url(node), **options)
    await expect(page.get_by_label("Token")).to_be_focused()
    await page.keyboard.insert_text(token)
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="Keys")).to_be_visible()
    return page


def key_button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


async def test_token_is_required_and_kept_only_in_memory(visitor: Visitor, cluster: Pair) -> None:
    visitor.expect_error("status of 401")
    page = await open_dashboard(visitor, cluster, 0, USER_TOKEN)
    await expect(key_button(page, "shop/password")).to_be_visible()
    storage_script = (
        "[localStorage.length, sessionStorage.length, document.cookie, location.search].join()"
    )
    assert await page.evaluate(storage_script) == "0,0,,"
    await page.get_by_role("button", name="Forget the token").click()
    await expect(page.get_by_label("Token")).to_have_value("")
    await expect(page.get_by_text("shop/password")).to_have_count(0)
    await page.get_by_label("Token").fill("a wrong one")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert").filter(has_text="required or invalid")).to_be_visible()


async def test_both_nodes_show_replication_status(visitor: Visitor, cluster: Pair) -> None:
    visitor.expect_error("net::ERR_")
    primary = await open_dashboard(visitor, cluster, 0, ADMIN_TOKEN)
    replica = await open_dashboard(visitor, cluster, 1, USER_TOKEN, dark=True, phone=True)
    last_seq = (await request_json(cluster, "GET", "/status"))["last_seq"]
    for page in (primary, replica):
        section = page.get_by_role("region", name="Replication")
        for text in ("nodeA primary", "nodeB replica", "in step"):
            await expect(section).to_contain_text(text)
        await expect(section.get_by_text(f"record {last_seq}")).to_have_count(2)
    assert await replica.evaluate("document.documentElement.scrollWidth") == PHONE_VIEWPORT[0]
    connection_status = replica.get_by_role("banner").get_by_role("status")
    cluster.kill(1)
    await expect(connection_status).to_contain_text("Connection lost")
    await expect(primary.get_by_text("last contact")).to_be_visible()
    await cluster.start_all()
    await expect(connection_status).to_have_text("Live")
    await expect(primary.get_by_role("region", name="Replication")).to_contain_text("in step")


async def test_value_is_hidden_until_revealed(visitor: Visitor, cluster: Pair) -> None:
    page = await open_dashboard(visitor, cluster, 1, USER_TOKEN)
    await key_button(page, "shop/password").press("Enter")
    history = page.get_by_role("table", name="History of shop/password")
    await expect(history.get_by_role("row")).to_have_count(3)
    assert "secret" not in await page.content()
    await history.get_by_role("button", name="Show version 1").press("Enter")
    await expect(history.locator("pre")).to_have_text("old secret")
    await history.get_by_role("button", name="Hide version 1").press("Enter")
    await expect(history.locator("pre")).to_have_count(0)
    await history.get_by_role("button", name="Show version 2").press("Enter")
    # The value is too large for a JavaScript number, and the dashboard must not round it.
    await expect(history.locator("pre")).to_have_text(str(2**64 - 1))
    await key_button(page, "wifi/guests").click()
    guests = page.get_by_role("table", name="History of wifi/guests")
    await guests.get_by_role("button", name="Show version 1").click()
    await expect(guests.locator("pre")).to_have_text(XSS_PAYLOAD)
    assert await page.title() == "Secure key-value store"


async def test_dashboard_respects_token_permissions(visitor: Visitor, cluster: Pair) -> None:
    rule = {"pattern": "wifi/*", "verbs": ["read", "list"]}
    await request_json(cluster, "PUT", "/policies/support", {"rules": [rule]})
    token = (await request_json(cluster, "POST", "/tokens", {"roles": ["support"]}))["token"]
    page = await open_dashboard(visitor, cluster, 0, token)
    await expect(key_button(page, "wifi/guests")).to_be_visible()
    await request_json(cluster, "POST", "/set", {"key": "shop/other", "value": 1})
    await request_json(cluster, "POST", "/set", {"key": "wifi/staff", "value": 1})
    # Events arrive in order, so this also shows that the write to shop/other was processed.
    await expect(key_button(page, "wifi/staff")).to_be_visible()
    await expect(page.get_by_text("may not see the policies")).to_be_visible()
    await expect(page.get_by_text("may not read the audit log")).to_be_visible()
    assert "shop/" not in await page.content()
    await request_json(
        cluster, "PUT", "/policies/support", {"rules": [{**rule, "pattern": "wifi/staff"}]}
    )
    await expect(key_button(page, "wifi/guests")).to_have_count(0)
    await key_button(page, "wifi/staff").click()
    await page.get_by_role("button", name="Show version 1").click()
    await expect(page.locator("pre")).to_have_text("1")
    await request_json(
        cluster, "PUT", "/policies/support", {"rules": [{**rule, "verbs": ["list"]}]}
    )
    await expect(key_button(page, "wifi/guests")).to_be_visible()
    await expect(page.locator("pre")).to_have_count(0)


async def test_secret_is_created_edited_and_deleted_at_the_replica(
    visitor: Visitor, cluster: Pair
) -> None:
    visitor.expect_error("status of 409")
    page = await open_dashboard(visitor, cluster, 1, ADMIN_TOKEN)
    editor, key = page.get_by_role("dialog"), f"edited/{XSS_PAYLOAD}"

    async def stored_value() -> Any:
        return (await request_json(cluster, "GET", f"/get?key={quote(key)}"))["value"]

    await page.get_by_role("button", name="New secret").click()
    await editor.get_by_label("Key").fill("edited/")
    await editor.get_by_label("Value").fill("{")
    await editor.get_by_role("button", name="Save").click()
    await expect(editor.get_by_role("alert")).to_contain_text("slashes")
    await editor.get_by_label("Key").fill(key)
    await editor.get_by_label("Format").select_option("json")
    await editor.get_by_role("button", name="Save").click()
    await expect(editor.get_by_role("alert")).to_contain_text("not valid JSON")
    await editor.get_by_label("Value").fill(f'{{"pin": {2**64 - 1}}}')
    await editor.get_by_role("button", name="Save").click()
    await key_button(page, key).click()
    assert await stored_value() == {"pin": 2**64 - 1}

    await key_button(page, f"Edit {key}").click()
    await expect(editor.get_by_label("Value")).to_have_value(f'{{\n  "pin": {2**64 - 1}\n}}')
    await expect(editor.get_by_label("Format")).to_have_value("json")
    await request_json(cluster, "POST", "/set", {"key": key, "value": "a colleague's change"})
    await editor.get_by_label("Format").select_option("text")
    await editor.get_by_label("Value").fill("123\nmine\n")
    await editor.get_by_role("button", name="Save").click()
    await expect(editor.get_by_role("alert")).to_contain_text("has changed")
    assert await stored_value() == "a colleague's change"
    await editor.get_by_role("button", name="Overwrite").click()
    await expect(key_button(page, "Show version 3")).to_be_visible()
    assert await stored_value() == "123\nmine\n"

    await key_button(page, f"Delete {key}").click()
    await editor.get_by_role("button", name="Delete").click()
    await expect(key_button(page, key)).to_have_count(0)
    assert (await request_json(cluster, "GET", "/list?prefix=edited/"))["keys"] == []


async def open_editor(visitor: Visitor, cluster: Pair, key: str) -> Locator:
    """Open the editor for a key, and enter the value `mine`."""
    visitor.expect_error("status of 409")
    page = await open_dashboard(visitor, cluster, 0, ADMIN_TOKEN)
    await key_button(page, key).click()
    await key_button(page, f"Edit {key}").click()
    await page.get_by_role("dialog").get_by_label("Value").fill("mine")
    return page.get_by_role("dialog")


async def newest_version(cluster: Pair, key: str) -> dict[str, Any]:
    return (await request_json(cluster, "GET", f"/history?key={key}"))["versions"][-1]


async def test_overwrite_names_the_version_and_starts_the_keys_own_period(
    visitor: Visitor, cluster: Pair
) -> None:
    async with cluster.client(0) as client:
        settings = {"cas_required": True, "delete_version_after": "1h"}
        await http_request(client, "POST", "/v1/secret/metadata/timed/cas", settings)
    await request_json(
        cluster, "POST", "/set", {"key": "timed/cas", "value": "a", "expected_version": 0}
    )
    editor = await open_editor(visitor, cluster, "timed/cas")
    for version, button in ((1, "Save"), (2, "Overwrite")):
        change = {"key": "timed/cas", "value": "theirs", "expected_version": version}
        await request_json(cluster, "POST", "/set", change)
        async with editor.page.expect_response("**/set") as response:
            await editor.get_by_role("button", name=button).click()
        assert (await response.value).status == 409
    await editor.get_by_role("button", name="Overwrite").click()
    await expect(editor).to_have_count(0)
    newest = await newest_version(cluster, "timed/cas")
    assert (newest["version"], newest["expires_ms"] - newest["created_ms"]) == (4, 3_600_000)


async def test_overwrite_does_not_reuse_a_deadline_that_has_passed(
    visitor: Visitor, cluster: Pair
) -> None:
    async def has_expired() -> bool:
        return not (await newest_version(cluster, "timed/brief"))["readable"]

    await request_json(
        cluster, "POST", "/set", {"key": "timed/brief", "value": "a", "ttl_ms": 600_000}
    )
    editor = await open_editor(visitor, cluster, "timed/brief")
    await request_json(cluster, "POST", "/set", {"key": "timed/brief", "value": "b", "ttl_ms": 500})
    await until(has_expired)
    await editor.get_by_role("button", name="Save").click()
    await editor.get_by_role("button", name="Overwrite").click()
    await expect(editor).to_have_count(0)
    newest = await newest_version(cluster, "timed/brief")
    assert (newest["version"], newest["expires_ms"] - newest["created_ms"]) == (3, 500)


async def test_only_permitted_actions_are_offered(visitor: Visitor, cluster: Pair) -> None:
    rules = [{"pattern": "shop/*", "verbs": ["list"]}]
    await request_json(cluster, "PUT", "/policies/clerk", {"rules": rules})
    token = (await request_json(cluster, "POST", "/tokens", {"roles": ["clerk"]}))["token"]
    page = await open_dashboard(visitor, cluster, 0, token)
    await key_button(page, "shop/password").click()
    await expect(page.get_by_text("may not read this key")).to_be_visible()
    for name in ("New secret", "Edit shop/password"):
        await expect(key_button(page, name)).to_have_count(0)
    rules = [{"pattern": "shop/*", "verbs": ["list", "write"]}]
    await request_json(cluster, "PUT", "/policies/clerk", {"rules": rules})
    await expect(key_button(page, "New secret")).to_be_visible()
    await key_button(page, "Edit shop/password").click()
    await expect(page.get_by_role("dialog").get_by_label("Value")).to_have_value("")
    await expect(key_button(page, "Delete shop/password")).to_have_count(0)


async def test_permissions_table_shows_rules(visitor: Visitor, cluster: Pair) -> None:
    rules = [
        {"pattern": "books/+", "verbs": ["read", "write"]},
        {"pattern": "books/closed", "verbs": ["write"], "effect": "deny"},
    ]
    page = await open_dashboard(visitor, cluster, 1, ADMIN_TOKEN)
    await request_json(cluster, "PUT", "/policies/bookkeeper", {"rules": rules})
    permissions = page.get_by_role("table", name="Permissions")
    allow_row = permissions.get_by_role("row").filter(has_text="bookkeeper")
    await expect(allow_row.get_by_role("img")).to_have_count(2)
    await expect(allow_row.get_by_role("img", name="allow write")).to_be_visible()
    deny_row = permissions.get_by_role("row").filter(has_text="books/closed")
    await expect(deny_row.get_by_role("img", name="deny write")).to_be_visible()


async def test_audit_log_is_live_and_searchable(visitor: Visitor, cluster: Pair) -> None:
    page = await open_dashboard(visitor, cluster, 0, ADMIN_TOKEN)
    async with cluster.client(1) as client:
        assert (await http_request(client, "GET", "/get?key=nobody/has/it")).status == 404
    log = page.get_by_role("table", name="Audit log")
    entry_row = log.get_by_role("row").filter(has_text="nobody/has/it")
    for text in ("failed (404)", "nodeB"):
        await expect(entry_row).to_contain_text(text)
    # The dashboard searches only the nodes from which it has already received entries.
    await expect(log.get_by_role("cell", name="nodeA", exact=True).first).to_be_visible()
    search = page.get_by_role("searchbox", name="Search the audit log")
    await search.fill("pair.started")
    await search.press("Enter")
    await expect(page.get_by_text("log of nodeA and nodeB has been searched")).to_be_visible()
    for node in ("nodeA", "nodeB"):
        startup_row = log.get_by_role("row").filter(has_text=f"node:{node}").first
        await expect(startup_row).to_contain_text("demo tokens on")


async def test_scrapes_do_not_displace_audit_entries(visitor: Visitor, cluster: Pair) -> None:
    async with cluster.client(0) as client:
        await http_request(client, "GET", "/get?key=before/scrapes")
        for _ in range(150):
            await http_request(client, "GET", "/metrics")
    page = await open_dashboard(visitor, cluster, 0, ADMIN_TOKEN)
    log = page.get_by_role("table", name="Audit log")
    scrapes = log.get_by_role("cell", name="metrics", exact=True)
    await expect(log.get_by_text("before/scrapes")).to_be_visible()
    await expect(scrapes).to_have_count(0)
    await page.get_by_role("searchbox", name="Search the audit log").fill("metrics")
    await page.get_by_role("button", name="Search the whole log").click()
    await expect(scrapes.first).to_be_visible()


async def test_key_list_is_limited_and_filtered_by_prefix(visitor: Visitor, cluster: Pair) -> None:
    for batch_start in range(0, 10_000, 125):
        ops = [
            {"op": "set", "key": f"many/{n:04}", "value": n}
            for n in range(batch_start, batch_start + 125)
        ]
        await request_json(cluster, "POST", "/txn", {"ops": ops})
    page = await open_dashboard(visitor, cluster, 1, USER_TOKEN)
    await expect(key_button(page, "many/0099")).to_be_visible()
    await expect(key_button(page, "many/0100")).to_have_count(0)
    await expect(page.get_by_text("Showing the first 100 keys")).to_be_visible()
    await page.get_by_label("Filter keys").fill("many/987")
    await expect(key_button(page, "many/9876")).to_be_visible()
    await expect(page.get_by_role("table", name="Keys").get_by_role("row")).to_have_count(11)


async def test_deleted_keys_are_replaced_by_the_next_ones(visitor: Visitor, cluster: Pair) -> None:
    keys = [f"a/{n:03}" for n in range(101)]
    ops = [{"op": "set", "key": key, "value": 1} for key in keys]
    await request_json(cluster, "POST", "/txn", {"ops": ops})
    page = await open_dashboard(visitor, cluster, 0, USER_TOKEN)
    await expect(key_button(page, keys[0])).to_be_visible()
    ops = [{"op": "delete", "key": key} for key in keys[:100]]
    await request_json(cluster, "POST", "/txn", {"ops": ops})
    await expect(key_button(page, keys[100])).to_be_visible()


async def test_values_are_distinct_and_delete_spares_a_newer_version(
    visitor: Visitor, cluster: Pair
) -> None:
    visitor.expect_error("status of 409")
    page = await open_dashboard(visitor, cluster, 1, ADMIN_TOKEN)
    values = [False, "false", None, "", 0, {}]  # Only "false" needs a label.
    for value in values:
        await request_json(cluster, "POST", "/set", {"key": "a/kinds", "value": value})
    await key_button(page, "a/kinds").click()
    history = page.get_by_role("table", name="History of a/kinds")
    for version, value in enumerate(values, 1):
        await key_button(page, f"Show version {version}").click()
        cell = history.get_by_role("cell", name=f"Hide version {version}")
        await expect(cell.locator("pre")).to_have_text(value or json.dumps(value))
        await expect(cell.get_by_text("Stored as text")).to_have_count(int(value == "false"))
    await key_button(page, "Delete a/kinds").click()
    await request_json(cluster, "POST", "/set", {"key": "a/kinds", "value": "newer"})
    await key_button(page, "Delete").click()
    await expect(page.get_by_text("Nothing was deleted")).to_be_visible()
    assert (await newest_version(cluster, "a/kinds"))["readable"]


async def test_distant_expiry_has_a_date(visitor: Visitor, cluster: Pair) -> None:
    body = {"roles": ["user"], "name": "weekly", "ttl_ms": 7 * 86_400_000}
    await request_json(cluster, "POST", "/tokens", body)
    page = await open_dashboard(visitor, cluster, 0, ADMIN_TOKEN)
    row = page.get_by_role("table", name="Tokens").get_by_role("row", name="weekly")
    await expect(row.get_by_role("cell").last).to_have_text(re.compile(r"^\d+ [A-Z]"))


async def test_charts_count_the_peer_and_not_the_dashboard(visitor: Visitor, cluster: Pair) -> None:
    page = await open_dashboard(visitor, cluster, 0, USER_TOKEN)
    requests = page.get_by_role("figure", name="Requests")
    await expect(requests).to_contain_text("Both nodesReads 0/sWrites 0/s")
    async with cluster.client(1, USER) as client:
        await http_request(client, "GET", "/get?key=shop/password")
        assert (await http_request(client, "GET", "/policies")).status == 403
    for series in ("Reads", "Forbidden"):
        await expect(page.get_by_role("img", name=f"{series}: between 0/s and 0/s")).to_be_hidden()
    await expect(page.get_by_text("Recent denials")).to_be_hidden()  # It needs the audit right.


async def test_busy_log_hides_neither_denials_nor_search_results(
    visitor: Visitor, cluster: Pair
) -> None:
    token = await request_json(cluster, "POST", "/tokens", {"roles": ["user"], "name": "mailer"})

    async def deny_before_burst(key: str) -> None:
        async with cluster.client(1, {"Authorization": f"Bearer {token['token']}"}) as client:
            reply = await http_request(client, "POST", "/set", {"key": key, "value": 1})
            assert reply.status == 403
            for _ in range(650):
                await http_request(client, "GET", f"/get?key=after/{key}")

    await deny_before_burst("earlier")
    page = await open_dashboard(visitor, cluster, 0, ADMIN_TOKEN)
    rows = page.get_by_role("table", name="denials").get_by_role("row", name="mailer")
    await expect(rows).to_contain_text("earlier")
    log = page.get_by_role("region", name="Audit log")
    async with asyncio.timeout(60):
        while not await log.get_by_text("has skipped entries").is_visible():
            await deny_before_burst("later")
    await expect(rows.filter(has_text="later")).to_be_visible(timeout=60_000)

    await log.get_by_role("searchbox").fill("after/earlier")
    done, button = log.get_by_text("has been searched"), log.locator(".more button:enabled")
    while not await done.is_visible():
        await log.evaluate("log => log.querySelector('.more button')?.click()")
        await expect(done.or_(button)).to_be_visible()
    await expect(log.locator("tbody tr")).to_have_count(650)
