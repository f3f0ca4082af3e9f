"""Compare `QueueClient.produce` with nats-py's `JetStreamContext.publish`.

    python queue-py/bench/clients.py

Both are the clients that applications use, with their default settings, on the standard asyncio
event loop. Each cluster has three nodes, and each message has 256 bytes. The queue syncs every
message to disk and deduplicates it. NATS does neither. The benchmark needs nats-py and nats-server.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import import_paths  # noqa: F401
import nats
from peers import JetStream
from systems import QUEUE, QueueCluster, System, read_cpu_time_s

from message_queue import QueueClient

BODY = "x" * 254  # 256 bytes as JSON.
TASK_COUNTS = (1, 32)


class Contender(NamedTuple):
    name: str
    system: System
    produce: Callable[[], Awaitable[object]]


class Sample(NamedTuple):
    rate: float
    client_cpu_us: float
    server_cpu_us: float


async def measure(contender: Contender, tasks: int, seconds: float) -> Sample:
    """Produce from `tasks` tasks that share one client, and return the cost per message."""
    count = 0

    async def produce_until(deadline_s: float) -> None:
        nonlocal count
        while time.perf_counter() < deadline_s:
            await contender.produce()
            count += 1

    pids = contender.system.pids()
    started_s, client_s, server_s = time.perf_counter(), time.process_time(), read_cpu_time_s(pids)
    await asyncio.gather(*(produce_until(started_s + seconds) for _ in range(tasks)))
    return Sample(
        count / (time.perf_counter() - started_s),
        (time.process_time() - client_s) / count * 1e6,
        (read_cpu_time_s(pids) - server_s) / count * 1e6,
    )


async def start_contenders(stack: AsyncExitStack, root: Path) -> list[Contender]:
    """Start both clusters and connect to them. NATS comes first, because it is the reference."""
    jetstream, queue = JetStream(root), QueueCluster(root, port=18470)
    for system in (jetstream, queue):
        stack.callback(system.stop)
        await system.start()
        await system.reset_queue()
    connection = await nats.connect(f"nats://127.0.0.1:{jetstream.leader_port}")
    stack.push_async_callback(connection.close)
    client = await stack.enter_async_context(QueueClient(queue.addresses))
    produce = partial(client.produce, QUEUE.decode(), BODY)
    publish = partial(connection.jetstream().publish, "q", f'"{BODY}"'.encode())
    return [
        Contender("nats-py", jetstream, publish),
        Contender("QueueClient", queue, produce),
        Contender("QueueClient, once=False", queue, partial(produce, once=False)),
    ]


async def main(arguments: argparse.Namespace) -> None:
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
        contenders = await start_contenders(stack, root)
        print(
            f"{'tasks':<7}{'client':<26}{'msgs/s':>8}{'ratio':>7}{'client us':>11}{'server us':>11}"
        )
        for tasks in TASK_COUNTS:
            for contender in contenders:
                await measure(contender, tasks, 0.2)  # Warm up.
            # The contenders take turns, so that noise affects all of them.
            rounds = [
                [await measure(contender, tasks, arguments.seconds) for contender in contenders]
                for _ in range(arguments.rounds)
            ]
            for index, contender in enumerate(contenders):
                samples = [row[index] for row in rounds]
                rate, client_us, server_us = map(median, zip(*samples, strict=True))
                ratio = median(row[index].rate / row[0].rate for row in rounds)
                print(
                    f"{tasks:<7}{contender.name:<26}{rate:>8,.0f}{ratio:>7.2f}"
                    f"{client_us:>11.0f}{server_us:>11.0f}"
                )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=0.7, help="Duration of each measurement.")
    parser.add_argument("--rounds", type=int, default=5, help="Measurements per figure.")
    parser.add_argument("--dir", type=Path, help="Directory for the nodes' data.")
    asyncio.run(main(parser.parse_args()))
