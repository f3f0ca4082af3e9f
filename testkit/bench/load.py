"""Load generation at full speed, and the figures that it yields."""

import asyncio
import math
import time
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from testkit.bench.servers import Testbed, read_cpu_s
from testkit.cluster import Cluster

VALUE: Final = "x" * 256
WARM_UP_S: Final = 1

# Performs one operation, given the number of the caller.
type Call = Callable[..., Any]
# Creates a client, and closes it on exit.
type Connect = Callable[[], AbstractAsyncContextManager[Call]]


@dataclass(frozen=True, slots=True)
class Target:
    """A running system with a connected client.

    Attributes:
        cluster: The servers, or None if the system runs inside the benchmark's process.
        call: Performs one operation, given the number of the caller.
        blocking: Whether the callers are threads. Otherwise they are tasks that await `call`.
        runs_callers: Whether the target runs the callers itself, for example in other processes.
            `call` is then a coroutine function that takes their number and the duration of a turn,
            and returns their samples.
        reconnect: Closes the client, which must be idle, and returns `call` for a new one.
        prepare: Runs before each turn, outside the measured time. It takes the turn's duration.
    """

    cluster: Cluster | None
    call: Call
    blocking: bool = False
    runs_callers: bool = False
    reconnect: Callable[[], Awaitable[Call]] | None = None
    prepare: Callable[[float], Awaitable[None]] | None = None


@asynccontextmanager
async def connected(cluster: Cluster, connect: Connect) -> AsyncIterator[Target]:
    """Yield a target whose tasks share one client."""
    async with AsyncExitStack() as stack:

        async def reconnect() -> Call:
            await stack.aclose()
            return await stack.enter_async_context(connect())

        yield Target(cluster, await reconnect(), reconnect=reconnect)


# Starts a system for one kind of operation, and stops it on exit.
type Driver = Callable[[Testbed], AbstractAsyncContextManager[Target]]


@dataclass(slots=True)
class Sample:
    """The totals over all periods in which one target was measured.

    `latencies_s` includes the calls that are counted in `failures`.
    """

    latencies_s: array[float] = field(default_factory=lambda: array("d"))
    elapsed_s: float = 0
    client_cpu_s: float = 0
    server_cpu_s: float = 0
    failures: int = 0

    @property
    def rate(self) -> float:
        """Successful operations per second."""
        return (len(self.latencies_s) - self.failures) / self.elapsed_s


def percentile(values: Sequence[float], percent: int) -> float:
    """Return the smallest value that is at least as large as `percent` percent of the values."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


async def measure(target: Target, callers: int, seconds: float, sample: Sample) -> None:
    """Call the target at full speed for at least `seconds`, and add the results to `sample`."""
    call, record, clock = target.call, sample.latencies_s.append, time.perf_counter

    async def run_task(caller: int) -> None:
        while True:
            call_start_s = clock()
            await call(caller)
            record((now_s := clock()) - call_start_s)
            if now_s >= deadline_s:
                return

    def run_thread(caller: int) -> None:
        while True:
            call_start_s = clock()
            call(caller)
            record((now_s := clock()) - call_start_s)
            if now_s >= deadline_s:
                return

    if target.prepare:
        await target.prepare(seconds)
    server_start_s = read_cpu_s(target.cluster) if target.cluster else 0
    client_start_s, start_s = time.process_time(), clock()
    deadline_s = start_s + seconds
    parts: list[Sample] = []
    if target.runs_callers:
        for part in (parts := await call(callers, seconds)):
            sample.latencies_s += part.latencies_s
            sample.client_cpu_s += part.client_cpu_s
            sample.server_cpu_s += part.server_cpu_s
            sample.failures += part.failures
    elif target.blocking:
        loop = asyncio.get_running_loop()
        with ThreadPoolExecutor(callers) as pool:
            await asyncio.gather(
                *(loop.run_in_executor(pool, run_thread, n) for n in range(callers))
            )
    else:
        await asyncio.gather(*map(run_task, range(callers)))
    # A part's own time excludes the `prepare` of a target in another process.
    sample.elapsed_s += max((part.elapsed_s for part in parts), default=0) or clock() - start_s
    sample.client_cpu_s += time.process_time() - client_start_s
    if target.cluster:
        sample.server_cpu_s += read_cpu_s(target.cluster) - server_start_s


async def compare(
    targets: Sequence[Target], callers: int, seconds: float, rounds: int
) -> list[Sample]:
    """Measure each target for `seconds` in total, in alternating turns after a warm-up."""
    for target in targets:
        await measure(target, callers, min(seconds, WARM_UP_S), Sample())
    samples = [Sample() for _ in targets]
    order = list(zip(targets, samples, strict=True))
    for _ in range(rounds):
        for target, sample in order:
            await measure(target, callers, seconds / rounds, sample)
        order.reverse()  # A machine that gets faster or slower then favors neither side.
    return samples
