"""Tests of the change buffer and the latency samples behind the dashboard."""

import pytest

from mesi_cache.node.cluster_view import MAX_CHANGES, ChangeBuffer
from mesi_cache.transport.wire import Activity, LineChange
from mesi_cache.vendor.nodekit.observability.metrics import Latency


def test_buffer_merges_changes_of_one_line() -> None:
    buffer = ChangeBuffer()
    buffer.add("nodeA", "city", "S", "I", "nodeB")
    buffer.add("nodeA", "city", "I", "S")
    buffer.add("nodeB", "city", "S", "M")
    expected = (
        LineChange("nodeA", "city", "S", "S", "nodeB"),
        LineChange("nodeB", "city", "S", "M"),
    )
    assert buffer.drain() == (expected, 0)  # No change was omitted.
    assert buffer.drain() == ((), 0)


def test_full_buffer_counts_omitted_changes() -> None:
    buffer = ChangeBuffer()
    for number in range(MAX_CHANGES + 25):
        buffer.add("nodeA", f"k{number}", "I", "M")
    buffer.merge(Activity((LineChange("nodeB", "k0", "M", "I"),), 10, None))
    changes, omitted = buffer.drain()
    # 25 local changes and the merged one did not fit, and the sender had omitted 10.
    assert (len(changes), omitted) == (MAX_CHANGES, 36)


@pytest.mark.parametrize("earlier_samples", [0, 10, 4095, 4096, 5000])
def test_recent_percentiles_use_only_latest_samples(earlier_samples: int) -> None:
    """The sample counts lie around 4096, where the ring buffer of samples wraps around."""
    latency = Latency()
    for _ in range(earlier_samples):
        latency.observe(1.0)
    for ms in (7.0, 9.0):
        latency.observe(ms)
    assert latency.recent_percentiles(2) == {"p50": 9.0, "p95": 9.0, "p99": 9.0}
    assert latency.recent_percentiles(1)["p50"] == 9.0
    assert latency.recent_percentiles(10_000) == latency.percentiles()
