"""Tests of worker processes through deploys, restarts of the nodes and a rolling upgrade."""

import asyncio
import itertools
import os
import sys
from asyncio.subprocess import PIPE
from contextlib import aclosing, asynccontextmanager, suppress

import pytest

from message_queue import QueueClient, Refused, blocking
from queue_support import deployed_worker
from queue_support.deployed_worker import Job, JobWithLanguage
from queue_support.nodes import MAIN, owner_of, queue_cluster, wait_until_balanced
from testkit.releases import LAST_VERSION, HistoryError, released_file

pytestmark = [pytest.mark.cluster, pytest.mark.full]
needs_signals = pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")


@asynccontextmanager
async def worker(cluster, client, release, action="stop_consuming"):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, deployed_worker.__file__, client, "jobs", release, action),
        env=os.environ
        | {"PYTHONPATH": os.pathsep.join(sys.path), "MESSAGE_QUEUE_URL": ",".join(cluster.urls)},
        stdout=PIPE,
    )
    try:
        assert await process.stdout.readline() == b"ready\n"
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def terminate(process):
    """Send SIGTERM, and return the words of each line that the worker has printed."""
    process.terminate()
    output, _ = await process.communicate()
    assert process.returncode == 0
    return [line.split() for line in output.decode().splitlines()]


async def counts(cluster):
    async with QueueClient(cluster.urls) as q:
        info = await q.queue("jobs")
    return info.ready, info.in_flight, info.delayed, info.dead


@needs_signals
@pytest.mark.parametrize("client", ["asyncio", "blocking"])
async def test_each_job_runs_once_through_deploys_and_a_rolling_restart(tmp_path, client):
    async def produce(q):
        for number in itertools.count():
            job = JobWithLanguage(number, 0.03, "id") if number % 2 else Job(number, 0.03)
            await q.produce("jobs", job)
            if is_finished.is_set():
                return number + 1
            await asyncio.sleep(0.03)
        raise AssertionError

    is_finished, lines = asyncio.Event(), []
    async with queue_cluster(tmp_path) as cluster, QueueClient(cluster.urls) as q:
        producer = asyncio.create_task(produce(q))
        for index, release in enumerate("122"):
            async with worker(cluster, client, "1") as old, worker(cluster, client, release) as new:
                assert await cluster.nodes[index].terminate() == 0
                lines += await terminate(old)
                cluster.nodes[index].start()
                await cluster.ready(index)
                await wait_until_balanced(cluster)
                lines += await terminate(new)
        is_finished.set()
        produced, remaining = await producer, []
        async for message in q.consume("jobs", type=JobWithLanguage, idle=0.5):
            async with message:
                assert message.attempt == 1
                remaining.append(message.body.number)
        assert await counts(cluster) == (0, 0, 0, 0)
    for event in ("start", "end"):
        numbers = [int(line[1]) for line in lines if line[0] == event]
        assert sorted(numbers + remaining) == list(range(produced))
    assert {line[2] for line in lines if line[0] == "end"} == {"-", "en", "id"}


@needs_signals
@pytest.mark.parametrize(
    ("client", "action"),
    [("asyncio", "stop_consuming"), ("blocking", "stop_consuming"), ("blocking", "close")],
)
async def test_signal_handler_lets_a_long_job_finish(tmp_path, client, action):
    async with queue_cluster(tmp_path, size=1) as cluster, QueueClient(cluster.urls) as q:
        await q.produce_many("jobs", [Job(0, 7), Job(1, 0)])
        async with worker(cluster, client, "1", action) as process:
            assert await process.stdout.readline() == b"start 0\n"
            assert await terminate(process) == [["end", "0", "-"]]
        assert await counts(cluster) == (1, 0, 0, 0)


@needs_signals
@pytest.mark.parametrize("client", ["asyncio", "blocking"])
async def test_signal_handler_stops_a_worker_that_starts_or_waits(tmp_path, client):
    async with queue_cluster(tmp_path, size=1) as cluster:
        for pause_s in (0, 1):
            async with worker(cluster, client, "1") as process:
                await asyncio.sleep(pause_s)
                assert await terminate(process) == []


async def test_close_ends_the_stop_of_a_blocking_client_that_has_not_connected(tmp_path):
    def work(urls):
        q = blocking.QueueClient(urls)
        q.stop_consuming()
        q.close()
        with q:
            q.produce("jobs", 1)
            return [message.body for message in q.consume("jobs", idle=0.1)]

    async with queue_cluster(tmp_path, size=1) as cluster:
        assert await asyncio.to_thread(work, cluster.urls) == [1]


async def test_body_of_another_type_fails_only_its_own_attempts(tmp_path):
    def work(urls):
        with blocking.QueueClient(urls) as q:
            q.produce_many("jobs", [{"number": "one", "duration_s": 0}, Job(2, 0)])
            for message in q.consume("jobs", type=Job, retry_delay=0, idle=0.5):
                try:
                    with message:
                        jobs.append(message.body)
                except ValueError as error:
                    errors.append(str(error))

    jobs, errors = [], []
    async with queue_cluster(tmp_path, size=1) as cluster:
        await asyncio.to_thread(work, cluster.urls)
        assert await counts(cluster) == (0, 0, 0, 1)
    assert jobs == [Job(2, 0)]
    assert ["Expected `int`, got `str` - at `$.number`" in error for error in errors] == [True] * 5


async def test_delay_is_refused_wherever_the_last_release_would_ignore_it(tmp_path):
    try:
        old_main = released_file(LAST_VERSION, "queue-py/main.py")
    except HistoryError as error:
        pytest.skip(str(error))
    async with queue_cluster(tmp_path, main=(str(old_main),)) as cluster:
        for index in (0, 1):
            node = cluster.nodes[index]
            assert await node.terminate() == 0
            node.argv[node.argv.index(str(old_main))] = str(MAIN)
            node.start()
            await cluster.ready(index)
        await wait_until_balanced(cluster)
        queues = {await owner_of(cluster, f"jobs-{n}"): f"jobs-{n}" for n in range(30)}
        for entry, owner in itertools.product(range(3), repeat=2):
            async with (
                QueueClient(cluster.urls[entry].replace("127.0.0.1", "localhost")) as q,
                aclosing(q.consume(queues[owner])) as messages,
            ):
                await q.produce(queues[owner], entry)
                message = await anext(messages)
                if 2 in (entry, owner):
                    with pytest.raises(Refused, match=r"501: .*0\.8\.0.*Upgrade all nodes"):
                        await message.give_back(delay=600)
                    assert not message.lost
                    await message.ack()
                else:
                    await message.give_back(delay=600)
        async with QueueClient(cluster.urls) as q:
            assert [(await q.queue(queues[n])).delayed for n in range(3)] == [2, 2, 0]
