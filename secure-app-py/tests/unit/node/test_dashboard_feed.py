"""Tests that dashboard events respect permissions and cost nothing without subscribers."""

import asyncio
import json
from unittest.mock import Mock

import pytest

from secure_store.core.access.policy import Verb
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.changes import PutPolicy, PutValue
from secure_store.metrics import Metrics
from secure_store.node import dashboard_feed
from secure_store.node.dashboard_feed import MAX_KEYS, MAX_LINES, DashboardFeed
from secure_store.node.events import EventHub, Subscriber
from secure_store.node.results import VersionInfo

AUDITOR, CLERK = Principal("a", ("auditor",)), Principal("c", ("clerk",))
WRITTEN = VersionInfo(1, 1, None, None, destroyed=False, readable=True)


class StubNode:
    """A node's parts. The auditor may only read the log, and the clerk only list `open/`."""

    node_id = "nodeA"
    seq = 0

    def status(self) -> dict[str, object]:
        return {"id": self.node_id}

    def allows(self, principal: Principal, verb: Verb, key: str) -> bool:
        if principal is AUDITOR:
            return verb == "audit"
        return verb == "list" and key.startswith("open/")

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        return (WRITTEN,)

    def expired_versions(self, limit: int) -> list[tuple[str, int]]:
        return []

    async def entries(self, after_seq: int, limit: int) -> list[bytes]:
        last = min(self.seq, after_seq + limit)
        return [b'{"seq":%d}' % seq for seq in range(after_seq + 1, last + 1)]


class Dashboards:
    """A feed with open dashboards, and the events that they have received."""

    def __init__(self) -> None:
        self.node, self.hub = StubNode(), EventHub()
        self.feed = DashboardFeed(
            node_id=self.node.node_id,
            events=self.hub,
            health=self.node,
            metrics=Metrics(),
            authorizer=self.node,
            reader=self.node,
            audit=self.node,
            audit_access=self.node,
            peer_proxy=Mock(),
        )
        self.received: list[tuple[Principal, str]] = []

    def open(self, principal: Principal) -> Subscriber:
        subscriber = Subscriber(
            principal, lambda: True, frozenset({"state", "keys", "lines"}), now_ms=lambda: 0
        )
        self.hub.subscribers.append(subscriber)
        self.feed.on_subscribe(subscriber)
        return subscriber

    async def next_event(self, subscriber: Subscriber, kind: str) -> dict[str, object]:
        """Wait for the subscriber's next event of this kind."""
        async with asyncio.timeout(10):
            while True:
                while subscriber.lines:
                    name, data = subscriber.lines.popleft().decode().split("\n")[:2]
                    self.received.append((subscriber.principal, name + data))
                    if name == f"event: {kind}":
                        return dict(json.loads(data.removeprefix("data: ")))
                await asyncio.sleep(0)


@pytest.fixture
def dashboards(monkeypatch: pytest.MonkeyPatch) -> Dashboards:
    monkeypatch.setattr(dashboard_feed, "PUSH_INTERVAL_S", 0.001)
    return Dashboards()


def put(key: str) -> PutValue:
    return PutValue(key, 1, b'"a secret"', 1, 0)


async def test_events_are_filtered_by_permissions(dashboards: Dashboards) -> None:
    auditor, clerk = dashboards.open(AUDITOR), dashboards.open(CLERK)
    dashboards.node.seq = 2
    dashboards.feed.on_decided([put("open/a"), put("closed/b")])
    assert (await dashboards.next_event(auditor, "lines"))["entries"] == [{"seq": 1}, {"seq": 2}]
    assert await dashboards.next_event(clerk, "keys") == {"there": {"open/a": True}, "more": False}
    for subscriber in (auditor, clerk):
        await dashboards.next_event(subscriber, "state")
        await dashboards.next_event(subscriber, "state")
    assert not [line for _, line in dashboards.received if "closed" in line or "secret" in line]
    assert not [
        line for principal, line in dashboards.received if principal is CLERK and "lines" in line
    ]


async def test_policy_change_is_announced(dashboards: Dashboards) -> None:
    clerk = dashboards.open(CLERK)
    dashboards.feed.on_decided([PutPolicy("clerk", ())])
    assert await dashboards.next_event(clerk, "rights") == {}


async def test_events_are_limited_and_report_overflow(dashboards: Dashboards) -> None:
    auditor = dashboards.open(AUDITOR)
    dashboards.node.seq = 1
    await dashboards.next_event(auditor, "lines")
    dashboards.node.seq = 1000
    event = await dashboards.next_event(auditor, "lines")
    assert event["missed"] == 999 - MAX_LINES
    clerk = dashboards.open(CLERK)
    dashboards.feed.on_decided([put(f"open/{n}") for n in range(MAX_KEYS + 5)])
    keys = await dashboards.next_event(clerk, "keys")
    assert keys["more"] is True


async def test_changes_are_not_collected_without_subscribers(dashboards: Dashboards) -> None:
    subscriber = dashboards.open(CLERK)
    dashboards.hub.subscribers.remove(subscriber)
    dashboards.feed.on_decided([put("open/a")])
    reopened = dashboards.open(CLERK)
    dashboards.feed.on_decided([put("open/b")])
    assert (await dashboards.next_event(reopened, "keys"))["there"] == {"open/b": True}
