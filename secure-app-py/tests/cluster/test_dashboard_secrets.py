"""Browser tests that a secret is shown exactly, and only while it and the token are valid."""

from contextlib import closing

import pytest

from store_support.cluster import http_request, make_pair
from testkit.cluster import until

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
ADMIN_TOKEN = "token-admin-123"


async def post(pair, path, **body):
    async with pair.client(0) as client:
        reply = await http_request(client, "POST", path, body)
    assert reply.status == 200, reply
    return reply.json


async def reveal(visitor, pair, key, token=ADMIN_TOKEN, node=0):
    """Open the dashboard, and show the first version of a key."""
    page = await visitor.open(pair.url(node))
    await visitor.enter_token(page, token)
    await page.get_by_role("button", name=key, exact=True).click()
    await page.get_by_role("button", name="Show version 1").click()
    await expect(page.locator("pre")).to_be_visible()
    return page


@pytest.mark.parametrize("is_node_down", [False, True])
async def test_expiry_of_the_token_closes_the_editor(visitor, tmp_path, is_node_down):
    visitor.expect_error("net::ERR_")
    async with make_pair(tmp_path) as pair:
        await post(pair, "/set", key="db", value="hunter2")
        token = await post(pair, "/tokens", roles=["admin"], ttl_ms=10_000)
        page = await reveal(visitor, pair, "db", token["token"])
        await page.get_by_role("button", name="Edit db").click()
        await expect(page.get_by_label("Value")).to_have_value("hunter2")
        await page.get_by_label("Value").fill("hunter2, edited")
        if is_node_down:
            pair.kill(0)
            await expect(page.locator("pre")).to_have_count(0)
        await expect(page.get_by_role("alert")).to_contain_text("expired or was revoked")
        await expect(page.locator("dialog")).to_have_count(0)
        assert "hunter2" not in await page.content()
        await visitor.close()


@pytest.mark.parametrize("cause", ["connection", "expired", "no longer available"])
async def test_editor_without_input_closes_when_its_value_is_hidden(visitor, tmp_path, cause):
    visitor.expect_error("net::ERR_")
    visitor.expect_error("status of 40")
    async with make_pair(tmp_path) as pair, pair.client(0) as client:

        async def allow(*verbs):
            rules = [{"pattern": "*", "verbs": verbs}]
            reply = await http_request(client, "PUT", "/policies/editor", {"rules": rules})
            assert reply.status == 200, reply

        await allow("read", "write", "list")
        token = (await post(pair, "/tokens", roles=["editor"]))["token"]
        ttl_ms = 10_000 if cause == "expired" else 600_000
        await post(pair, "/set", key="db", value="hunter2", ttl_ms=ttl_ms)
        page = await reveal(visitor, pair, "db", token)
        await page.get_by_role("button", name="Edit db").click()
        await expect(page.get_by_label("Value")).to_have_value("hunter2")
        if cause == "connection":
            pair.kill(0)
        elif cause == "no longer available":
            await allow("list")
        await expect(page.locator(".notification")).to_contain_text(cause)
        await expect(page.locator("dialog")).to_have_count(0)
        assert "hunter2" not in await page.content()
        await visitor.close()


@pytest.mark.parametrize(("action", "button"), [("Edit", "Save"), ("Delete", "Delete")])
async def test_dialog_notices_that_its_key_was_recreated(visitor, tmp_path, action, button):
    visitor.expect_error("404")
    async with make_pair(tmp_path) as pair, pair.client(0) as client:
        await post(pair, "/set", key="db", value="first")
        page = await reveal(visitor, pair, "db")
        await page.get_by_role("button", name=f"{action} db").click()
        dialog = page.get_by_role("dialog")
        if action == "Edit":
            await dialog.get_by_label("Value").fill("typed")
        await client.request("DELETE", "/v1/secret/metadata/db")
        await post(pair, "/set", key="db", value="second")
        await dialog.get_by_role("button", name=button).click()
        await expect(dialog.get_by_role("alert")).to_contain_text("has changed")
        assert (await client.get("/get?key=db&version=1")).json["value"] == "second"
        await visitor.close()


