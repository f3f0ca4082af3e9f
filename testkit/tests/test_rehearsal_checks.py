"""The rehearsal's checks reject violations."""

import itertools
import os
import sys
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from testkit.cluster import NoReply, Reply
from testkit.fault_table.outages import Attempt
from testkit.history import History
from testkit.rehearsal import plan
from testkit.rehearsal.checks import access, fencing, logs, old_data, outages, resources
from testkit.rehearsal.checks.outages import Interval
from testkit.rehearsal.shop import database
from testkit.rehearsal.shop.database import Job

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(sys.platform != "linux", reason="requires Linux"),
]


def test_consecutive_failures_are_one_outage():
    attempts = [Attempt(0, 0.1), Attempt(1, 1.1, "503"), Attempt(2, 2.1, "503"), Attempt(3, 5)]
    attempts += [Attempt(6, 8), Attempt(9, 9.1), Attempt(10, 10.1, "503")]
    assert list(outages.find_outages(attempts)) == [(1, 5), (6, 8), (10, 10.1)]


@pytest.mark.parametrize(
    ("downtimes", "stalls"),
    [
        ([], []),
        ([Interval(0, 9), Interval(21, 30)], []),
        ([Interval(5, 16)], []),
        ([Interval(10, 15)], [Interval(11, 16)]),  # The shared seconds count only once.
    ],
)
def test_long_outage_fails(downtimes, stalls):
    with pytest.raises(AssertionError, match="limit"):
        outages.check("page", [Interval(10, 20)], 3, downtimes, stalls)


def test_each_downtime_has_its_own_limit():
    limits_s = {Interval(0, 50): 90, Interval(100, 140): 30}
    assert outages.check_downtimes("queue", limits_s, [Interval(110, 125)]) == 50
    with pytest.raises(AssertionError, match="queue"):
        outages.check_downtimes("queue", limits_s, [])


def test_stall_excuses_an_outage_but_stays_in_the_measurement():
    assert outages.check("page", [Interval(10, 20)], 3, [Interval(5, 16)], [Interval(17, 18)]) == 4


@pytest.mark.parametrize(
    ("job", "problem"),
    [
        (Job(2, 8, 0.5, 2, True), "overlaps"),
        (Job(2, 7, 1, 2, True), "two schedulers"),
        (Job(2, 6, 1, 2, False), "outdated"),
    ],
)
def test_second_scheduler_fails(job, problem):
    with pytest.raises(AssertionError, match=problem):
        fencing.check_jobs([Job(1, 7, 0, 1, True), job], [Interval(5, 6)])


def test_database_fences_a_frozen_scheduler(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    database.create(database.FILE)
    for token in (8, 7):
        database.raise_fence(token)
        database.record_job(token, 0)
    jobs = database.read_jobs(database.FILE)
    assert [job.is_accepted for job in jobs] == [True, False]
    fencing.check_jobs(jobs, [Interval(0, 1)])


def test_repeated_fencing_token_fails():
    history = History()
    for token in (1, 2, 2):
        fencing.check_tokens(history)
        history.ok(history.invoke("site", "acquire"), token)
    with pytest.raises(AssertionError, match="did not increase"):
        fencing.check_tokens(history)


def test_secret_is_found_across_two_reads(tmp_path):
    log, scanner = tmp_path / "node.log", logs.LogScanner({"hunter2": "a password"})
    log.write_text("ready\nlogin with hun")
    scanner.check(log)
    log.write_text("ready\nlogin with hunter2\n")
    with pytest.raises(AssertionError, match="a password"):
        scanner.check(log)


@pytest.mark.parametrize(("package", "allow_foreign"), [("kombu", False), ("mesi_cache", True)])
def test_traceback_fails(tmp_path, package, allow_foreign):
    log = tmp_path / "worker.log"
    log.write_text(f'{logs.TRACEBACK}:\n  File "/lib/{package}/client.py", line 1\n')
    with pytest.raises(AssertionError, match="traceback"):
        logs.LogScanner({}).check(log, allow_foreign_tracebacks=allow_foreign)


@pytest.mark.parametrize("resource", resources.ALLOWED_GROWTH)
def test_growth_fails_but_a_spike_does_not(resource):
    resources.check("node", [{resource: value} for value in [50] * 59 + [500]])
    with pytest.raises(AssertionError, match=resource):
        resources.check("node", [{resource: 50 + step} for step in range(60)])


def test_growth_counts_only_above_the_warm_level():
    samples = [{"memory MiB": 100}] * 5 + [{"memory MiB": 150}] * 5
    resources.check("node", samples, {"memory MiB": 126})
    with pytest.raises(AssertionError, match="memory"):
        resources.check("node", samples, {"memory MiB": 125})


def test_copied_layout_is_no_leak_after_a_restore():
    samples = [{"disk MiB": 39}] * 20 + [{"disk MiB": 65}] * 10
    resources.check("node", samples, {"disk MiB": 71})


@pytest.mark.parametrize("resource", resources.ALLOWED_DRIFT)
def test_drift_finds_a_leak_below_the_warm_level(resource):
    samples = [{resource: 39 + step} for step in range(resources.ALLOWED_DRIFT[resource] + 2)]
    resources.check("node", samples, {resource: 71})
    drift = resources.Drift()
    for usage in samples[:-1]:
        drift.check("node", usage, was_disturbed=False)
    with pytest.raises(AssertionError, match=resource):
        drift.check("node", samples[-1], was_disturbed=False)


def test_drift_leaves_out_a_procedure_and_the_following_step():
    drift = resources.Drift()
    for size, was_disturbed in [(39, False), (40, False), (52, True), (65, False), (67, False)]:
        drift.check("node", {"disk MiB": size}, was_disturbed=was_disturbed)
    assert drift.growth["disk MiB"] == 3


def test_leaked_descriptors_are_measured():
    with ExitStack() as files:
        samples = []
        for _ in range(resources.MIN_SAMPLES):
            for _ in range(30):
                files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
            samples.append(resources.measure_process(os.getpid()))
    with pytest.raises(AssertionError, match="descriptors"):
        resources.check("pytest", samples)


@pytest.mark.parametrize(
    "outcome", [Reply(200, b"", b""), Reply(503, b"", b""), NoReply("timeout", False)]
)
async def test_revoked_token_must_be_rejected_by_every_node(outcome):
    async def request(node, *_, **options):
        return outcome if node.id == "b" else Reply(401, b"", b"")

    nodes = [SimpleNamespace(id=name) for name in "ab"]
    service: Any = SimpleNamespace(
        name="lock", nodes=nodes, revoked_tokens={"shop": "x"}, request=request
    )
    with pytest.raises(AssertionError, match="node b"):
        await access.check(service)


@pytest.mark.parametrize("bodies", [[], ["wrong"], [old_data.VALUES["old0"]] * 2])
async def test_lost_wrong_or_duplicated_message_fails(bodies):
    async def call(*_):
        return {"messages": [{"body": body} for body in bodies]}

    service: Any = SimpleNamespace(name="queue", call=call)
    with pytest.raises(AssertionError, match="old0"):
        await old_data.check(service)


def test_seed_determines_a_plan_that_reaches_every_step():
    def draw(seed):
        return [str(step) for step in itertools.islice(plan.draw_steps(seed), 500)]

    assert draw(1) == draw(1) != draw(2)
    assert set(draw(1)) == set(plan.STEPS)
