"""Turns in which one worker drains a backlog, which is produced outside the measured time."""

import asyncio
import inspect
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from testkit.bench.load import Sample, Target
from testkit.cluster import Cluster

WORKER_PREFETCH: Final = 10
FIRST_RATE: Final = 300  # In messages per second. It sets the size of the first backlog.


class Turn:
    """The jobs of one turn. An operation lasts from the end of one job to the end of the next."""

    def __init__(self, count: int, job_s: float) -> None:
        self.count = count
        self.sample = Sample()
        self._job_s = job_s
        self._previous_end_s = time.perf_counter()

    @property
    def is_finished(self) -> bool:
        """Whether the backlog has been drained."""
        return len(self.sample.latencies_s) == self.count

    def run_job(self) -> None:
        """Run one job, which blocks its thread, as the job of the manual's loop does."""
        if self._job_s:
            time.sleep(self._job_s)
        end_s = time.perf_counter()
        self.sample.latencies_s.append(end_s - self._previous_end_s)
        self._previous_end_s = end_s


def draining_target(
    cluster: Cluster,
    produce: Callable[[int], Awaitable[object]],
    work: Callable[[Turn], Awaitable[None]] | Callable[[Turn], None],
    job_s: float,
) -> Target:
    """Return a target that sizes each turn's backlog by the rate of the previous turn.

    Args:
        cluster: The servers.
        produce: Adds a number of messages to the queue.
        work: Subscribes, processes messages until the turn is finished, and unsubscribes. If it is
            not a coroutine function, it runs in a thread.
        job_s: The duration of a job.
    """
    rate, count = float(FIRST_RATE), 0

    async def prepare(seconds: float) -> None:
        nonlocal count
        count = math.ceil(rate * seconds)
        await produce(count)

    async def run_turn(_callers: int, _seconds: float) -> list[Sample]:
        nonlocal rate
        start_s, turn = time.perf_counter(), Turn(count, job_s)
        if inspect.iscoroutinefunction(work):
            await work(turn)
        else:
            await asyncio.to_thread(work, turn)
        turn.sample.elapsed_s = time.perf_counter() - start_s
        rate = turn.sample.rate
        return [turn.sample]

    return Target(cluster, run_turn, runs_callers=True, prepare=prepare)
