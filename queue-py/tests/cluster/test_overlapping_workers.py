"""Tests of worker processes with `overlap_acks`, on this release's nodes and the last one's."""

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
import pytest_asyncio

from message_queue import QueueClient
from queue_support import overlapping_worker
from queue_support.http_calls import get
from queue_support.nodes import (
    CLOCK_SLACK_MS,
    MAIN,
    drain,
    owner_of,
    queue_cluster,
    wait_until_balanced,
)
from testkit.checkers import total_queue
from testkit.cluster import until
from testkit.history import History
from testkit.releases import LAST_VERSION, HistoryError, released_file

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.full,
    pytest.mark.parametrize("client", ["asyncio", "blocking"]),
]

PREFETCH = overlapping_worker.OPTIONS["prefetch"]


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["current", LAST_VERSION])
async def cluster(request, tmp_path_factory):
    try:
        main = (
            MAIN if request.param == "current" else released_file(request.param, "queue-py/main.py")
        )
    except HistoryError as error:
        pytest.skip(str(error))
    async with queue_cluster(tmp_path_factory.mktemp("overlap"), main=(str(main),)) as cluster:
        yield cluster


async def run_worker(cluster, client, queue, jobs, ending, during_pause, urls=None):
    """Run a worker to its end, and return the messages whose jobs it has finished."""
    arguments = [client, ",".join(urls or cluster.urls), queue, str(jobs), ending]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, Path(overlapping_worker.__file__), *arguments),
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=PIPE,
        stdout=PIPE,
    )
    try:
        finished = []
        async for line in process.stdout:
            if line.strip() == b"pause":
                await during_pause()
                process.stdin.write(b"\n")
            else:
                finished.append(json.loads(line))
        assert await process.wait() == (1 if ending == "crash" else 0)
    finally:
        if process.returncode is None:
            process.kill()
    assert len(finished) == jobs + overlapping_worker.FINAL_JOBS
    return finished


async def restart(cluster, index):
    cluster.start(index)
    await cluster.ready(index)
    await wait_until_balanced(cluster)


async def count_messages(cluster, queue, via=0):
    async def read_counts():
        reply = await get(http, f"/queues/{queue}")
        return reply.status != 503 and reply.json  # The node may not know the new owner yet.

    async with cluster.client(via) as http:
        counts = await until(read_counts, "the node reaches the queue's owner")
    return counts["ready"] + counts["in_flight"]


async def test_acks_are_stored_during_a_blocking_job_and_before_the_exit(cluster, client):
    queue = f"exit-{client}"
    async with QueueClient(cluster.urls) as q:
        await q.create_queue(queue)  # A new owner could otherwise forget it once it is empty.
        await q.produce_many(queue, range(8))
    owner = await owner_of(cluster, queue)

    async def are_acks_stored():
        return await count_messages(cluster, queue) == 5

    async def kill_owner():
        await until(are_acks_stored, "the acks of the first three jobs are stored")
        cluster.kill(owner)

    await run_worker(cluster, client, queue, 3, "exit", kill_owner)
    assert await count_messages(cluster, queue, via=(owner + 1) % 3) == 0
    await restart(cluster, owner)


async def test_crash_repeats_at_most_prefetch_jobs_and_loses_none(cluster, client):
    queue, history = f"crash-{client}", History()
    produce = history.invoke("producer", "produce", queue, list(range(400)))
    async with QueueClient(cluster.urls) as q:
        history.ok(produce, await q.produce_many(queue, range(400)), {"batch": True})
    runs = []
    for number in range(3):
        owner = await owner_of(cluster, queue)
        lease = {"visibility_ms": overlapping_worker.OPTIONS["visibility"] * 1000}
        consume = history.invoke(f"worker {number}", "consume", queue, lease)
        # The final jobs' acks go to a dead node, so the crash loses them. Any other node would
        # forward them to the next owner, so the worker connects only to this one.
        kill_owner = partial(asyncio.to_thread, cluster.kill, owner)
        urls = [cluster.urls[owner]]
        runs.append(await run_worker(cluster, client, queue, 100, "crash", kill_owner, urls))
        history.ok(consume, runs[-1])
        for message in runs[-1]:
            history.invoke(f"worker {number}", "ack", queue, message["id"])
        await restart(cluster, owner)
    stored = await drain(cluster, [queue])
    history_ids = [[message["id"] for message in run] for run in runs]
    repeats = []
    for number, ids in enumerate(history_ids):
        later = Counter(stored) + Counter(id for run in history_ids[number:] for id in run)
        repeats.append(sum(later[id] > 1 for id in set(ids)))
    assert 0 < max(repeats) <= PREFETCH
    verdict = total_queue.check(
        history, leftovers=stored, causes=total_queue.CAUSES, slack_ms=CLOCK_SLACK_MS
    )
    verdict.require()
