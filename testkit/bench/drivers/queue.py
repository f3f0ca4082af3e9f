"""The message queue with `QueueClient`."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing
from typing import Any, Final

from testkit.bench.draining import WORKER_PREFETCH, Turn, draining_target
from testkit.bench.load import VALUE, Call, Target, connected
from testkit.bench.servers import Testbed, create_client
from testkit.cluster import Cluster

PREFETCH: Final = 100  # For each queue.
MAX_BATCH: Final = 1000


def name_queues(count: int) -> list[str]:
    """Return the names of `count` queues."""
    return [f"queue{number}" for number in range(count)]


@asynccontextmanager
async def _connect(testbed: Testbed) -> AsyncIterator[tuple[Cluster, Any]]:
    async with testbed.run_service("queue") as cluster, create_client("queue", cluster) as client:
        yield cluster, client


@asynccontextmanager
async def _subscribe(client: Any, names: list[str]) -> AsyncIterator[list[asyncio.Queue[Any]]]:
    """Run one consumer for each queue, and yield the inboxes that receive their messages."""
    inboxes = [asyncio.Queue[Any]() for _ in names]

    async def receive(name: str, inbox: asyncio.Queue[Any]) -> None:
        async with aclosing(client.consume(name, prefetch=PREFETCH)) as messages:
            async for message in messages:
                inbox.put_nowait(message)

    async with asyncio.TaskGroup() as group:
        consumers = [
            group.create_task(consumer) for consumer in map(receive, names, inboxes, strict=True)
        ]
        yield inboxes
        for consumer in consumers:
            consumer.cancel()


@asynccontextmanager
async def produce(testbed: Testbed, *, queues: int) -> AsyncIterator[Target]:
    """Produce one message to the next queue."""
    names = itertools.cycle(name_queues(queues))
    async with _connect(testbed) as (cluster, client):
        yield Target(cluster, lambda _: client.produce(next(names), VALUE))


@asynccontextmanager
async def produce_and_consume(testbed: Testbed, *, queues: int) -> AsyncIterator[Target]:
    """Produce one message to the caller's queue, receive one and acknowledge it."""
    names = name_queues(queues)

    @asynccontextmanager
    async def connect() -> AsyncIterator[Call]:
        async with create_client("queue", cluster) as client, _subscribe(client, names) as inboxes:

            async def call(caller: int) -> None:
                await client.produce(names[caller % queues], VALUE)
                message = await inboxes[caller % queues].get()
                await message.ack()

            yield call

    async with testbed.run_service("queue") as cluster, connected(cluster, connect) as target:
        yield target


@asynccontextmanager
async def drain(
    testbed: Testbed, *, job_s: float, blocking: bool, **options: Any
) -> AsyncIterator[Target]:
    """Drain a backlog with the manual's worker loop. `options` are passed to `consume`."""
    options["prefetch"] = WORKER_PREFETCH

    async def fill(count: int) -> None:
        for start in range(0, count, MAX_BATCH):
            await client.produce_many("jobs", [VALUE] * min(MAX_BATCH, count - start))

    async def work(turn: Turn) -> None:
        async with aclosing(client.consume("jobs", **options)) as messages:
            async for message in messages:
                async with message:
                    turn.run_job()
                if turn.is_finished:
                    break

    def work_blocking(turn: Turn) -> None:
        with closing(blocking_client.consume("jobs", **options)) as messages:
            for message in messages:
                with message:
                    turn.run_job()
                if turn.is_finished:
                    break

    async with _connect(testbed) as (cluster, client):
        with closing(create_client("queue", cluster, blocking=True)) as blocking_client:
            yield draining_target(cluster, fill, work_blocking if blocking else work, job_s)
