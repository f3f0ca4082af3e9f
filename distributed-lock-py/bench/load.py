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


def summarize(latencies_s: Sequence[float], seconds: float, server_cpu_s: float = 0.0) -> Sample:
    """Compute throughput and percentiles for the operations that completed in `seconds`."""
    if not latencies_s:
        raise RuntimeError("no operation completed during the measurement")
    ordered = sorted(latencies_s)
    count = len(ordered)
    return Sample(
        count / seconds,
        ordered[count // 2] * 1000,
        ordered[count * 99 // 100] * 1000,
        server_cpu_s / count * 1e6,
    )


async def closed_loop(
    operations: Sequence[Callable[[], Awaitable[None]]], seconds: float
) -> tuple[list[float], float]:
    """Repeat all operations concurrently, and return the latencies and the elapsed time."""
    latencies_s: list[float] = []
    run_start = time.perf_counter()
    deadline = run_start + seconds

    async def repeat(operation: Callable[[], Awaitable[None]]) -> None:
        while (start := time.perf_counter()) < deadline:
            await operation()
            latencies_s.append(time.perf_counter() - start)

    await asyncio.gather(*(repeat(operation) for operation in operations))
    return latencies_s, time.perf_counter() - run_start
