"""Benchmark the secure store against etcd and against a bare aiohttp TLS server (the floor).

    python bench/run.py            Run the full comparison (about 2.5 minutes).
    python bench/run.py --quick    Run one short round.
    python bench/run.py --parts    Disable one component at a time to measure its effect.

etcd runs with TLS and authentication. Each round measures every contender in turn, and the table
shows the medians. `cpu` is the CPU time of all of a contender's processes per operation, which is
the result least affected by other load. Compare results only within one run.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, NamedTuple

import import_paths  # noqa: F401
from contenders import Contender, Etcd, Floor, SecureStore, create_certificate
from lean_tls import Sample, measure_connections, measure_requests

from testkit.bench.event_loop import run_with_uvloop

Workload = Callable[[Contender, float], Coroutine[Any, Any, Sample] | None]


def read_workload(clients: int) -> Workload:
    """Return a workload of reads."""
    return lambda contender, seconds: measure_requests(
        contender.port, contender.pids, clients, seconds, contender.build_get_request
    )


def write_workload(clients: int) -> Workload:
    """Return a workload of writes, which skips contenders that store nothing."""

    def workload(contender: Contender, seconds: float) -> Coroutine[Any, Any, Sample] | None:
        if contender.build_set_request(0) is None:
            return None
        return measure_requests(
            contender.port,
            contender.pids,
            clients,
            seconds,
            lambda n: contender.build_set_request(n) or b"",
        )

    return workload


def handshake_workload(clients: int) -> Workload:
    """Return a workload of new TLS connections."""
    return lambda contender, seconds: measure_connections(
        contender.port, contender.pids, clients, seconds, contender.build_health_request()
    )


WORKLOADS: dict[str, Workload] = {
    "set, 32 clients": write_workload(32),
    "set, 1 client": write_workload(1),
    "get, 32 clients": read_workload(32),
    "get, 1 client": read_workload(1),
    "new TLS connection, 8 clients": handshake_workload(8),
}
# The components that --parts disables, one at a time.
PARTS = (
    "",  # Nothing is disabled.
    "audit",
    "encryption",
    "authorization",
    "integrity",
    "cache",
    "replication",
    "fast_path",
    "batching",
    "inline_commit",
)


def measure(workload: Workload, contender: Contender, seconds: float) -> Sample | None:
    """Run a workload, or return None if the contender does not support it."""
    coroutine = workload(contender, seconds)
    if coroutine is None:
        return None
    return run_with_uvloop(coroutine)


def median(samples: list[Sample]) -> Sample:
    """Return the median of each statistic."""

    def median_of(field: str) -> float:
        return statistics.median(getattr(sample, field) for sample in samples)

    return Sample(median_of("per_s"), median_of("p50_ms"), median_of("p99_ms"), median_of("cpu_us"))


def run_rounds(
    contenders: list[Contender], workload_names: list[str], count: int, seconds: float
) -> dict[str, dict[str, Sample]]:
    """Run `count` rounds, and return the medians by workload and contender."""
    samples_by_workload: dict[str, dict[str, list[Sample]]] = {name: {} for name in workload_names}
    for number in range(count):
        for name in workload_names:
            for contender in contenders:
                sample = measure(WORKLOADS[name], contender, seconds)
                if sample is not None:
                    samples_by_workload[name].setdefault(contender.name, []).append(sample)
        print(f"round {number + 1} of {count} done", file=sys.stderr)
    return {
        name: {label: median(samples) for label, samples in row.items()}
        for name, row in samples_by_workload.items()
    }


def print_results(name: str, row: dict[str, Sample], baseline: str) -> None:
    """Print one workload's results, with each throughput relative to the baseline."""
    print(f"\n{name}")
    baseline_sample = row.get(baseline)
    for label, sample in row.items():
        ratio = (
            f"{sample.per_s / baseline_sample.per_s:6.2f}x {baseline}"
            if baseline_sample and label != baseline
            else ""
        )
        print(
            f"  {label:24} {sample.per_s:9,.0f}/s  p50 {sample.p50_ms:7.3f} ms  "
            f"p99 {sample.p99_ms:7.2f} ms  cpu {sample.cpu_us:6.0f} us  {ratio}"
        )


