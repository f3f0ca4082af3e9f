"""The traffic of the queue and the cache as a cluster grows, in virtual time."""

import pytest

from testkit.bench.scaling import counts

# For each peer and second: four heartbeats of the link, four echoes and two reports.
LINK_FRAMES = 10


@pytest.mark.parametrize("size", [3, pytest.param(7, marks=pytest.mark.full)])
@pytest.mark.parametrize(
    ("service", "copies", "syncs", "heartbeats"), [("queue", 3, 3, 5), ("cache", 2, 2, 4)]
)
def test_cost_per_write_and_per_peer_is_constant(
    monkeypatch, service, copies, syncs, heartbeats, size
):
    monkeypatch.setattr(counts, "CALLS_PER_TASK", 1)
    result = counts.count(service, size)

    # Each further copy takes a message and a response. Periodic syncs add a fraction, and so
    # does a key that the client wrote through another node before it knew the homes.
    for write in (result.single, result.concurrent):
        assert 0 < write["frames"] <= write["messages"] < 2 * (copies - 1) + 0.05
        assert 256 < write["bytes"] / (copies - 1) < 450
        assert write["syncs"] < syncs + 0.5
    assert result.idle["messages"] / (size - 1) == pytest.approx(2 * heartbeats, abs=1)
    link_frames = result.idle["frames"] - result.idle["messages"]
    assert link_frames / (size - 1) == pytest.approx(LINK_FRAMES, abs=1)
