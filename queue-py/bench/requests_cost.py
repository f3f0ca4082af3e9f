"""Measure the CPU time that a request costs a queue's owner, over HTTP/1.1 and over `/stream`.

    python bench/requests_cost.py                             # Measure this checkout.
    python bench/requests_cost.py --mains a/main.py,main.py   # Compare two checkouts.

This process generates all load, with up to 32 clients.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import import_paths  # noqa: F401
import systems
from run import closed_loop, fill, median
from systems import QueueCluster, Session, read_cpu_time_s

from testkit.bench.event_loop import run_with_uvloop

CLIENTS = 32
PREFILL_MESSAGES = 12_000


async def _produce(session: Session) -> int:
    await session.produce(b"x" * 256)
    return 1


async def _consume(session: Session) -> int:
    return len(await session.consume(1, 0.3))


async def measure(
    cluster: QueueCluster,
    operation: Callable[[Session], Awaitable[int]],
    clients: int,
    seconds: float,
) -> tuple[float, float, float]:
    """Run one workload.

    Returns:
        The requests per second (or the median latency if there is one client), and the CPU time per
        request of the owner and of all nodes, in microseconds.
    """
    await cluster.reset_queue()
    if operation is _consume:
        await fill(cluster, PREFILL_MESSAGES)
    sessions = [await cluster.connect() for _ in range(clients)]
    if operation is _consume:
        for session in sessions:
            await session.subscribe(4)
    owner_pids, all_pids = [cluster.owner_pid()], cluster.pids()
    before = read_cpu_time_s(owner_pids), read_cpu_time_s(all_pids)
    rate, latencies = await closed_loop(operation, sessions, seconds)
    million_requests = max(1, len(latencies)) / 1e6
    for session in sessions:
        session.close()
    rate_or_latency = rate if clients > 1 else median(latencies)
    return (
        rate_or_latency,
        (read_cpu_time_s(owner_pids) - before[0]) / million_requests,
        (read_cpu_time_s(all_pids) - before[1]) / million_requests,
    )


async def run(mains: list[Path], root: Path, seconds: float, rounds: int) -> None:
    """Measure every checkout with both protocols in each round, and print the medians."""
    samples: dict[tuple[str, str], list[tuple[float, float, float]]] = {}
    clusters: list[tuple[str, QueueCluster]] = []
    try:
        for number, main in enumerate(mains):
            for http in (False, True):
                directory = root / f"{number}{http}"
                directory.mkdir()
                cluster = QueueCluster(
                    directory, http=http, port=18400 + 20 * number + 10 * http, main=main
                )
                clusters.append((f"{number} {cluster.name}", cluster))
                await cluster.start()
        for _ in range(rounds):
            for label, operation, clients in (
                ("produce, 32 clients", _produce, CLIENTS),
                ("consume+ack, 32 clients", _consume, CLIENTS),
                ("produce, 1 client (p50 ms)", _produce, 1),
            ):
                for name, cluster in clusters:
                    sample = await measure(cluster, operation, clients, seconds)
                    samples.setdefault((label, name), []).append(sample)
    finally:
        for _, cluster in clusters:
            cluster.stop()
    print(f"{'':<28}{'':<14}{'/s or p50 ms':>14}{'owner us':>10}{'all us':>10}")
    for (label, name), rows in sorted(samples.items()):
        rate, owner, all_nodes = (statistics.median(column) for column in zip(*rows, strict=True))
        print(f"{label:<28}{name:<14}{rate:>14,.2f}{owner:>10.0f}{all_nodes:>10.0f}")


def main() -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--mains",
        default=str(systems.MAIN),
        help="Comma-separated paths of the main.py of each checkout.",
    )
    parser.add_argument(
        "--seconds", type=float, default=0.8, help="Duration of each measurement. Default: 0.8."
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--dir", help="Parent directory for the data. Default: the temporary directory."
    )
    args = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="queue-bench-", dir=args.dir))
    try:
        mains = [Path(path).resolve() for path in args.mains.split(",")]
        run_with_uvloop(run(mains, root, args.seconds, args.rounds))
    finally:
        shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main()