@pytest.mark.parametrize("repetition", ["click", "enter"])
async def test_repeated_input_does_not_accept_an_unread_conflict(visitor, tmp_path, repetition):
    visitor.expect_error("409")
    async with make_pair(tmp_path) as pair, pair.client(0) as client:
        await post(pair, "/set", key="db", value="first")
        page = await reveal(visitor, pair, "db")
        await page.get_by_role("button", name="New secret").click()
        await page.get_by_label("Value").fill("typed")
        await page.get_by_label("Key", exact=True).fill("db")
        await page.keyboard.press("Enter")
        overwrite = page.get_by_role("button", name="Overwrite")
        await overwrite.hover()
        if repetition == "enter":
            await page.keyboard.press("Enter")
        else:
            await page.mouse.down(click_count=2)
            await page.mouse.up(click_count=2)
        await expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("already has")
        assert (await client.get("/get?key=db")).json["value"] == "first"
        await overwrite.click()
        await expect(page.get_by_text("Saved db.")).to_be_visible()
        await visitor.close()


@pytest.mark.parametrize("node", [0, 1])
async def test_expired_secret_leaves_the_page_although_it_cannot_be_removed(
    visitor, tmp_path, node
):
    async with make_pair(tmp_path) as pair:
        await post(pair, "/set", key="brief", value="hunter2", ttl_ms=8000)
        page = await reveal(visitor, pair, "brief", node=node)
        pair.kill(1 - node)
        await expect(page.locator("pre")).to_have_count(0)
        await expect(page.get_by_role("button", name="brief", exact=True)).to_have_count(0)
        await visitor.close()


async def test_value_of_a_destroyed_key_is_not_shown_for_its_successor(visitor, tmp_path):
    async with make_pair(tmp_path) as pair:
        await post(pair, "/set", key="db", value="first")
        page = await reveal(visitor, pair, "db")
        await post(pair, "/destroy", key="db")
        await post(pair, "/set", key="db", value="second")
        await expect(page.locator("pre")).to_have_count(0)
        await page.get_by_role("button", name="Show version 1").click()
        await expect(page.locator("pre")).to_have_text("second")
        await visitor.close()


@pytest.mark.parametrize(
    "text", ['{"b":1,"10":[1.10,{}],"2":{"value":"a, \\"b\\": [c"}}', '""', '"123"', "[]"]
)
async def test_unchanged_secret_is_saved_unchanged(visitor, tmp_path, text):
    async with make_pair(tmp_path) as pair, pair.client(0) as client:
        await client.request("POST", "/set", body=b'{"key":"k","value":%b}' % text.encode())
        page = await reveal(visitor, pair, "k")
        await page.get_by_role("button", name="Edit k").click()
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_text("Saved k.")).to_be_visible()
        reply = await client.get("/get?key=k&version=2")
        assert b'"value":%b' % text.encode() in reply.body
        await visitor.close()


async def test_throttled_token_is_explained_in_the_form(visitor, tmp_path):
    visitor.expect_error("429")
    async with make_pair(tmp_path) as pair, pair.client(0, {"Authorization": "Bearer a"}) as client:
        page = await visitor.open(pair.url(0))
        await page.get_by_label("Token").fill("mistyped")
        for _ in range(60):
            await client.get("/whoami")
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("alert")).to_contain_text("Too many attempts")
        await expect(page.get_by_role("region", name="Health")).to_contain_text("Ready")
        await visitor.enter_token(page, "token-user-ABC")
        await expect(page.get_by_text("This token may not create or edit keys")).to_be_visible()
        await visitor.close()


async def test_page_explains_a_missing_partner(visitor, tmp_path):
    visitor.expect_error("503")
    visitor.expect_error("net::ERR_")  # The node replaces its server when it opens its data.
    with closing(make_pair(tmp_path)) as pair:
        pair.prepare()
        pair.start(0)
        await until(lambda: "waiting for" in pair.nodes[0].output())
        page = await visitor.open(pair.url(0))
        banner = page.get_by_role("region", name="Health")
        await expect(banner).to_contain_text(f"waiting for {pair.url(1)}")
        await visitor.enter_token(page, ADMIN_TOKEN)

        pair.start(1)
        await expect(banner).to_contain_text("Healthy")
        pair.kill(1)
        await expect(banner).to_contain_text("the pair is strict and nodeB is not in step")
        await page.get_by_role("button", name="New secret").click()
        await page.get_by_label("Key", exact=True).fill("k")
        await page.get_by_label("Value").fill("typed")
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text(
            "Start the replica"
        )
        await expect(page.get_by_label("Value")).to_have_value("typed")
        await visitor.close()
