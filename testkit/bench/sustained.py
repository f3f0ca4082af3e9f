"""Load generation at a fixed rate, to see whether a service stays level over time."""

from __future__ import annotations

import asyncio
import itertools
import time
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from testkit.bench.load import Target
from testkit.bench.servers import read_memory_mib


@dataclass(frozen=True, slots=True)
class Interval:
    """One part of a sustained run.

    Attributes:
        end_s: The time from the start of the run to the end of the interval.
        rate: Operations that were completed per second.
        latencies_s: The durations of those operations. Empty if the service stalled throughout.
        memory_mib: The resident memory of each node at the end of the interval.
    """

    end_s: float
    rate: float
    latencies_s: Sequence[float]
    memory_mib: Sequence[float]


async def sustain(
    target: Target,
    callers: int,
    rate: float,
    *,
    seconds: float,
    intervals: int,
    on_interval: Callable[[Interval], None],
) -> list[Interval]:
    """Call an asyncio target `rate` times per second, and report each interval as it ends.

    The schedule is fixed in advance, so callers that have fallen behind catch up at full speed.
    """
    assert target.cluster is not None
    pids = [node.pid for node in target.cluster.nodes]
    clock = time.perf_counter
    latencies_s = array("d")  # Of the current interval.
    results: list[Interval] = []
    start_s = clock()
    schedule_s = itertools.count(start_s, 1 / rate)

    async def run_task(caller: int) -> None:
        while max(due_s := next(schedule_s), now_s := clock()) < start_s + seconds:
            if due_s > now_s:
                await asyncio.sleep(due_s - now_s)
            call_start_s = clock()
            await target.call(caller)
            latencies_s.append(clock() - call_start_s)

    def end_interval() -> None:
        end_s = clock() - start_s
        duration_s = end_s - (results[-1].end_s if results else 0)
        memory_mib = [read_memory_mib(pid) for pid in pids]
        results.append(Interval(end_s, len(latencies_s) / duration_s, latencies_s[:], memory_mib))
        del latencies_s[:]
        on_interval(results[-1])

    async with asyncio.TaskGroup() as group:
        for caller in range(callers):
            group.create_task(run_task(caller))
        for number in range(1, intervals):
            await asyncio.sleep(start_s + seconds * number / intervals - clock())
            end_interval()
    end_interval()  # The last interval includes the calls that were still in flight.
    return results
