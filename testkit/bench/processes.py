"""Callers that are separate processes, each with a client of its own."""

import asyncio
import multiprocessing
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from multiprocessing.connection import Connection
from typing import Final

from testkit.bench.load import Connect, Sample, Target, measure
from testkit.cluster import Cluster

PROCESSES: Final = 16
STOP_TIMEOUT_S: Final = 10


@asynccontextmanager
async def run_processes(
    cluster: Cluster, connect: Connect, *, blocking: bool = False
) -> AsyncIterator[Target]:
    """Start the callers, and wait until each has made one call. `connect` must be picklable."""
    context = multiprocessing.get_context("spawn")  # gRPC does not survive a fork.
    pipes = []
    with ExitStack() as stack:
        for caller in range(PROCESSES):
            pipe, child_pipe = context.Pipe()
            process = context.Process(target=_main, args=(child_pipe, connect, caller, blocking))
            process.start()
            child_pipe.close()  # A crash of the process now raises EOFError here.
            stack.callback(process.kill)
            stack.callback(process.join, STOP_TIMEOUT_S)
            pipes.append(pipe)
        for pipe in pipes:
            stack.callback(pipe.close)

        async def run_turn(_: int, seconds: float) -> list[Sample]:
            for pipe in pipes:
                pipe.send((1, seconds))
            return [await asyncio.to_thread(pipe.recv) for pipe in pipes]

        await run_turn(PROCESSES, 0)
        yield Target(cluster, run_turn, runs_callers=True)


async def serve_turns(pipe: Connection, target: Target) -> None:
    """Measure a turn for each number of callers and duration that arrives, until `pipe` closes."""
    while True:
        try:
            callers, seconds = await asyncio.to_thread(pipe.recv)
        except EOFError:
            return
        await measure(target, callers, seconds, sample := Sample())
        pipe.send(sample)


def _main(pipe: Connection, connect: Connect, caller: int, blocking: bool) -> None:
    async def serve() -> None:
        async with connect() as call:
            await serve_turns(pipe, Target(None, lambda _: call(caller), blocking))

    asyncio.run(serve())
