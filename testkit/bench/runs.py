"""The two kinds of run: a comparison at full speed, and a sustained load on one service."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final, TypeAlias

from testkit.bench import report
from testkit.bench.load import compare
from testkit.bench.peers import Peer
from testkit.bench.servers import Testbed
from testkit.bench.sustained import Interval, sustain
from testkit.bench.workloads import Workload

PEAK_MEASUREMENT_S: Final = 5
INTERVAL_S: Final = 10

RowHandler: TypeAlias = Callable[[Sequence[str]], None]


async def run_comparisons(
    workloads: Sequence[Workload],
    testbed: Testbed,
    on_row: RowHandler,
    *,
    seconds: float,
    rounds: int,
    peers: set[Peer],
) -> None:
    """Print one row for each workload. A workload whose peer is not in `peers` runs alone.

    Workloads that differ only in the number of callers share their clusters.
    """
    print(f"\n{report.format_header(report.COMPARISON_COLUMNS)}", flush=True)
    for (service, baseline, peer), group in itertools.groupby(
        workloads, lambda workload: (workload.service, workload.baseline, workload.peer)
    ):
        has_baseline = isinstance(peer, str) or peer in peers
        drivers = [service, baseline] if has_baseline else [service]
        async with AsyncExitStack() as stack:
            targets = [await stack.enter_async_context(driver(testbed)) for driver in drivers]
            for workload in group:
                samples = await compare(targets, workload.callers, seconds, rounds)
                baseline_title = workload.baseline_title if has_baseline else report.NO_VALUE
                row = [workload.title, baseline_title, *report.format_comparison(samples)]
                print(report.format_row(row), flush=True)
                on_row(row)


async def run_sustained(
    workloads: Sequence[Workload],
    testbed: Testbed,
    on_row: RowHandler,
    *,
    seconds: float,
    fraction: float,
) -> None:
    """Load each service at a fraction of its peak rate. Print the intervals and a summary."""

    def print_interval(interval: Interval) -> None:
        print(report.format_row(report.format_interval(interval)), flush=True)

    rows = []
    for workload in workloads:
        async with workload.service(testbed) as target:
            (peak,) = await compare([target], workload.callers, min(seconds, PEAK_MEASUREMENT_S), 1)
            print(f"\n{workload.title}: the peak is {report.format_number(peak.rate)} per second.")
            print(f"\n{report.format_header(report.INTERVAL_COLUMNS)}", flush=True)
            rate = peak.rate * fraction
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
