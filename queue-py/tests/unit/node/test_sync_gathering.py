"""Tests of when a node's log waits for the waves of further leaders."""

import pytest

from message_queue.node.pacing import sync_gathering
from message_queue.node.pacing.sync_gathering import SyncGatherer
from queue_support.solo_partition import until

SELF, PEER, OTHER = range(3)


def gatherer_after(*rounds: tuple[int, ...]) -> tuple[SyncGatherer, list[bool]]:
    """Return a gatherer that has seen these leaders in each round, and its later holds."""
    holds: list[bool] = []
    gatherer = SyncGatherer(SELF, holds.append)
    for leaders in rounds:
        for leader in leaders:
            gatherer.on_records(leader, 1)
        gatherer.on_commit()
    assert holds == [], "single records never wait"
    return gatherer, holds


@pytest.mark.parametrize(("first", "second"), [(SELF, PEER), (PEER, SELF)])
async def test_sync_waits_for_regular_leaders_only(first: int, second: int) -> None:
    gatherer, holds = gatherer_after((SELF, PEER), (PEER, SELF), (SELF, PEER, OTHER))
    gatherer.on_records(first, 5)
    assert holds == [True]
    gatherer.on_records(second, 1)
    assert holds == [True, False]


async def test_missing_leader_delays_one_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_gathering, "MAX_WAIT_S", 0)
    gatherer, holds = gatherer_after((SELF, PEER), (SELF, PEER))
    gatherer.on_records(SELF, 5)
    await until(lambda: holds == [True, False])
    gatherer.on_records(PEER, 5)
    gatherer.on_commit()
    gatherer.on_records(SELF, 5)
    assert holds == [True, False]
