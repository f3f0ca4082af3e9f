"""Tests that dashboard events respect permissions and cost nothing without subscribers."""

from __future__ import annotations

import asyncio
import json

import pytest

from secure_store.api.events import EventHub, Subscriber
from secure_store.api.service import VersionInfo
from secure_store.core.changes import PutPolicy, PutValue
from secure_store.core.policy import Verb
from secure_store.core.tokens import Principal
from secure_store.node import dashboard_feed
from secure_store.node.dashboard_feed import MAX_KEYS, MAX_LINES, DashboardFeed

AUDITOR, CLERK = Principal("a", ("auditor",)), Principal("c", ("clerk",))
WRITTEN = VersionInfo(1, 1, None, None, destroyed=False, readable=True)


class Node:
    """A node on which the auditor may only read the log, and the clerk only list `open/`."""

    node_id = "nodeA"
    audit_seq = 0

    def status(self) -> dict[str, object]:
        return {"id": self.node_id}

    def allows(self, principal: Principal, verb: Verb, key: str) -> bool:
        if principal is AUDITOR:
            return verb == "audit"
        return verb == "list" and key.startswith("open/")

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        return (WRITTEN,)

    async def audit_entries(self, after_seq: int, limit: int) -> list[bytes]:
        last = min(self.audit_seq, after_seq + limit)
        return [b'{"seq":%d}' % seq for seq in range(after_seq + 1, last + 1)]


class Pages:
    """A feed with open dashboards, and the events that they have received."""

    def __init__(self) -> None:
        self.node, self.hub = Node(), EventHub()
        self.showing = DashboardFeed(self.node, self.hub)
        self.heard: list[tuple[Principal, str]] = []

    def open(self, principal: Principal) -> Subscriber:
        page = Subscriber(principal, lambda: True, frozenset({"state", "keys", "lines"}))
        self.hub.subscribers.append(page)
        self.showing.on_subscribe(page)
        return page

    async def told(self, page: Subscriber, kind: str) -> dict[str, object]:
        """Wait for the subscriber's next event of this kind."""
        async with asyncio.timeout(10):
            while True:
                while page.lines:
                    name, data = page.lines.popleft().decode().split("\n")[:2]
                    self.heard.append((page.principal, name + data))
                    if name == f"event: {kind}":
                        return dict(json.loads(data.removeprefix("data: ")))
                await asyncio.sleep(0)


@pytest.fixture
def pages(monkeypatch: pytest.MonkeyPatch) -> Pages:
    monkeypatch.setattr(dashboard_feed, "PUSH_INTERVAL_S", 0.001)
    return Pages()


def put(key: str) -> PutValue:
    return PutValue(key, 1, b'"a secret"', 1, 0)


async def test_the_log_goes_to_who_may_read_it_and_keys_to_who_may_list_them(pages: Pages) -> None:
    auditor, clerk = pages.open(AUDITOR), pages.open(CLERK)
    pages.node.audit_seq = 2
    pages.showing.on_decided([put("open/a"), put("closed/b")])
    assert (await pages.told(auditor, "lines"))["entries"] == [{"seq": 1}, {"seq": 2}]
    assert await pages.told(clerk, "keys") == {"there": {"open/a": True}, "more": False}
    for page in (auditor, clerk):
        await pages.told(page, "state")
        await pages.told(page, "state")
    assert not [line for _, line in pages.heard if "closed" in line or "secret" in line]
    assert not [line for who, line in pages.heard if who is CLERK and "lines" in line]


async def test_policies_that_change_are_told_because_the_page_may_show_less(pages: Pages) -> None:
    clerk = pages.open(CLERK)
    pages.showing.on_decided([PutPolicy("clerk", ())])
    assert await pages.told(clerk, "rights") == {}


async def test_a_busy_node_tells_so_much_and_how_much_more_there_was(pages: Pages) -> None:
    auditor = pages.open(AUDITOR)
    pages.node.audit_seq = 1
    await pages.told(auditor, "lines")
    pages.node.audit_seq = 1000
    told = await pages.told(auditor, "lines")
    assert told["missed"] == 999 - MAX_LINES
    clerk = pages.open(CLERK)
    pages.showing.on_decided([put(f"open/{n}") for n in range(MAX_KEYS + 5)])
    keys = await pages.told(clerk, "keys")
    assert keys["more"] is True


async def test_nothing_is_noted_while_no_page_is_open(pages: Pages) -> None:
    page = pages.open(CLERK)
    pages.hub.subscribers.remove(page)
    pages.showing.on_decided([put("open/a")])
    again = pages.open(CLERK)
    pages.showing.on_decided([put("open/b")])
    assert (await pages.told(again, "keys"))["there"] == {"open/b": True}
