"""Failures after each step of a witness's enrollment, in the simulation of the core.

`store_support/sim_enrollment.py` defines the steps and the checks. The larger tables are sampled
unless ENROLLMENT_CASES=all is set, which takes about an hour of CPU time.
"""

import os
from collections.abc import Iterable
from itertools import count, product
from random import Random

import pytest

from secure_store.core.replication.messages import Mode
from store_support.sim_enrollment import Case, Fault, Handover, Start, build_scenario
from testkit.sim import Coverage, run

pytestmark = [pytest.mark.sim, pytest.mark.full]

FAILURES = [
    *product((Fault.CRASH, Fault.RESTART, Fault.PAUSE, Fault.ISOLATE), "ABW"),
    *product((Fault.CUT_WITNESS, Fault.REVERT), "AB"),
    *product((Fault.CUT_LINK, Fault.SLOW_LINK), "B"),
]
HANDOVER_STEPS = range(9)  # From the request until the successor has stored its epoch.
HANDOVERS = list(product((Handover.PROMOTE, Handover.SHUTDOWN), HANDOVER_STEPS))
SAMPLE_SIZE = 60


def run_cases(cases: Iterable[Case]) -> Coverage:
    coverage = Coverage()
    for case in cases:
        coverage.update(run(build_scenario(case), seed=0).coverage)
    return coverage


def list_steps(start: Start, mode: Mode, released: str = "") -> range:
    """Return the steps of an enrollment, up to the one after which a failover is possible."""
    cases = (Case(start, mode, Fault.RESTART, "W", step, released=released) for step in count())
    return range(next(case.step for case in cases if run_cases([case])["past_enrollment"]))


def list_cases(
    start: Start, mode: Mode, handovers: Iterable[tuple[Handover, int]], released: str = ""
) -> list[Case]:
    table = product(FAILURES, list_steps(start, mode, released), handovers)
    return [
        Case(start, mode, *failure, step, *handover, released) for failure, step, handover in table
    ]


def sample(cases: list[Case]) -> list[Case]:
    is_complete = os.environ.get("ENROLLMENT_CASES") == "all"
    return cases if is_complete else Random(0).sample(cases, SAMPLE_SIZE)


@pytest.mark.parametrize("start", Start)
def test_each_failure_after_each_step(start: Start) -> None:
    coverage = run_cases(list_cases(start, Mode.AVAILABLE, [(Handover.NONE, 0)]))
    coverage.require("witness_agreed")
    coverage.require("failover")
    if start is not Start.REPLACED:
        coverage.require("stayed_available", at_least=100)


@pytest.mark.parametrize("fault", [Fault.CUT_LINK, Fault.ISOLATE])
@pytest.mark.parametrize("start", [Start.ADDED, Start.REPLACED])
def test_link_fails_after_each_step_of_a_handover(start: Start, fault: Fault) -> None:
    table = product(list_steps(start, Mode.AVAILABLE), HANDOVER_STEPS)
    coverage = run_cases(
        Case(start, Mode.AVAILABLE, fault, "B", step, Handover.PROMOTE, handover_step)
        for step, handover_step in table
    )
    coverage.require("promoted")


@pytest.mark.parametrize(("start", "mode"), list(product(Start, Mode)))
def test_each_failure_during_a_handover(start: Start, mode: Mode) -> None:
    cases = list_cases(start, mode, [(Handover.NONE, 0), *HANDOVERS])
    run_cases(sample(cases)).require("promoted")


@pytest.mark.parametrize(("start", "released"), list(product(Start, "AB")))
def test_each_failure_with_a_node_of_the_last_release(start: Start, released: str) -> None:
    cases = list_cases(start, Mode.AVAILABLE, [(Handover.NONE, 0), *HANDOVERS], released)
    run_cases(sample(cases)).require("witness_agreed")
