"""Closed-loop load: each client sends its next request when the previous one has completed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Sample:
    """The result of one measurement. `server_cpu_us` is the CPU time of all nodes per operation."""

    per_second: float
    p50_ms: float
    p99_ms: float
    server_cpu_us: float = 0.0


def sample(took_s: Sequence[float], seconds: float, server_cpu_s: float = 0.0) -> Sample:
    """Compute throughput and percentiles for the operations that completed in `seconds`."""
    if not took_s:
        raise RuntimeError("no operation completed during the measurement")
    ordered = sorted(took_s)
    count = len(ordered)
    return Sample(
        count / seconds,
        ordered[count // 2] * 1000,
        ordered[count * 99 // 100] * 1000,
        server_cpu_s / count * 1e6,
    )


async def closed_loop(
    works: Sequence[Callable[[], Awaitable[None]]], seconds: float
) -> tuple[list[float], float]:
    """Repeat all operations concurrently, and return the latencies and the elapsed time."""
    took: list[float] = []
    began_all = time.perf_counter()
    until = began_all + seconds

    async def repeat(work: Callable[[], Awaitable[None]]) -> None:
        while (began := time.perf_counter()) < until:
            await work()
            took.append(time.perf_counter() - began)

    await asyncio.gather(*(repeat(work) for work in works))
    return took, time.perf_counter() - began_all
