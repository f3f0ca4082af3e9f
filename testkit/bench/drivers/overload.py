"""Drivers whose calls have to wait for each other. A failed call is counted, not raised."""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import Any, Final

from testkit.bench.load import VALUE, Sample, Target
from testkit.bench.servers import Testbed, create_client, import_service
from testkit.cluster import Reply

CALLS_PER_TASK: Final = 3  # The later calls of a burst compete with the first ones.
QUEUE: Final = "jobs"
MAX_LENGTH: Final = 100
PROCESSING_S: Final = 0.02  # The consumer's time for one message.
PRODUCER_TIMEOUT_S: Final = 10


async def _lock_and_release(client: Any, key: str) -> None:
    async with client.lock(key):
        pass


_BURST_CALLS: Final[dict[str, Callable[[Any, str], Awaitable[object]]]] = {
    "lock": _lock_and_release,
    "queue": lambda client, _: client.produce(QUEUE, VALUE),
    "cache": lambda client, key: client.set(key, VALUE),
    "secure": lambda client, key: client.set(key, VALUE),
}


async def _record(call: Awaitable[object], sample: Sample) -> None:
    """Add a call to `sample`, and print the error of the sample's first failure."""
    start_s = time.perf_counter()
    try:
        await call
    except Exception as error:  # noqa: BLE001 - each service has its own exceptions
        if not sample.failures:
            print(f"A call failed: {error!r}", file=sys.stderr)
        sample.failures += 1
    sample.latencies_s.append(time.perf_counter() - start_s)


@asynccontextmanager
async def burst(testbed: Testbed, *, service: str) -> AsyncIterator[Target]:
    """Start all tasks together on a new client. A turn is one burst, however long that takes."""

    async def run_turn(tasks: int, _: float) -> list[Sample]:
        async def run_task(task: int) -> None:
            for number in range(CALLS_PER_TASK):
                await _record(_BURST_CALLS[service](client, f"key{task}-{number}"), sample)

        sample = Sample()
        async with create_client(service, cluster) as client:
            await asyncio.gather(*map(run_task, range(tasks)))
        return [sample]

    async with testbed.run_service(service) as cluster:
        yield Target(cluster, run_turn, runs_callers=True)


@asynccontextmanager
async def full_queue(testbed: Testbed) -> AsyncIterator[Target]:
    """Produce to a full queue with one slow consumer. Each producer has its own client."""

    async def consume() -> None:
        async with aclosing(consumer.consume(QUEUE)) as messages:
            async for message in messages:
                await asyncio.sleep(PROCESSING_S)
                await message.ack()

    async def produce(deadline_s: float, sample: Sample) -> None:
        client_class = import_service("message_queue.client").QueueClient
        async with client_class(cluster.urls, timeout=PRODUCER_TIMEOUT_S) as client:
            await _record(client.produce(QUEUE, VALUE), sample)
            while time.perf_counter() < deadline_s:
                await _record(client.produce(QUEUE, VALUE), sample)

    async def run_turn(producers: int, seconds: float) -> list[Sample]:
        deadline_s, sample = time.perf_counter() + seconds, Sample()
        async with asyncio.TaskGroup() as group:
            consuming = group.create_task(consume())  # Between the turns, the queue stays full.
            await asyncio.gather(*(produce(deadline_s, sample) for _ in range(producers)))
            consuming.cancel()
        return [sample]

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(testbed.run_service("queue"))
        consumer = await stack.enter_async_context(create_client("queue", cluster))
        await consumer.produce_many(QUEUE, [VALUE] * MAX_LENGTH)
        async with cluster.client(0) as http:
            settings = json.dumps({"max_length": MAX_LENGTH}).encode()
            reply = await http.request("PUT", f"/queues/{QUEUE}", body=settings)
        if not (isinstance(reply, Reply) and reply.status == 200):
            raise RuntimeError(f"cannot set the queue's max_length: {reply!r}")
        yield Target(cluster, run_turn, runs_callers=True)
