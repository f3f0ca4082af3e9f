"""Load generation at a fixed rate, to see whether a service stays level over time.

docs/sizing.md explains why memory and disk use grow at first, even without a leak.
"""

import asyncio
import time
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from testkit.bench.load import Call, Target
from testkit.bench.servers import count_descriptors, read_disk_mib, read_memory_mib

CLIENT_LIFETIME_S: Final = 2


class Usage(NamedTuple):
    """The resources that one node uses."""

    memory_mib: float
    descriptors: int
    disk_mib: float


@dataclass(frozen=True, slots=True)
class Interval:
    """One part of a sustained run.

    Attributes:
        end_s: The time from the start of the run to the end of the interval.
        rate: Operations that were completed per second.
        latencies_s: The durations of those operations. Empty if the service stalled throughout.
        usage: The resources of each node at the end of the interval.
    """

    end_s: float
    rate: float
    latencies_s: Sequence[float]
    usage: Sequence[Usage]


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
    If the target supports that, a new client replaces the previous one every `CLIENT_LIFETIME_S`.
    """
    assert target.cluster is not None
    nodes = list(zip(target.cluster.nodes, target.cluster.views, strict=True))
    clock = time.perf_counter
    latencies_s = array("d")  # Of the current interval.
    results: list[Interval] = []
    start_s = clock()
    next_call_s = start_s

    async def run_task(call: Call, caller: int, until_s: float) -> None:
        nonlocal next_call_s
        while max(due_s := next_call_s, now_s := clock()) < until_s:
            next_call_s += 1 / rate
            if due_s > now_s:
                await asyncio.sleep(due_s - now_s)
            call_start_s = clock()
            await call(caller)
            latencies_s.append(clock() - call_start_s)

    def end_interval() -> None:
        end_s = clock() - start_s
        duration_s = end_s - (results[-1].end_s if results else 0)
        usage = [
            Usage(
                read_memory_mib(node.pid), count_descriptors(node.pid), read_disk_mib(view.data_dir)
            )
            for node, view in nodes
        ]
        results.append(Interval(end_s, len(latencies_s) / duration_s, latencies_s[:], usage))
        del latencies_s[:]
        on_interval(results[-1])

    call = target.call
    for number in range(1, intervals + 1):
        end_s = start_s + seconds * number / intervals
        while True:
            if target.reconnect is not None:
                call = await target.reconnect()
            until_s = min(end_s, clock() + CLIENT_LIFETIME_S)
            await asyncio.gather(*(run_task(call, caller, until_s) for caller in range(callers)))
            if until_s == end_s:
                break
        end_interval()
    return results
