"""The recipes for schedules, rate limits, results and settings, on clusters that lose nodes."""

import ast
import asyncio
import os
import re
import sys
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from message_queue import QueueClient
from scripts.tests.releases import (
    client_environment,
    main_file_of,
    run_python,
    send,
    service_cluster,
)
from scripts.tests.sandbox import ROOT
from secure_store import SecureClient, Trust
from testkit.cluster import NodeProcess, until
from testkit.fixtures.services import TOKEN

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.timeout(300)]

RECIPES = ROOT / "recipes"
WAIT_S = 90


class Deployment:
    """Starts clusters and recipes, and stops them when the test ends."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.env, self.sources, self.programs = {}, [], []

    async def start_cluster(self, service):
        (self.directory / service).mkdir()
        cluster = service_cluster(service, main_file_of(service), self.directory / service)
        await self.stack.enter_async_context(cluster)
        self.sources.append(str(main_file_of(service).parent))
        self.env |= client_environment(service, cluster, None)
        self.env["PYTHONPATH"] = os.pathsep.join(self.sources)
        return cluster

    def start(self, recipe, *arguments):
        argv = [sys.executable, str(RECIPES / recipe), *arguments]
        log = self.directory / f"program{len(self.programs)}.log"
        self.programs.append(NodeProcess(recipe, argv, log=log, cwd=self.directory, env=self.env))
        return self.stack.enter_context(self.programs[-1])

    def find(self, pattern):
        """Return the matches in the output of all programs."""
        return re.findall(pattern, "".join(program.output() for program in self.programs))


@pytest.fixture
async def deployment(tmp_path):
    async with AsyncExitStack() as stack:
        yield Deployment(tmp_path, stack)


async def test_each_period_gets_one_job(deployment):
    locks, queues = await deployment.start_cluster("lock"), await deployment.start_cluster("queue")
    schedulers = [deployment.start("periodic_job.py", "1") for _ in range(3)]

    def scheduled():
        return [int(period) for period in deployment.find(r"scheduled digest/(\d+)\n")]

    async def wait_for_periods():
        count = len(scheduled()) + 3
        await until(lambda: len(scheduled()) >= count, "three more periods", timeout_s=WAIT_S)

    await wait_for_periods()
    states = [(await send(locks, index, "/status"))["state"] for index in range(3)]
    locks.kill(states.index("LEADER"))
    owner = (await send(queues, 0, "/queues/digests"))["owner"]
    queues.kill(next(index for index, url in enumerate(queues.urls) if url.endswith(owner)))
    schedulers[0].kill()
    await wait_for_periods()
    for scheduler in schedulers[1:]:
        assert scheduler.running
        scheduler.kill()

    periods = []
    async with QueueClient(queues.urls) as queue:
        async for message in queue.consume("digests", idle=1):
            async with message:
                periods.append(message.body["period"])
    assert len(periods) == len(set(periods))
    assert set(scheduled()) <= set(periods)


async def test_period_is_not_skipped_if_its_scheduler_dies(deployment):
    locks, queues = await deployment.start_cluster("lock"), await deployment.start_cluster("queue")
    queues.power_cut()
    period_s = str(10**8)  # The test stays within one period.
    first = deployment.start("periodic_job.py", period_s)

    async def is_locked():
        return (await send(locks, 0, "/locks"))["locks"]

    await until(is_locked, "the first scheduler to take the lock", timeout_s=WAIT_S)
    first.kill()
    await queues.start_all()
    await deployment.start("periodic_job.py", period_s).wait_log("scheduled", WAIT_S)
    assert (await send(queues, 0, "/queues/digests"))["ready"] == 1


async def test_rate_limit_holds_and_spends_no_attempt(deployment):
    queues, caches = (
        await deployment.start_cluster("queue"),
        await deployment.start_cluster("cache"),
    )
    await send(queues, 0, "/queues/calls", {"max_deliveries": 1}, method="PUT")
    workers = [deployment.start("rate_limit.py", "3", "2") for _ in range(2)]

    def calls():
        return deployment.find(r"([\d.]+) calling (\d+)\n")

    async def wait_for_calls(count):
        await until(lambda: len(calls()) >= count, f"{count} jobs", timeout_s=WAIT_S)

    async with QueueClient(queues.urls) as queue:
        await queue.produce_many("calls", range(15))
        await wait_for_calls(4)
        caches.kill(0)
        await wait_for_calls(15)
        caches.power_cut()
        warning_count = len(deployment.find("postponing a job"))
        await queue.produce("calls", 15)
        await until(
            lambda: len(deployment.find("postponing a job")) >= warning_count + 2,
            "the job to be postponed twice",
            timeout_s=WAIT_S,
        )
    assert len(calls()) == 15
    await caches.start_all()
    await wait_for_calls(16)
    if sys.platform != "win32":
        assert [await worker.terminate() for worker in workers] == [0, 0]

    assert sorted(int(body) for _, body in calls()) == list(range(16))
    # A worker that stalls after it has reserved a slot starts its job in a later window. The limit
    # therefore holds for the total, and a single window can have one more job from each worker.
    windows = Counter(int(float(time_s) // 2) for time_s, _ in calls())
    assert max(windows.values()) <= 3 + len(workers)
    assert max(windows) - min(windows) >= 16 // 3 - 1
    assert not deployment.find("failed\n")


async def test_result_arrives_after_crashes_and_a_redrive(deployment):
    queues, caches = (
        await deployment.start_cluster("queue"),
        await deployment.start_cluster("cache"),
    )

    def call(*numbers):
        recipe = RECIPES / "job_results.py"
        return run_python(recipe, *numbers, cwd=deployment.directory, env=deployment.env)

    await send(queues, 0, "/queues/sums", {"max_deliveries": 1}, method="PUT")
    worker = deployment.start("job_results.py", "work")
    assert await call("2", "-2") == "0\n"

    # The result cannot be stored, so the job becomes a dead letter. It returns with another ID.
    caches.power_cut()
    result = asyncio.create_task(call("2", "3"))

    async def is_dead():
        return (await send(queues, 0, "/queues/sums"))["dead"]

    await until(is_dead, "a dead letter", timeout_s=WAIT_S)
    await caches.start_all()
    await send(queues, 0, "/queues/sums", {"max_deliveries": 10}, method="PUT")
    await send(queues, 0, "/queues/sums/redrive", {})
    assert await result == "5\n"

    queues.kill(0)
    caches.kill(0)
    assert await call("4", "5") == "9\n"
    assert worker.running


async def test_settings_follow_changes_and_outlast_outages(deployment):
    stores = await deployment.start_cluster("secure")
    trust = Trust(cert=[stores.root / "server.crt"])

    async def expect(**settings):
        def is_current():
            lines = deployment.find(r"(?m)^\{.*\}$")
            return lines and ast.literal_eval(lines[-1]) == settings

        await until(is_current, f"the settings {settings}", timeout_s=WAIT_S)

    async with SecureClient(stores.urls, TOKEN, tls=trust, timeout=WAIT_S) as store:
        await store.set("app/color", "red")
        await store.set("app2/color", "green")
        program = deployment.start("live_settings.py")
        await expect(color="red")
        await store.txn(
            [{"op": "delete", "key": "app/color"}, {"op": "set", "key": "app/size", "value": 1}]
        )
        await expect(size=1)
        await store.undelete("app/color")
        await expect(color="red", size=1)
        await store.set("app/color", "blue", ttl=1)
        await expect(size=1)

        # The program misses this change, because it is suspended while the primary restarts.
        program.pause()
        stores.kill(0)
        await stores.start_all()
        await store.set("app/size", 2)
        program.resume()
        await expect(size=2)

        stores.power_cut()
        await program.wait_log("keeping the last settings", WAIT_S)
        await stores.start_all()
        await store.set("app/size", 3)
        await expect(size=3)
