"""Tests for the arithmetic of the fault table."""

import math

import pytest

from testkit.fault_table.__main__ import find_problems, format_table
from testkit.fault_table.outages import Attempt, Probe
from testkit.fault_table.routine_events import Report, Row
from testkit.fault_table.runs import Result, Run


def probe_with(*attempts: Attempt) -> Probe:
    async def operation() -> None:
        pass

    probe = Probe("probe", operation)
    probe.attempts += attempts
    return probe


def test_outage_covers_slow_and_failed_attempts_since_the_fault() -> None:
    probe = probe_with(
        Attempt(0, 5),  # Before the fault.
        Attempt(9, 12),  # Slow, and 2 s of it fall into the fault.
        Attempt(12, 12.9),
        Attempt(13, 13.1, "failed"),  # Counts until the next attempt starts.
        Attempt(13.5, 13.6),
    )
    assert probe.outage_s(10) == pytest.approx(2.5)


def test_hanging_or_failed_operation_is_not_working() -> None:
    assert probe_with(Attempt(0, 0.1)).is_working(0.5)
    assert not probe_with(Attempt(0, 0.1)).is_working(5)
    assert not probe_with(Attempt(0, 0.1, "failed")).is_working(0.5)


def test_cell_shows_the_worst_run() -> None:
    outages = {("lock", 0): 0, ("lock", 1): 1.26, ("queue", 0): math.inf, ("queue", 1): 2}
    results = {
        Run(service, "main", main, 2): Result(outage_s, "", ())
        for (service, main), outage_s in outages.items()
    }
    cells = [cell.strip() for cell in format_table(results).splitlines()[-1].split("|")]
    assert cells[2:4] == ["1.3 s", "no recovery"]


@pytest.mark.parametrize(
    ("attempt", "problems"),
    [
        (Attempt(10, 12.9), []),
        (Attempt(1, 9, "before the event"), []),
        (Attempt(9, 12.5), ["restart: probe took 3.5 s"]),
        (Attempt(11, 11.1, "refused"), ["restart: probe: refused"]),
    ],
)
def test_routine_event_fails_if_a_call_fails_or_is_slow(attempt, problems) -> None:
    row = Row.of("restart", [probe_with(attempt, Attempt(13, 13.1))], 10, recovery_s=1)
    assert find_problems(Report([row])) == problems


def test_lost_data_fails_the_routine_table() -> None:
    assert find_problems(Report([], "a key is missing")) == ["a key is missing"]
