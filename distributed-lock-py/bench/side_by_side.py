"""Interleaved measurement of the same workloads on several contenders."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import floor
import outage
from contender import Contender
from load import Sample
from report import format_median, format_ratio, format_table

Workload = Callable[[Contender, float], Sample | None]
Statistic = Callable[[Sample], float]


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the result table, which shows one statistic of one workload."""

    title: str
    workload: str
    value: Statistic


WORKLOADS: dict[str, Workload] = {
    "blocking": lambda contender, seconds: contender.measure_blocking_client(seconds),
    "asyncio-32": lambda contender, seconds: contender.measure_asyncio_client(32, seconds),
    "pairs-32": lambda contender, seconds: contender.measure_pairs(32, seconds),
    "pairs-1": lambda contender, seconds: contender.measure_pairs(1, seconds),
    "hot-8": lambda contender, seconds: contender.measure_handovers(8, seconds),
    "reads-32": lambda contender, seconds: contender.measure_reads(32, seconds),
}
ROWS = (
    Row("pairs/s, shipped blocking client", "blocking", lambda sample: sample.per_second),
    Row("- total CPU per pair, us", "blocking", lambda sample: sample.server_cpu_us),
    Row(
        "pairs/s, shipped asyncio client, 32 tasks", "asyncio-32", lambda sample: sample.per_second
    ),
    Row(
        "pairs/s, 32 minimal clients, separate locks",
        "pairs-32",
        lambda sample: sample.per_second,
    ),
    Row("- p50, ms", "pairs-32", lambda sample: sample.p50_ms),
    Row("- p99, ms", "pairs-32", lambda sample: sample.p99_ms),
    Row("- total CPU per pair, us", "pairs-32", lambda sample: sample.server_cpu_us),
    Row("pairs/s, 1 minimal client", "pairs-1", lambda sample: sample.per_second),
    Row("- p50, ms", "pairs-1", lambda sample: sample.p50_ms),
    Row("- p99, ms", "pairs-1", lambda sample: sample.p99_ms),
    Row("handovers/s, 8 clients, one lock", "hot-8", lambda sample: sample.per_second),
    Row("- p99 of a pair, ms", "hot-8", lambda sample: sample.p99_ms),
    Row("linearizable reads/s, 32 clients", "reads-32", lambda sample: sample.per_second),
    Row("- p50, ms", "reads-32", lambda sample: sample.p50_ms),
)


@dataclass(slots=True)
class Results:
    """One sample per round for each contender and workload, and the floor in each round."""

    samples: dict[tuple[str, str], list[Sample]] = field(default_factory=dict)
    sync_us: list[float] = field(default_factory=list)
    loopback_us: list[float] = field(default_factory=list)


def measure(
    contenders: Sequence[Contender], work_dir: Path, seconds: float, rounds: int
) -> Results:
    """Run each workload on all contenders back to back, under similar background load."""
    results = Results()
    for number in range(rounds):
        results.sync_us.append(floor.measure_sync_us(work_dir))
        results.loopback_us.append(floor.measure_loopback_us())
        for name, workload in WORKLOADS.items():
            for contender in contenders:
                sample = workload(contender, seconds)
                if sample is not None:
                    results.samples.setdefault((contender.name, name), []).append(sample)
        print(f"round {number + 1} of {rounds} done", file=sys.stderr)
    return results


def format_results(contenders: Sequence[Contender], results: Results) -> str:
    """Format the results, including the ratio of the first contender to each of the others."""
    names = [contender.name for contender in contenders]
    others = names[1:]
    rows: list[list[str]] = []
    for row in ROWS:
        values: dict[str, list[float]] = {
            name: [row.value(sample) for sample in results.samples.get((name, row.workload), [])]
            for name in names
        }
        cells = [format_median(values[name]) if values[name] else "–" for name in names]
        ratios = [
            format_ratio(values[names[0]], values[name])
            if values[name] and all(values[name])
            else "–"
            for name in others
        ]
        rows.append([row.title, *cells, *ratios])
    rows.append(_floor_row("floor: a synced write of 300 B, us", results.sync_us, len(names)))
    rows.append(_floor_row("floor: loopback round trip, us", results.loopback_us, len(names)))
    return format_table(["", *names, *(f"ours / {name}" for name in others)], rows)


def _floor_row(title: str, values: list[float], columns: int) -> list[str]:
    return [title, format_median(values), *([""] * (2 * columns - 2))]


def measure_outages(
    contenders: Sequence[Contender], kill_count: Callable[[Contender], int]
) -> list[tuple[str, list[float]]]:
    """Kill each leader `kill_count(contender)` times, and return the outages in seconds."""
    return [
        (
            contender.name,
            [
                outage.measure_kill_outage(contender, 2.0 if contender.name == "ours" else 5.0)
                for _ in range(kill_count(contender))
            ],
        )
        for contender in contenders
    ]
