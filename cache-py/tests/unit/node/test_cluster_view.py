"""Tests of the change buffer and the latency samples behind the dashboard."""

from __future__ import annotations

import pytest

from mesi_cache.node.cluster_view import MAX_CHANGES, ChangeBuffer
from mesi_cache.transport.wire import Activity, LineChange
from mesi_cache.vendor.nodekit.observability.metrics import Latency


def test_of_each_line_the_first_and_the_last_state_are_told_and_who_took_it() -> None:
    digest = ChangeBuffer()
    digest.add("nodeA", "city", "S", "I", "nodeB")
    digest.add("nodeA", "city", "I", "S")
    digest.add("nodeB", "city", "S", "M")
    told = (LineChange("nodeA", "city", "S", "S", "nodeB"), LineChange("nodeB", "city", "S", "M"))
    assert digest.drain() == (told, 0)
    assert digest.drain() == ((), 0)


def test_a_busy_cluster_tells_so_many_lines_and_how_many_more_there_were() -> None:
    digest = ChangeBuffer()
    for number in range(MAX_CHANGES + 25):
        digest.add("nodeA", f"k{number}", "I", "M")
    digest.merge(Activity((LineChange("nodeB", "k0", "M", "I"),), 10, None))
    changes, more = digest.drain()
    assert (len(changes), more) == (MAX_CHANGES, 36)


@pytest.mark.parametrize("before", [0, 10, 4095, 4096, 5000])
def test_the_latest_latencies_are_those_that_came_last(before: int) -> None:
    latency = Latency()
    for _ in range(before):
        latency.observe(1.0)
    for ms in (7.0, 9.0):
        latency.observe(ms)
    assert latency.latest(2) == {"p50": 9.0, "p95": 9.0, "p99": 9.0}
    assert latency.latest(1)["p50"] == 9.0
    assert latency.latest(10_000) == latency.percentiles()
