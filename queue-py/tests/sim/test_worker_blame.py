"""Tests that the diagnosis names hung workers and blocked groups, but never a healthy worker."""

from dataclasses import dataclass
from random import Random

import pytest

from message_queue.core.delivery.diagnosis import GROWING_BACKLOG
from message_queue.node.service import NodeService
from queue_support.sim.client_world import simulate
from queue_support.sim.workers import FOREVER_S, start_consumer, start_http_consumer, start_producer

pytestmark = [pytest.mark.sim, pytest.mark.full]
CONSUME_OPTIONS = [
    pytest.param({}, id="default"),
    pytest.param({"overlap_acks": True}, id="overlap_acks"),
]
"""The variants of the worker's loop, as further options for `consume`."""


@dataclass
class Traffic:
    """A burst of messages after each interval, and workers whose jobs vary by up to `jitter`."""

    job_s: float
    burst: int
    interval_s: float
    groups: int = 0
    workers: int = 1
    handlers: int = 1
    prefetch: int = 10
    jitter: float = 0.0

    def start(self, world, options):
        rng = Random(1)
        for _ in range(self.workers):
            start_consumer(
                world,
                "jobs",
                lambda _: self.job_s * rng.uniform(1 - self.jitter, 1 + self.jitter),
                self.handlers,
                prefetch=self.prefetch,
                **options,
            )
        start_producer(world, "jobs", self.interval_s, self.burst, self.groups)


HEALTHY = {
    "slow jobs": Traffic(5, 14, 80),
    "groups": Traffic(2, 40, 90, groups=10),
    "slow groups": Traffic(25, 20, 600, groups=10),
    "prefetch 1": Traffic(25, 4, 120, groups=2, prefetch=1),
    "prefetch 1000": Traffic(2, 290, 600, groups=100, prefetch=1000),
    "overload": Traffic(5, 1, 2, groups=40, jitter=0.9),
    "three workers": Traffic(9, 60, 200, groups=30, workers=3, jitter=0.9),
    "a task for each message": Traffic(15, 30, 60, groups=20, handlers=10, jitter=0.9),
    "three tasks": Traffic(8, 50, 100, groups=80, handlers=3, prefetch=100, jitter=0.9),
}


async def stats(world):
    return await world.request("GET", "/queues/jobs")


async def assert_no_accusation(world, duration_s):
    for _ in range(duration_s // 2):
        await world.sleep(2)
        result = await stats(world)
        assert result["cause"] is None or result["cause"].startswith(GROWING_BACKLOG), result
    assert result["acked"] > 0


@pytest.mark.parametrize("options", CONSUME_OPTIONS)
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_traffic_is_never_blamed(tmp_path, name, options):
    async def scenario(world):
        HEALTHY[name].start(world, options)
        await assert_no_accusation(world, 600)

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("options", CONSUME_OPTIONS)
@pytest.mark.parametrize("name", ["slow groups", "three workers"])
def test_failover_brings_no_blame(tmp_path, name, options):
    async def scenario(world):
        await world.sleep(30)  # Wait until the owners are balanced.
        HEALTHY[name].start(world, options)
        await assert_no_accusation(world, 70)
        owner = (await stats(world))["owner"]
        next(machine for machine in world.machines if machine.addr == owner).kill()
        await world.sleep(5)
        await assert_no_accusation(world, 330)

    simulate(1, tmp_path, scenario, initial_nodes=3)


@pytest.mark.parametrize("options", CONSUME_OPTIONS)
@pytest.mark.parametrize("handlers", [1, 4])
@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "learned"])
def test_long_jobs_are_not_blamed_once_their_length_is_known(
    tmp_path, is_declared, handlers, options
):
    async def scenario(world):
        if is_declared:
            await world.request("PUT", "/queues/jobs", {"visibility_ms": 120_000})
        Traffic(90, 30, 600, groups=10, handlers=handlers, jitter=0.3).start(world, options)
        while not is_declared and not (await stats(world))["acked"]:
            await world.sleep(2)
        await assert_no_accusation(world, 600)

    simulate(1, tmp_path, scenario)


def test_job_of_ten_minutes_is_not_overdue_within_its_visibility(tmp_path):
    async def scenario(world):
        await world.request("PUT", "/queues/jobs", {"visibility_ms": 3_600_000})
        Traffic(600, 3, 3600).start(world, {})
        await assert_no_accusation(world, 700)

    simulate(1, tmp_path, scenario)


def test_http_worker_is_not_blamed_for_the_rest_of_its_batch(tmp_path):
    async def scenario(world):
        start_http_consumer(world, "jobs", 2.5, limit=10)
        await world.sleep(1)
        start_producer(world, "jobs", 110, burst=40, groups=10)
        await assert_no_accusation(world, 600)

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("options", CONSUME_OPTIONS)
@pytest.mark.parametrize("prefetch", [3, 100])
@pytest.mark.parametrize(("workers", "handlers"), [(3, 1), (1, 3)], ids=["workers", "tasks"])
@pytest.mark.parametrize(
    ("groups", "cause"),
    [(0, "A consumer is slow or hung: "), (40, "A group is blocked: ")],
    ids=["ungrouped", "groups"],
)
def test_hung_job_is_named_among_busy_ones(
    tmp_path, groups, cause, workers, handlers, prefetch, options
):
    def job_s(message):
        return FOREVER_S if message.body == 20 else 1

    async def scenario(world):
        for _ in range(workers):
            start_consumer(world, "jobs", job_s, handlers, prefetch=prefetch, **options)
        start_producer(world, "jobs", 0.45, groups=groups)  # The other two fall behind.
        await world.sleep(75)
        for _ in range(20):
            assert (await stats(world))["cause"].startswith(cause)
            await world.sleep(3)

    simulate(1, tmp_path, scenario)


def test_hung_worker_of_a_quiet_queue_is_explained_without_being_listed(tmp_path):
    async def scenario(world):
        start_consumer(world, "jobs", lambda _: FOREVER_S)
        start_producer(world, "jobs", 60)
        await world.sleep(32)
        result = NodeService(world.machines[0].node).explain_queues([])["jobs"]
        assert (result["ready"], result["stalled_ms"]) == (0, 0)
        assert result["cause"].startswith("A consumer is slow or hung: ")

    simulate(1, tmp_path, scenario)


def test_jobs_that_outlast_their_lease_are_named(tmp_path):
    async def scenario(world):
        await world.request("PUT", "/queues/jobs", {"visibility_ms": 5000, "max_deliveries": 100})
        for _ in range(3):
            start_http_consumer(world, "jobs", 8)
        await world.produce("jobs", 1)
        await world.sleep(12)
        for _ in range(30):
            assert (await stats(world))["cause"].startswith("Leases expire before their jobs end")
            await world.sleep(2)

    simulate(1, tmp_path, scenario)
