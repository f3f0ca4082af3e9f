"""A small run of the table of routine events. Only the table itself judges the durations."""

import math

import pytest

from testkit.fault_table import outages, routine_cluster, routine_events
from testkit.fault_table.routine_events import EVENTS, run_events
from testkit.fault_table.workloads import WORKLOADS

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.parametrize("service", WORKLOADS)
def test_cluster_goes_through_all_events_and_keeps_its_data(service, tmp_path, monkeypatch):
    # The traffic and the polling take most of the CPU time of a small run.
    monkeypatch.setattr(outages, "PAUSE_S", 1.0)
    monkeypatch.setattr(routine_cluster, "POLL_S", 1.0)
    monkeypatch.setattr(routine_events, "CALLS_PER_PHASE", 2)
    report = run_events(service, list(EVENTS), 0.002, tmp_path / service)
    assert not report.failure
    assert [row.event for row in report.rows] == list(EVENTS)
    assert all(row.calls and math.isfinite(row.recovery_s) for row in report.rows)
