"""Tests of `GET /overview`, which merges the top queues of all nodes."""

from typing import Any

import msgspec
import pytest

from message_queue.api.access import Access
from message_queue.api.overview import Overview, OverviewHandler
from message_queue.core.delivery.diagnosis import GROWING_BACKLOG
from message_queue.vendor.nodekit.http.request import NO_HEADERS, Request
from message_queue.vendor.nodekit.peers.proxy import PeerProxy, PeerQueryError


class FakePeers(PeerProxy):
    """Two peers, of which one responds and one times out."""

    def __init__(self, peer_overview: Overview) -> None:
        super().__init__(dict)
        self.peer_overview = msgspec.to_builtins(peer_overview)
        self.last_target = ""

    async def query_all(
        self, request: Request, target: str, timeout_s: float = 1.0
    ) -> list[tuple[str, str, Any]]:
        self.last_target = target
        return [
            ("b", "http://b", self.peer_overview),
            ("c", "http://c", PeerQueryError("timed out")),
        ]


def queue_stats(queue: str, ready: int, age_ms: int | None) -> dict[str, Any]:
    return {
        "queue": queue,
        "ready": ready,
        "in_flight": 1,
        "delayed": 0,
        "oldest_age_ms": age_ms,
        "arrived": ready,
        "acked": 0,
        "failed": 0,
    }


async def get_overview(local_stats: list[dict[str, Any]], peers: FakePeers, query: str) -> Overview:
    """Return the response of a node named "a" to `GET /overview` with this query string."""
    handler = OverviewHandler("a", lambda: local_stats, lambda _: {}, peers, Access())
    return await call_handler(handler, query)


async def call_handler(handler: OverviewHandler, query: str) -> Overview:
    bodies: list[bytes] = []
    request = Request(
        "GET",
        f"/overview?{query}",
        {},
        b"",
        "1",
        NO_HEADERS,
        "",
        lambda status, headers, content_type, body: bodies.append(body),
    )
    await handler.answer(request)
    return msgspec.json.decode(bodies[0], type=Overview)


async def test_overview_merges_and_sorts_queues_of_all_nodes() -> None:
    local_stats = [queue_stats(f"jobs{n:03}", n, 5) for n in range(250)]
    peer_overview = await get_overview(
        [queue_stats("Jobs of b", 1000, 9), queue_stats("mail", 0, None)],
        FakePeers(Overview([])),
        "here=true",
    )
    peers = FakePeers(peer_overview)
    result = await get_overview(local_stats, peers, "search=JOBS&most=3")
    assert [queue.queue for queue in result.queues] == ["Jobs of b", "jobs249", "jobs248"]
    assert [queue.leader for queue in result.queues] == ["a", "a", "a"]
    assert result.missing == {"c": "timed out"}
    assert "search=JOBS&by=depth&most=3&here=true" in peers.last_target
    oldest = await get_overview(local_stats, peers, "by=age&most=1")
    assert oldest.queues[0].queue == "Jobs of b"
    # Each queue has one message in flight besides its ready ones. The peer has 1,002 in total.
    assert (oldest.matching, oldest.messages) == (252, sum(range(250)) + 250 + 1002)


async def test_second_explained_overview_has_rates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("message_queue.api.overview.monotonic", iter([10, 20]).__next__)
    stats = queue_stats("jobs", 1, 5) | {"cause": None}
    peers = FakePeers(Overview([]))
    handler = OverviewHandler("a", lambda: [stats], lambda _: {"jobs": stats}, peers, Access())
    for rate in (None, 3):
        overview = await call_handler(handler, "here=true&explain=true")
        assert overview.queues[0].acked_per_s == rate
        stats["acked"] += 30


async def test_stuck_work_outranks_a_growing_backlog() -> None:
    rows = {
        "healthy": (None, 0),
        "growing": (f"{GROWING_BACKLOG}: 9 against 1 in 40 s.", 9000),
        "slow": (None, 8000),
        "slower": (None, 8500),
        "delayed": ("A group is blocked: its first message is delayed, and is due in 59 min.", 0),
        "retried": ("There are more failures than acks: 1 against 0 in 2 s.", 0),
        "blocked": ("A group is blocked: a consumer has held one of its messages for 40 s.", 0),
    }
    stats = {
        name: queue_stats(name, 1, 5) | {"cause": cause, "stalled_ms": stalled_ms}
        for name, (cause, stalled_ms) in rows.items()
    }
    handler = OverviewHandler("a", stats.values, lambda _: stats, FakePeers(Overview([])), Access())
    overview = await call_handler(handler, "here=true&explain=true")
    assert overview.stalled
    assert [queue.queue for queue in overview.stalled] == ["blocked", "growing", "slower"]
