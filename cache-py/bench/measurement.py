"""Measurement of closed-loop load, statistics and output formatting.

In a closed loop, each client sends its next request when the previous one has completed.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

Operation = Callable[[int], Awaitable[object]]


@dataclass(frozen=True)
class Sample:
    """The throughput, in operations per second, and the latency of one measurement."""

    rate: float
    p50_ms: float
    p99_ms: float


async def closed_loop(operation: Operation, clients: int, seconds: float) -> Sample:
    """Run `clients` concurrent clients that each repeat the operation for `seconds`."""
    latencies: list[float] = []
    deadline = time.perf_counter() + seconds

    async def client(number: int) -> None:
        while (start := time.perf_counter()) < deadline:
            await operation(number)
            latencies.append((time.perf_counter() - start) * 1000)

    start = time.perf_counter()
    await asyncio.gather(*(client(n) for n in range(clients)))
    return summarize(latencies, time.perf_counter() - start)


def summarize(latencies_ms: list[float], seconds: float | None = None) -> Sample:
    """Summarize latencies. Without `seconds`, the operations are assumed to be sequential."""
    latencies_ms.sort()
    count = len(latencies_ms)
    rate = count / (seconds if seconds is not None else sum(latencies_ms) / 1000)
    return Sample(rate, latencies_ms[count // 2], latencies_ms[count * 99 // 100])


class Comparison:
    """A set of workloads that run once per round, so that they see similar background load."""

    def __init__(self, seconds: float, rounds: int) -> None:
        self.seconds = seconds
        self.rounds = rounds
        self._workloads: dict[str, tuple[Operation, int, list[Sample]]] = {}

    def add(self, name: str, operation: Operation, clients: int) -> None:
        """Add a workload."""
        self._workloads[name] = (operation, clients, [])

    async def measure(self) -> dict[str, Sample]:
        """Run all rounds and return the medians for each workload."""
        gc.collect()
        for _ in range(self.rounds):
            for operation, clients, samples in self._workloads.values():
                samples.append(await closed_loop(operation, clients, self.seconds))
        return {name: median(samples) for name, (_, _, samples) in self._workloads.items()}


def median(samples: list[Sample]) -> Sample:
    """Return the median of each statistic."""
    median_of = statistics.median
    return Sample(
        median_of(sample.rate for sample in samples),
        median_of(sample.p50_ms for sample in samples),
        median_of(sample.p99_ms for sample in samples),
    )


def print_sample(name: str, sample: Sample, baselines: dict[str, Sample] | None = None) -> None:
    """Print a sample, with the ratio of its throughput to that of each baseline."""
    others = (baselines or {}).items()
    ratios = "  ".join(f"{sample.rate / baseline.rate:5.2f}x {label}" for label, baseline in others)
    print(
        f"{name:<52} {sample.rate:>9,.0f}/s   p50 {sample.p50_ms:7.3f} ms   "
        f"p99 {sample.p99_ms:7.3f} ms   {ratios}".rstrip(),
        flush=True,
    )


def print_latency(name: str, sample: Sample, note: str = "", *, unit: str = "ms") -> None:
    """Print only the latencies of a sample, in `unit` ("ms" or "µs")."""
    scale = 1000 if unit == "µs" else 1
    print(
        f"{name:<52} {'':>9}     p50 {sample.p50_ms * scale:7.3f} {unit}   "
        f"p99 {sample.p99_ms * scale:7.3f} {unit}   {note}".rstrip(),
        flush=True,
    )