class Target(NamedTuple):
    """A performance target: a bound on the ratio of the store's result to a baseline's result."""

    label: str
    workload: str
    statistic: str  # The name of a field of `Sample`.
    baseline: str
    operator: str  # ">=" or "<=".
    ratio: float


TARGETS = (
    Target("gets/s, 32 clients, against etcd", "get, 32 clients", "per_s", "etcd", ">=", 2.0),
    Target("get p50, 1 client, against etcd", "get, 1 client", "p50_ms", "etcd", "<=", 0.6),
    Target("sets/s, 32 clients, against etcd", "set, 32 clients", "per_s", "etcd", ">=", 1.25),
    Target("set p50, 1 client, against etcd", "set, 1 client", "p50_ms", "etcd", "<=", 1.0),
    Target(
        "connections/s, against floor", "new TLS connection, 8 clients", "per_s", "floor", ">=", 1.0
    ),
    Target("CPU per get, against floor", "get, 32 clients", "cpu_us", "floor", "<=", 1.25),
)


def check_targets(table: dict[str, dict[str, Sample]]) -> None:
    """Print whether each performance target is met. Differences under 25% may be noise."""
    print("\ntargets")
    for label, workload, statistic, baseline, operator, target in TARGETS:
        row = table.get(workload, {})
        if baseline not in row or "ours" not in row:
            continue
        ratio = getattr(row["ours"], statistic) / getattr(row[baseline], statistic)
        is_met = ratio >= target if operator == ">=" else ratio <= target
        verdict = "met" if is_met else "missed"
        print(f"  {label:36} {ratio:5.2f}x  (target {operator} {target}x)  {verdict}")


def compare(args: argparse.Namespace, directory: Path) -> None:
    """Compare the secure store with the floor and, if it is installed, with etcd."""
    contenders: list[Contender] = [SecureStore(directory), Floor(directory)]
    if Etcd.is_installed():
        contenders.append(Etcd(directory))
    else:
        print("skipping etcd: not installed", file=sys.stderr)
    try:
        for contender in contenders:
            contender.start()
        table = run_rounds(contenders, list(WORKLOADS), args.rounds, args.seconds)
    finally:
        for contender in contenders:
            contender.stop()
    for name, row in table.items():
        print_results(name, row, "etcd" if "etcd" in row else "floor")
    check_targets(table)


def compare_parts(args: argparse.Namespace, directory: Path) -> None:
    """Measure the complete store, and then the store without each component, one at a time."""
    workload_names = ["set, 32 clients", "set, 1 client", "get, 32 clients"]
    samples_by_workload: dict[str, dict[str, list[Sample]]] = {name: {} for name in workload_names}
    for _ in range(args.rounds):
        for part in PARTS:
            contender = SecureStore(directory, part)
            try:
                contender.start()
                for name in workload_names:
                    sample = measure(WORKLOADS[name], contender, args.seconds)
                    if sample is not None:
                        label = f"without {part}" if part else "complete"
                        samples_by_workload[name].setdefault(label, []).append(sample)
            finally:
                contender.stop()
    for name, row in samples_by_workload.items():
        print_results(name, {label: median(samples) for label, samples in row.items()}, "complete")


def main() -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="Run one short round.")
    parser.add_argument(
        "--parts", action="store_true", help="Measure the effect of each component."
    )
    parser.add_argument("--rounds", type=int, default=None, help="Number of rounds.")
    parser.add_argument("--seconds", type=float, default=None, help="Duration of each measurement.")
    args = parser.parse_args()
    args.rounds = args.rounds or (1 if args.quick or args.parts else 3)
    if not args.seconds:
        args.seconds = 1.0 if args.quick else 2.0 if args.parts else 2.5
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        create_certificate(directory)
        if args.parts:
            compare_parts(args, directory)
        else:
            compare(args, directory)


if __name__ == "__main__":
    main()
