"""The Markdown that the benchmarks print."""

import math
import os
import platform
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from testkit.bench.load import Sample, percentile
from testkit.bench.servers import HAS_PROC
from testkit.bench.sustained import Interval, Usage

COMPARISON_COLUMNS: Final = (
    "Workload",
    "Compared with",
    "Operations/s",
    "Ratio",
    "p99, ms",
    "Client CPU, µs",
    "Server CPU, µs",
)
OVERLOAD_COLUMNS: Final = (*COMPARISON_COLUMNS, "Failed calls")
INTERVAL_COLUMNS: Final = (
    "Time, s",
    "Operations/s",
    "p99, ms",
    "Slowest call, ms",
    "Memory of each node, MiB",
    "Descriptors",
    "Disk, MiB",
)
SUSTAINED_COLUMNS: Final = (
    "Workload",
    "Duration, s",
    "Target, operations/s",
    "Slowest interval, operations/s",
    "p99, ms",
    "Slowest call, ms",
    "Memory, MiB",
    "Descriptors",
    "Disk, MiB",
)
LOAD_SAMPLE_S: Final = 0.5
NO_VALUE: Final = "–"


def format_row(cells: Iterable[str]) -> str:
    """Format one row of a table."""
    return f"| {' | '.join(cells)} |"


def format_header(columns: Sequence[str]) -> str:
    """Format the first two lines of a table."""
    return f"{format_row(columns)}\n{format_row('---' for _ in columns)}"


def format_number(value: float) -> str:
    """Format a positive number with at least two significant digits."""
    if value >= 10:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:#.2g}"


def _format_ratio(rates: Sequence[float], baseline_rates: Sequence[float]) -> str:
    """Format the ratio of the medians, and the range of the runs' ratios.

    The median of the runs' ratios could contradict the two rates that the same row shows.
    """

    def divide(rate: float, baseline_rate: float) -> float:
        return rate / baseline_rate if baseline_rate else math.inf

    ratio = divide(statistics.median(rates), statistics.median(baseline_rates))
    ratios = list(map(divide, rates, baseline_rates, strict=True))
    return f"{ratio:.2f}" + (f" ({min(ratios):.2f}–{max(ratios):.2f})" if len(ratios) > 1 else "")


def format_comparison(*runs: Sequence[Sample]) -> list[str]:
    """Return the medians of one row. Each run has the service's sample, and any baseline's."""
    sides = list(zip(*runs, strict=True))

    def join(figure: Callable[[Sample], float]) -> str:
        values = (statistics.median(map(figure, side)) for side in sides)
        return " / ".join(format_number(value) if value else NO_VALUE for value in values)

    rates = [[sample.rate for sample in side] for side in sides]
    return [
        " / ".join(format_number(statistics.median(side)) for side in rates),
        _format_ratio(*rates) if len(sides) > 1 else NO_VALUE,
        join(lambda sample: percentile(sample.latencies_s, 99) * 1e3),
        join(lambda sample: sample.client_cpu_s / len(sample.latencies_s) * 1e6),
        join(lambda sample: sample.server_cpu_s / len(sample.latencies_s) * 1e6),
    ]


def format_failures(*runs: Sequence[Sample]) -> str:
    """Return how many calls of each side have failed, summed over the runs."""
    return " / ".join(
        f"{sum(sample.failures for sample in side):,} of "
        f"{sum(len(sample.latencies_s) for sample in side):,}"
        for side in zip(*runs, strict=True)
    )


def format_interval(interval: Interval) -> list[str]:
    """Return the figures of one interval of a sustained run."""
    return [
        format_number(interval.end_s),
        format_number(interval.rate),
        *_format_tail(interval.latencies_s),
        *(_format_whole(values) for values in zip(*interval.usage, strict=True)),
    ]


def format_sustained(target_rate: float, intervals: Sequence[Interval]) -> list[str]:
    """Return the figures that summarize a sustained run.

    Resources are given as the highest value of any node in each third of the run, because
    snapshots and compactions make single readings rise and fall.
    """
    thirds: dict[int, list[Usage]] = {}
    for index, interval in enumerate(intervals):
        thirds.setdefault(3 * index // len(intervals), []).extend(interval.usage)
    peaks = [map(max, zip(*third, strict=True)) for third in thirds.values()]
    return [
        format_number(intervals[-1].end_s),
        format_number(target_rate),
        format_number(min(interval.rate for interval in intervals)),
        *_format_tail([latency for interval in intervals for latency in interval.latencies_s]),
        *(_format_whole(values) for values in zip(*peaks, strict=True)),
    ]


def _format_whole(values: Iterable[float]) -> str:
    return ", ".join(f"{value:.0f}" for value in values)


def _format_tail(latencies_s: Sequence[float]) -> list[str]:
    """Return the 99th percentile and the maximum in milliseconds."""
    if not latencies_s:
        return [NO_VALUE, NO_VALUE]
    return [format_number(percentile(latencies_s, percent) * 1e3) for percent in (99, 100)]


def describe_machine(sync_delay_ms: float) -> str:
    """Describe the processor, the disk, the interpreter and the load before the benchmark."""
    processors = Path("/proc/cpuinfo").read_text() if HAS_PROC else ""
    model = re.search(r"^model name\s*: (.+)", processors, re.MULTILINE)
    delay = f" plus a delay of {sync_delay_ms:g} ms" if sync_delay_ms else ""
    other_load = f" Other programs used {_measure_busy_share():.0%} of the CPU." if HAS_PROC else ""
    return (
        f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), "
        f"{format_number(_measure_sync_ms())} ms per sync{delay}, "
        f"Python {platform.python_version()}.{other_load}"
    )


def _measure_busy_share() -> float:
    """Return the fraction of the machine's CPU time that is in use during a short pause."""

    def read_idle_s() -> float:
        return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)

    start_s, idle_start_s = time.perf_counter(), read_idle_s()
    time.sleep(LOAD_SAMPLE_S)
    return max(0, 1 - (read_idle_s() - idle_start_s) / (time.perf_counter() - start_s))


def _measure_sync_ms() -> float:
    """Return the median time to append to a file in the servers' file system and to sync it."""
    durations_s = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(50):
            start_s = time.perf_counter()
            file.write(bytes(256))
            os.fsync(file.fileno())
            durations_s.append(time.perf_counter() - start_s)
    return statistics.median(durations_s) * 1e3
