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
from typing import Any

import import_paths  # noqa: F401
from contenders import Contender, Etcd, Floor, Ours, certificate
from lean_tls import Sample, connections, requests

from testkit.bench.event_loop import run_with_uvloop

Work = Callable[[Contender, float], Coroutine[Any, Any, Sample] | None]


def gets(clients: int) -> Work:
    """Return a workload of reads."""
    return lambda c, seconds: requests(c.port, c.pids, clients, seconds, c.get)


def sets(clients: int) -> Work:
    """Return a workload of writes, which skips contenders that store nothing."""

    def work(c: Contender, seconds: float) -> Coroutine[Any, Any, Sample] | None:
        if c.set(0) is None:
            return None
        return requests(c.port, c.pids, clients, seconds, lambda n: c.set(n) or b"")

    return work


def handshakes(clients: int) -> Work:
    """Return a workload of new TLS connections."""
    return lambda c, seconds: connections(c.port, c.pids, clients, seconds, c.hello())


WORK: dict[str, Work] = {
    "set, 32 clients": sets(32),
    "set, 1 client": sets(1),
    "get, 32 clients": gets(32),
    "get, 1 client": gets(1),
    "new TLS connection, 8 clients": handshakes(8),
}
PARTS = (
    "",
    "audit",
    "encryption",
    "authorisation",
    "tally",
    "cache",
    "replication",
    "front",
    "batching",
    "loop",
)


def measure(work: Work, contender: Contender, seconds: float) -> Sample | None:
    """Run a workload, or return None if the contender does not support it."""
    coroutine = work(contender, seconds)
    if coroutine is None:
        return None
    return run_with_uvloop(coroutine)


def median(samples: list[Sample]) -> Sample:
    """Return the median of each statistic."""

    def of(field: str) -> float:
        return statistics.median(getattr(sample, field) for sample in samples)

    return Sample(of("per_s"), of("p50_ms"), of("p99_ms"), of("cpu_us"))


def rounds(
    contenders: list[Contender], names: list[str], count: int, seconds: float
) -> dict[str, dict[str, Sample]]:
    """Run `count` rounds, and return the medians by workload and contender."""
    found: dict[str, dict[str, list[Sample]]] = {name: {} for name in names}
    for number in range(count):
        for name in names:
            for contender in contenders:
                sample = measure(WORK[name], contender, seconds)
                if sample is not None:
                    found[name].setdefault(contender.name, []).append(sample)
        print(f"round {number + 1} of {count} done", file=sys.stderr)
    return {
        name: {who: median(samples) for who, samples in row.items()} for name, row in found.items()
    }


def show(name: str, row: dict[str, Sample], baseline: str) -> None:
    """Print one workload's results, with each throughput relative to the baseline."""
    print(f"\n{name}")
    base = row.get(baseline)
    for who, s in row.items():
        ratio = f"{s.per_s / base.per_s:6.2f}x {baseline}" if base and who != baseline else ""
        print(
            f"  {who:24} {s.per_s:9,.0f}/s  p50 {s.p50_ms:7.3f} ms  p99 {s.p99_ms:7.2f} ms  "
            f"cpu {s.cpu_us:6.0f} us  {ratio}"
        )


TARGETS = (
    ("get, 32 clients", "per_s", "etcd", 2.0, "gets/s, 32 clients, against etcd", ">="),
    ("get, 1 client", "p50_ms", "etcd", 0.6, "get p50, 1 client, against etcd", "<="),
    ("set, 32 clients", "per_s", "etcd", 1.25, "sets/s, 32 clients, against etcd", ">="),
    ("set, 1 client", "p50_ms", "etcd", 1.0, "set p50, 1 client, against etcd", "<="),
    ("new TLS connection, 8 clients", "per_s", "floor", 1.0, "connections/s, against the floor", ">="),
    ("get, 32 clients", "cpu_us", "floor", 1.25, "cpu of a get, against the floor", "<="),
)  # fmt: skip


def judge(table: dict[str, dict[str, Sample]]) -> None:
    """Print whether each performance target is met. Differences under 25% may be noise."""
    print("\ntargets")
    for name, field, other, wanted, text, sense in TARGETS:
        row = table.get(name, {})
        if other not in row or "ours" not in row:
            continue
        ratio = getattr(row["ours"], field) / getattr(row[other], field)
        good = ratio >= wanted if sense == ">=" else ratio <= wanted
        verdict = "met" if good else "missed"
        print(f"  {text:36} {ratio:5.2f}x  (target {sense} {wanted}x)  {verdict}")


def compare(args: argparse.Namespace, folder: Path) -> None:
    """Compare the secure store with the floor and, if it is installed, with etcd."""
    contenders: list[Contender] = [Ours(folder), Floor(folder)]
    if Etcd.installed():
        contenders.append(Etcd(folder))
    else:
        print("skipping etcd: not installed", file=sys.stderr)
    try:
        for contender in contenders:
            contender.start()
        table = rounds(contenders, list(WORK), args.rounds, args.seconds)
    finally:
        for contender in contenders:
            contender.stop()
    for name, row in table.items():
        show(name, row, "etcd" if "etcd" in row else "floor")
    judge(table)


def parts(args: argparse.Namespace, folder: Path) -> None:
    """Measure the complete store, and then the store without each component, one at a time."""
    names = ["set, 32 clients", "set, 1 client", "get, 32 clients"]
    found: dict[str, dict[str, list[Sample]]] = {name: {} for name in names}
    for _ in range(args.rounds):
        for part in PARTS:
            contender = Ours(folder, part)
            try:
                contender.start()
                for name in names:
                    sample = measure(WORK[name], contender, args.seconds)
                    if sample is not None:
                        label = f"without {part}" if part else "whole"
                        found[name].setdefault(label, []).append(sample)
            finally:
                contender.stop()
    for name, row in found.items():
        show(name, {who: median(samples) for who, samples in row.items()}, "whole")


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
    args.seconds = args.seconds or (1.0 if args.quick else 2.5 if not args.parts else 2.0)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        certificate(folder)
        (parts if args.parts else compare)(args, folder)


if __name__ == "__main__":
    main()
