"""Interrupt each kind of action of the four dashboards, in Chromium and against real nodes."""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest

from scripts.tests.releases import main_file_of
from testkit.browser import tokens_file
from testkit.cluster import Cluster
from testkit.fixtures.services import LAYOUTS, TOKEN

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

NAME = "payroll"  # Each service stores something with this name, which the page must forget.
DATA = {
    "lock": [("POST", "/acquire", {"client_id": "job", "lock_name": NAME, "ttl_ms": 600_000})],
    "queue": [
        ("PUT", "/queues/payroll", {"max_deliveries": 1}),
        ("POST", "/produce", {"queue": NAME, "messages": [{"body": 1}, {"body": 2}]}),
        ("PUT", "/topics/news/subscriptions/payroll", {}),
    ],
    "cache": [("POST", "/write", {"key": NAME, "value": "old"})],
    "secure": [("POST", "/set", {"key": NAME, "value": "old"})],
}


class Action(NamedTuple):
    service: str
    clicks: tuple[str, ...]  # The labels of the controls that lead to the dialog.
    fields: dict[str, str]
    button: str
    result: str


ACTIONS = {
    "release": Action("lock", (NAME, "Release…"), {"Reason": "hung"}, "Release", "Released"),
    "send": Action("queue", (NAME, "Send…"), {"Body": "typed"}, "Send", "Stored in"),
    "purge": Action("queue", (NAME, "Purge…"), {}, "Purge queue", "Removed"),
    "redrive": Action("queue", (NAME, "Redrive…"), {}, "Move messages", "Moved 1"),
    "subscribe": Action(
        "queue", ("Subscribe a queue…",), {"Topic": "t", "Queue": "q"}, "Subscribe", "Subscribed"
    ),
    "publish": Action("queue", ("Publish to news",), {"Body": "typed"}, "Publish", "Published"),
    "unsubscribe": Action(
        "queue", ("Unsubscribe payroll from news",), {}, "Unsubscribe", "Unsubscribed"
    ),
    "delete-topic": Action("queue", ("Delete news",), {}, "Delete topic", "Deleted"),
    "write": Action("cache", (NAME, "Write on this node…"), {"Value": "typed"}, "Write", "Wrote"),
    "create": Action("secure", ("New secret",), {"Key": "k", "Value": "typed"}, "Save", "Saved"),
    "edit": Action("secure", (NAME, "Edit payroll"), {"Value": "typed"}, "Save", "Saved"),
    "delete": Action("secure", (NAME, "Delete payroll"), {}, "Delete", "Deleted"),
}


class Node:
    """A single node with some data. `token` is the one that its dashboard needs, if any."""

    def __init__(self, service, cluster, directory):
        self.service, self.cluster, self.directory = service, cluster, directory
        self.token = self.accessor = ""

    async def request(self, method, path, body=None):
        async with self.cluster.client(0) as client:
            reply = await (
                client.post(path, body)
                if method == "POST"
                else client.request(method, path, body=body and json.dumps(body).encode())
            )
        assert reply.status < 300, reply
        return reply

    async def store_data(self):
        for request in DATA[self.service]:
            await self.request(*request)
        if self.service == "queue":  # Turn one message into a dead letter.
            message = (await self.request("GET", f"/consume?queue={NAME}")).json
            ids = {"message_id": message["id"], "receipt": message["receipt"]}
            await self.request("POST", "/nack", ids)

    async def revoke_token(self):
        if self.service == "secure":
            await self.request("DELETE", "/tokens", {"accessor": self.accessor})
        else:
            tokens_file(self.directory, **{TOKEN: "admin"})


@asynccontextmanager
async def run_node(service, mode, directory):
    layout, main, admin_token = LAYOUTS[service], str(main_file_of(service)), TOKEN
    flags = ["--insecure"] if mode == "insecure" else []
    if mode == "secured" and service == "secure":
        command = [sys.executable, main, "token", "bootstrap", "tokens.json"]
        admin_token = (
            await asyncio.to_thread(subprocess.check_output, command, cwd=directory, text=True)
        ).strip()
        flags.append("--tokens_file=tokens.json")
    elif mode == "secured":
        flags.append(tokens_file(directory, **{TOKEN: "admin", "operator": "admin"}))
    has_tokens = mode == "secured" or service == "secure"
    async with Cluster(
        lambda view: [sys.executable, main, *layout.flags(layout.nodes[0], view), *flags],
        1,
        root=directory,
        cwd=directory,
        channels=layout.channels,
        scheme=layout.scheme,
        headers={"Authorization": f"Bearer {admin_token}"} if has_tokens else None,
    ) as cluster:
        node = Node(service, cluster, directory)
        await node.store_data()
        if service == "secure":
            issued = (await node.request("POST", "/tokens", {"roles": ["admin"]})).json
            node.token, node.accessor = issued["token"], issued["accessor"]
        elif has_tokens:
            node.token = "operator"
        yield node


