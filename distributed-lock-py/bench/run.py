"""Benchmark the lock manager against other lock services on this machine.

The benchmark starts three nodes of the lock manager and of each installed peer system, runs the
same workloads on them in turn, and prints medians and ratios. Compare only ratios from a single
run, because absolute results vary between machines and over time. README.md in this directory
describes the method.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import etcd
import growth
import side_by_side
import syncobj
import zookeeper
from contender import Contender
from lock_cluster import LockManager
from outage import measure_hang_outage
from report import format_median, format_number, format_table

PEERS: dict[str, tuple[Callable[[], bool], type[Contender]]] = {
    "etcd": (etcd.is_installed, etcd.Etcd),
    "zookeeper": (zookeeper.is_installed, zookeeper.ZooKeeper),
    "pysyncobj": (syncobj.is_installed, syncobj.SyncObj),
}
PARTS = ("speed", "outage", "nodes", "locks")


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--peers",
        default=",".join(PEERS),
        help="Comma-separated systems to compare with, or none. Default: all that are installed.",
    )
    parser.add_argument(
        "--parts",
        default="speed,outage",
        help=f"Comma-separated parts from {','.join(PARTS)}, or all. Default: speed,outage.",
    )
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="Duration of each measurement. Default: 3."
    )
    parser.add_argument(
        "--runs", type=int, default=3, help="Number of rounds. The table shows medians. Default: 3."
    )
    parser.add_argument(
        "--kills",
        type=int,
        default=20,
        help="How often to kill the lock manager's leader. Default: 20.",
    )
    parser.add_argument(
        "--peer_kills",
        type=int,
        default=3,
        help="How often to kill the leader of each other system. Default: 3.",
    )
    parser.add_argument(
        "--held",
        default="1000,10000,100000",
        help="Numbers of held locks for --parts locks. Default: %(default)s.",
    )
    parser.add_argument(
        "--nodes", default="3,5,7", help="Cluster sizes for --parts nodes. Default: %(default)s."
    )
    return parser.parse_args()


def select_peers(names: str) -> list[type[Contender]]:
    """Return the classes of the requested peer systems that are installed."""
    peers: list[type[Contender]] = []
    for name in () if names == "none" else names.split(","):
        if name not in PEERS:
            raise SystemExit(f"--peers: expected some of {','.join(PEERS)}, or none; got {name!r}")
        is_installed, contender = PEERS[name]
        if is_installed():
            peers.append(contender)
        else:
            print(f"skipping {name}: not installed", file=sys.stderr)
    return peers


def compare(options: argparse.Namespace, parts: set[str], work_dir: Path) -> None:
    """Compare with one peer system at a time, because even an idle cluster uses CPU time."""
    peers: list[type[Contender] | None] = [*select_peers(options.peers)]
    for number, peer_class in enumerate(peers or [None]):
        directory = work_dir / (peer_class.name if peer_class else "alone")
        directory.mkdir()
        contenders = [LockManager(directory), *([peer_class(directory)] if peer_class else [])]
        with contextlib.ExitStack() as stack:
            for contender in contenders:
                stack.callback(contender.stop)
                contender.start()
            for contender in contenders[1:] or contenders:
                print(f"{contender.name}: {contender.note}")
            if "speed" in parts:
                results = side_by_side.measure(contenders, work_dir, options.seconds, options.runs)
                print("\n" + side_by_side.format_results(contenders, results) + "\n", flush=True)
            if "outage" in parts:
                report_outages(options, contenders, is_first=number == 0)


def report_outages(
    options: argparse.Namespace, contenders: list[Contender], *, is_first: bool
) -> None:
    """Print the outage table.

    The lock manager is measured only once, when `is_first` marks the first peer system.
    """
    ours = contenders[0]
    measured = contenders if is_first else contenders[1:]
    rows = side_by_side.measure_outages(
        measured, lambda contender: options.kills if contender is ours else options.peer_kills
    )
    labeled = [(f"{name}, kill -9 of the leader", gaps) for name, gaps in rows]
    if is_first and isinstance(ours, LockManager) and sys.platform != "win32":
        hangs = [measure_hang_outage(ours) for _ in range(min(5, options.kills))]
        labeled.append(("ours, leader hung (SIGSTOP)", hangs))
    table_rows = [
        [name, str(len(gaps)), format_median(gaps), format_number(max(gaps))]
        for name, gaps in labeled
    ]
    print(
        format_table(["seconds without service", "faults", "median (range)", "worst"], table_rows)
        + "\n"
    )


def report_cluster_sizes(options: argparse.Namespace, work_dir: Path) -> None:
    """Print how latency, throughput and CPU time depend on the cluster size."""
    sizes = tuple(int(size) for size in options.nodes.split(","))
    rows = [
        [
            str(size),
            format_number(single_client.p50_ms),
            format_number(many_clients.per_second),
            format_number(many_clients.server_cpu_us),
        ]
        for size, single_client, many_clients in growth.measure_cluster_sizes(
            work_dir, sizes, options.seconds
        )
    ]
    headers = ["nodes", "pair p50, 1 client, ms", "pairs/s, 32 clients", "total CPU per pair, us"]
    print(format_table(headers, rows) + "\n", flush=True)


def report_held_locks(options: argparse.Namespace, work_dir: Path) -> None:
    """Print how memory, speed and snapshot pauses depend on the number of held locks."""
    steps = tuple(int(step) for step in options.held.split(","))
    rows = [
        [
            f"{row.locks:,}",
            format_number(row.bytes_per_lock),
            format_number(row.pair_p50_ms),
            format_number(row.pairs_per_second),
            format_number(row.snapshots_ms),
            format_number(row.slowest_ms),
            format_number(row.baseline_slowest_ms),
        ]
        for row in growth.measure_held_locks(work_dir, steps, options.seconds)
    ]
    headers = [
        "locks held",
        "bytes per lock",
        "pair p50, 1 client, ms",
        "pairs/s, 32 clients",
        "time for all snapshots, ms",
        "slowest request during snapshots, ms",
        "slowest request afterwards, ms",
    ]
    print(format_table(headers, rows) + "\n", flush=True)


def main() -> None:
    """Run the selected parts of the benchmark."""
    options = parse_arguments()
    parts = set(PARTS if options.parts == "all" else options.parts.split(","))
    if unknown := parts - set(PARTS):
        raise SystemExit(f"--parts: expected some of {','.join(PARTS)}; got {','.join(unknown)}")
    load = os.getloadavg() if hasattr(os, "getloadavg") else (0.0, 0.0, 0.0)
    print(f"{time.strftime('%Y-%m-%d %H:%M')}, {os.cpu_count()} cores, load before {load[0]:.1f}")
    with tempfile.TemporaryDirectory(prefix="lock-bench-", dir=Path.cwd()) as directory:
        work_dir = Path(directory)
        if parts & {"speed", "outage"}:
            compare(options, parts, work_dir)
        if "nodes" in parts:
            report_cluster_sizes(options, work_dir)
        if "locks" in parts:
            report_held_locks(options, work_dir)


if __name__ == "__main__":
    main()
