"""Show how the cost of the queue and the cache depends on the number of nodes.

`counts` counts traffic and syncs in the simulation. `cpu` measures real processes, on Linux.
Values have 256 bytes, and there are 64 callers for each node. The columns for writes exclude
heartbeats. Work takes no time in the simulation, so real batches have other sizes. docs/sizing.md
interprets the results.

In the `cpu` table, the figures in parentheses exclude the idle cost. "New clients" shows the first
three writes of each caller, and the other columns use open connections. The row with several
clusters of 3 runs as many processes as the largest cluster, so it shows the cost of sharing the
machine. The last column is the rate at which the node with the most replicas would use a whole
core, with evenly used queues or keys. It is meaningful only if each node had its own core.
"""

import argparse
import asyncio
import logging
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from typing import Final

from testkit.bench.report import (
    NO_VALUE,
    describe_machine,
    format_header,
    format_number,
    format_row,
)
from testkit.bench.scaling.counts import count
from testkit.bench.scaling.cpu import Costs, measure_costs, run_cluster
from testkit.bench.scaling.workload import NAMES
from testkit.bench.servers import HAS_PROC, import_service

MIN_NODES: Final = 3
MAX_NODES: Final = 31
SIZES: Final = {"counts": (3, 9, 15, 31), "cpu": (3, 9, 15)}
COLUMNS: Final = {
    "counts": ("Write, one caller", "Write, 64 callers per node", "Idle second of one node"),
    "cpu": (
        "Idle node, % of a core",
        "One client, µs",
        "A client per node, µs",
        "New clients, µs",
        "Calculated writes/s",
    ),
}
COUNTS_CAPTION: Final = "Each cell shows messages / frames / bytes / syncs."


def count_rows(service: str, sizes: Sequence[int]) -> Iterator[list[str]]:
    """Simulate each size, and yield its row."""
    for size in sizes:
        counts = count(service, size)
        cells = (
            " / ".join(f"{value:,.0f}" if value >= 10 else f"{value:.2f}" for value in row.values())
            for row in (counts.single, counts.concurrent, counts.idle)
        )
        yield [service, str(size), *cells]


def measure_rows(service: str, sizes: Sequence[int], seconds: float) -> Iterator[list[str]]:
    """Measure each size, and then as many small clusters as fit into the largest. Yield rows."""

    async def measure(cluster_count: int, size: int) -> Costs:
        async with AsyncExitStack() as stack:
            async with asyncio.TaskGroup() as group:
                starts = [
                    group.create_task(stack.enter_async_context(run_cluster(service, size)))
                    for _ in range(cluster_count)
                ]
            return await measure_costs(service, [start.result() for start in starts], seconds)

    layouts = [(1, size) for size in sizes]
    if max(sizes) >= 2 * MIN_NODES:
        layouts.append((max(sizes) // MIN_NODES, MIN_NODES))
    for cluster_count, size in layouts:
        costs = asyncio.run(measure(cluster_count, size))
        idle_share = costs.idle_cores / (cluster_count * size)
        net_s, capacity = costs.separate.net_us / 1e6, NO_VALUE
        if cluster_count == 1 and net_s > 0:  # An overloaded machine can yield less than idle.
            rate = (1 - idle_share) / (net_s * busiest_share(service, size))
            capacity = format_number(round(rate, -2))
        loads = (costs.shared, costs.separate, costs.first)
        yield [
            service,
            _name_layout(cluster_count, size),
            f"{idle_share * 100:.1f}",
            *(f"{cost.total_us:,.0f} ({cost.net_us:,.0f})" for cost in loads),
            capacity,
        ]


def busiest_share(service: str, size: int) -> float:
    """Return the largest share of the replicas that one node stores with the default settings."""
    if service == "cache":
        return 1 / size
    ring = import_service("message_queue.core.placement.ring").HashRing(range(size), 128, 3)
    replicas = Counter(node for nodes in ring.preference for node in nodes)
    return max(replicas.values()) / replicas.total()


def _name_layout(cluster_count: int, size: int) -> str:
    return str(size) if cluster_count == 1 else f"{cluster_count} clusters of {size}"


def main(argv: Sequence[str] | None = None) -> None:
    """Print one table."""
    all_sizes = range(MIN_NODES, MAX_NODES + 1)
    parser = argparse.ArgumentParser(prog="python -m testkit.bench.scaling", description=__doc__)
    parser.add_argument("table", choices=SIZES)
    parser.add_argument("--services", nargs="+", choices=NAMES, default=list(NAMES))
    parser.add_argument(
        "--nodes", nargs="+", type=int, choices=all_sizes, metavar="N", help="the cluster sizes"
    )
    parser.add_argument("--seconds", type=float, default=2, help="duration of a CPU measurement")
    arguments = parser.parse_args(argv)
    name, sizes = arguments.table, arguments.nodes or SIZES[arguments.table]
    if name == "cpu" and not HAS_PROC:
        parser.error("cpu reads /proc, so it runs only on Linux")
    columns = ("Service", "Nodes", *COLUMNS[name])
    caption = describe_machine(0) if name == "cpu" else COUNTS_CAPTION
    print(caption, format_header(columns), sep="\n\n")
    for service in arguments.services:
        for row in (
            measure_rows(service, sizes, arguments.seconds)
            if name == "cpu"
            else count_rows(service, sizes)
        ):
            print(format_row(row), flush=True)


if __name__ == "__main__":
    # Discarding simulated nodes logs errors. During a run, the simulation itself fails on one.
    logging.getLogger().addHandler(logging.NullHandler())
    # Treat SIGTERM like Ctrl-C, so that the nodes' data directories are deleted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
