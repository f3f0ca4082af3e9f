"""Tests of `GET /overview`, which merges the top queues of all nodes."""

from __future__ import annotations

from typing import Any

import msgspec

from message_queue.api.overview import Overview, OverviewHandler
from message_queue.vendor.nodekit.http.request import NO_HEADERS, Request
from message_queue.vendor.nodekit.peers.proxy import PeerProxy, PeerQueryError


class Others(PeerProxy):
    """Two peers, of which one responds and one times out."""

    def __init__(self, theirs: Overview) -> None:
        super().__init__(dict)
        self.theirs = msgspec.to_builtins(theirs)
        self.asked = ""

    async def query_all(
        self, call: Request, target: str, within_s: float = 1.0
    ) -> list[tuple[str, str, Any]]:
        self.asked = target
        return [
            ("b", "http://b", self.theirs),
            ("c", "http://c", PeerQueryError("timed out")),
        ]


def figures(queue: str, ready: int, age_ms: int | None) -> dict[str, Any]:
    return {
        "queue": queue,
        "ready": ready,
        "in_flight": 1,
        "delayed": 0,
        "oldest_age_ms": age_ms,
        "arrived": ready,
    }


async def overview(here: list[dict[str, Any]], others: Others, query: str) -> Overview:
    answers: list[bytes] = []
    call = Request(
        "GET",
        f"/overview?{query}",
        {},
        b"",
        "1",
        NO_HEADERS,
        "",
        lambda status, headers, kind, body: answers.append(body),
    )
    await OverviewHandler("a", lambda: here, others).answer(call)
    return msgspec.json.decode(answers[0], type=Overview)


async def test_the_fullest_queues_of_all_nodes_come_first() -> None:
    mine = [figures(f"jobs{n:03}", n, 5) for n in range(250)]
    theirs = await overview(
        [figures("Jobs of b", 1000, 9), figures("mail", 0, None)], Others(Overview([])), "here=true"
    )
    others = Others(theirs)
    found = await overview(mine, others, "search=JOBS&most=3")
    assert [queue.queue for queue in found.queues] == ["Jobs of b", "jobs249", "jobs248"]
    assert [queue.leader for queue in found.queues] == ["a", "a", "a"]
    assert found.missing == {"c": "timed out"}
    assert "search=JOBS&by=depth&most=3&here=true" in others.asked
    oldest = await overview(mine, others, "by=age&most=1")
    assert oldest.queues[0].queue == "Jobs of b"
    assert (oldest.matching, oldest.messages) == (252, sum(range(250)) + 250 + 1002)