async def open_dialog(visitor, node, action, page=None):
    """Load the dashboard, open the action's dialog, and fill it in."""
    if page is None:
        page = await visitor.open(node.cluster.url(0, "/"), size=(1366, 768))
    if node.token:
        await visitor.enter_token(page, node.token)
    for name in action.clicks:
        link, button = (
            page.get_by_role(role, name=name, exact=True) for role in ("link", "button")
        )
        await link.or_(button).first.click()
    dialog = page.get_by_role("dialog")
    for label, text in action.fields.items():
        await dialog.get_by_label(label).fill(text)
    return dialog


def confirm(dialog, action):
    return dialog.get_by_role("button", name=action.button, exact=True).click()


@pytest.mark.parametrize("mode", ["development", "secured", "insecure"])
@pytest.mark.parametrize("name", ["release", "send", "write", "edit"])
async def test_action_works_in_each_mode(visitor, tmp_path, name, mode):
    action = ACTIONS[name]
    if (action.service, mode) == ("secure", "insecure"):
        pytest.skip("the store has no insecure mode")
    async with run_node(action.service, mode, tmp_path) as node:
        dialog = await open_dialog(visitor, node, action)
        await confirm(dialog, action)
        await expect(dialog.page.locator(".notification")).to_contain_text(action.result)
        await expect(dialog).to_have_count(0)
        await visitor.close()


@pytest.mark.parametrize("name", ["release", "purge", "write"])
async def test_page_explains_at_once_that_the_token_has_lost_a_right(visitor, tmp_path, name):
    action = ACTIONS[name]
    async with run_node(action.service, "secured", tmp_path) as node:
        page = (await open_dialog(visitor, node, action)).page
        await page.keyboard.press("Escape")
        explanation = page.get_by_text("This token may not")
        await expect(explanation).to_have_count(0)
        tokens_file(tmp_path, operator="read")
        await expect(explanation).to_be_visible()
        control = page.get_by_role("button", name=action.clicks[-1], disabled=False)
        await expect(control).to_have_count(0)
        await visitor.close()


@pytest.mark.parametrize("name", ACTIONS)
async def test_dialog_keeps_its_input_while_the_node_dies(visitor, tmp_path, name):
    action = ACTIONS[name]
    visitor.expect_error("net::ERR_")
    visitor.expect_error("503")  # The page reconnects while the node recovers.
    async with run_node(action.service, "secured", tmp_path) as node:
        dialog = await open_dialog(visitor, node, action)
        node.cluster.pause(0)
        await confirm(dialog, action)
        await expect(dialog.get_by_role("status")).to_contain_text("does not cancel")
        await dialog.get_by_role("button", name="Close").click()
        await expect(dialog.page.get_by_text("is still pending")).to_be_visible()

        node.cluster.kill(0)
        await expect(dialog.get_by_role("alert")).to_contain_text("The node is unreachable")
        for label, text in action.fields.items():
            await expect(dialog.get_by_label(label)).to_have_value(text)
        await node.cluster.start_all()
        await expect(dialog.page.locator(".live")).to_have_text("Live")
        await confirm(dialog, action)
        await expect(dialog.page.locator(".notification")).to_contain_text(action.result)
        await visitor.close()


@pytest.mark.parametrize("name", ACTIONS)
async def test_page_forgets_everything_after_a_reload_or_a_revocation(visitor, tmp_path, name):
    action = ACTIONS[name]
    visitor.expect_error("net::ERR_")
    async with run_node(action.service, "secured", tmp_path) as node:
        page = (await open_dialog(visitor, node, action)).page
        await page.goto("about:blank")
        await page.goto(node.cluster.url(0, "/"))
        await open_dialog(visitor, node, action, page)  # The interrupted action has had no effect.
        await node.revoke_token()
        await expect(page.get_by_role("alert")).to_contain_text("expired or was revoked")
        await expect(page.locator("dialog")).to_have_count(0)

        node.cluster.kill(0)
        await visitor.enter_token(page, "x")
        await expect(page.get_by_role("alert")).to_contain_text("unreachable")
        assert NAME not in await page.content()
        await visitor.close()
