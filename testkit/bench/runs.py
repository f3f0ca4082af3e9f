"""The two kinds of run: a comparison at full speed, and a sustained load on one service."""

import itertools
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

from testkit.bench import report
from testkit.bench.load import Driver, Sample, Target, compare
from testkit.bench.peers import Peer
from testkit.bench.servers import Testbed
from testkit.bench.sustained import Interval, sustain
from testkit.bench.workloads import Workload

PEAK_MEASUREMENT_S: Final = 5
INTERVAL_S: Final = 10

type RowHandler = Callable[[Sequence[str]], None]
type Sides = dict[Workload, list[Driver]]  # The service, and the baseline if it can run.


async def run_comparisons(
    workloads: Sequence[Workload],
    testbed: Testbed,
    on_row: RowHandler,
    *,
    seconds: float,
    rounds: int,
    runs: int,
    peers: set[Peer],
) -> None:
    """Print one row for each workload. A workload whose peer is not in `peers` runs alone."""
    has_failures = any(workload.is_overload for workload in workloads)
    columns = report.OVERLOAD_COLUMNS if has_failures else report.COMPARISON_COLUMNS
    print(f"\n{report.format_header(columns)}", flush=True)
    sides = {
        workload: [workload.service, workload.baseline]
        if isinstance(workload.peer, str) or workload.peer in peers
        else [workload.service]
        for workload in workloads
    }
    for group in _group_by_drivers(sides):
        results = [await _run_group(group, testbed, seconds, rounds) for _ in range(runs)]
        for workload, drivers in group.items():
            samples = [[run[driver, workload.callers] for driver in drivers] for run in results]
            baseline_title = workload.baseline_title if len(drivers) > 1 else report.NO_VALUE
            row = [workload.title, baseline_title, *report.format_comparison(*samples)]
            if has_failures:
                row.append(report.format_failures(*samples))
            print(report.format_row(row), flush=True)
            on_row(row)


def _group_by_drivers(sides: Sides) -> list[Sides]:
    """Group consecutive workloads that share a driver, so that its figure is measured only once."""
    groups: list[Sides] = []
    for workload, drivers in sides.items():
        if not groups or set(drivers).isdisjoint(itertools.chain(*groups[-1].values())):
            groups.append({})
        groups[-1][workload] = drivers
    return groups


async def _run_group(
    group: Sides, testbed: Testbed, seconds: float, rounds: int
) -> dict[tuple[Driver, int], Sample]:
    """Start new clusters, and return a sample for each driver and number of callers."""
    drivers = list(dict.fromkeys(itertools.chain(*group.values())))
    results = {}
    async with AsyncExitStack() as stack:
        targets = [await stack.enter_async_context(driver(testbed)) for driver in drivers]
        for callers in dict.fromkeys(workload.callers for workload in group):
            samples = await compare(targets, callers, seconds, rounds)
            for driver, sample in zip(drivers, samples, strict=True):
                results[driver, callers] = sample
    return results


async def run_sustained(
    workloads: Sequence[Workload],
    testbed: Testbed,
    on_row: RowHandler,
    *,
    seconds: float,
    fraction: float,
    peak_rate: float | None,
) -> None:
    """Load each service at a fraction of its peak rate. Print the intervals and a summary."""

    def print_interval(interval: Interval) -> None:
        print(report.format_row(report.format_interval(interval)), flush=True)

    rows = []
    for workload in workloads:
        async with workload.service(testbed) as target:
            peak = peak_rate or await _measure_peak(target, workload.callers, seconds)
            print(f"\n{workload.title}: the peak is {report.format_number(peak)} per second.")
            print(f"\n{report.format_header(report.INTERVAL_COLUMNS)}", flush=True)
            rate = peak * fraction
            intervals = await sustain(
                target,
                workload.callers,
                rate,
                seconds=seconds,
                intervals=max(1, round(seconds / INTERVAL_S)),
                on_interval=print_interval,
            )
        rows.append([workload.title, *report.format_sustained(rate, intervals)])
        on_row(rows[-1])
    print(f"\n{report.format_header(report.SUSTAINED_COLUMNS)}")
    print(*map(report.format_row, rows), sep="\n")


async def _measure_peak(target: Target, callers: int, limit_s: float) -> float:
    (sample,) = await compare([target], callers, min(limit_s, PEAK_MEASUREMENT_S), 1)
    return sample.rate
