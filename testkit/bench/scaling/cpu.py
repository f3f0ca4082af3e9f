"""The CPU time that real nodes use while idle, for a new client, and for each write."""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Final

from testkit.bench.load import Sample, Target, measure
from testkit.bench.scaling.workload import TASKS_PER_NODE, Workload
from testkit.bench.servers import IMPORT_PATHS, Testbed, import_service, read_cpu_s
from testkit.cluster import Cluster, NodeView
from testkit.fixtures.services import LAYOUTS

TIMEOUT_S: Final = 120  # Generous, because many nodes and callers share few cores.
FIRST_CALLS: Final = 3  # For each task. A client then has a connection to every node.


@dataclass(frozen=True, slots=True)
class Cost:
    """The CPU time of all nodes under one load.

    Attributes:
        rate: Writes per second.
        total_us: The time for each write.
        idle_us: The part of that which the nodes would have used without any load.
    """

    rate: float
    total_us: float
    idle_us: float

    @property
    def net_us(self) -> float:
        """The time that a write adds."""
        return self.total_us - self.idle_us


@dataclass(frozen=True, slots=True)
class Costs:
    """The results for one set of nodes, with `TASKS_PER_NODE` callers for each node.

    Attributes:
        idle_cores: The CPU time of all nodes in a second without clients.
        shared: The callers of a cluster share one client.
        first: There is a client for each node, and these are the clients' first writes.
        separate: The same clients afterward.
    """

    idle_cores: float
    shared: Cost
    first: Cost
    separate: Cost


@asynccontextmanager
async def run_cluster(service: str, size: int) -> AsyncIterator[Cluster]:
    """Run `size` nodes with the default settings."""
    layout = LAYOUTS[service]
    program = f"import sys, {layout.package}.server as s; sys.exit(s.main(sys.argv[1:]))"

    def command(view: NodeView) -> list[str]:
        return [sys.executable, "-c", program, *layout.flags(f"node{view.index}", view)]

    env = {"PYTHONPATH": os.pathsep.join(IMPORT_PATHS)}
    with Testbed().prepare_cluster(command, size, env=env) as cluster:
        await cluster.start_all(TIMEOUT_S)
        yield cluster


async def measure_costs(service: str, clusters: Sequence[Cluster], seconds: float) -> Costs:
    """Load clusters of equal size at the same time, for `seconds` in each steady measurement."""
    callers = TASKS_PER_NODE * sum(cluster.size for cluster in clusters)

    async def time_nodes(work: Awaitable[None]) -> tuple[float, float]:
        start_cpu_s, start_s = sum(map(read_cpu_s, clusters)), time.perf_counter()
        await work
        return sum(map(read_cpu_s, clusters)) - start_cpu_s, time.perf_counter() - start_s

    def cost(cpu_s: float, elapsed_s: float, calls: int) -> Cost:
        return Cost(calls / elapsed_s, cpu_s / calls * 1e6, idle_cores * elapsed_s / calls * 1e6)

    async def measure_steadily(workload: Workload, duration_s: float) -> Cost:
        sample = Sample()
        times = await time_nodes(measure(Target(None, workload.call), callers, duration_s, sample))
        return cost(*times, len(sample.latencies_s))

    await asyncio.sleep(2 * seconds)  # Nodes that are ready can still be moving partitions.
    cpu_s, elapsed_s = await time_nodes(asyncio.sleep(seconds))
    idle_cores = cpu_s / elapsed_s
    async with _connect(service, clusters) as workload:
        await workload.call(0)
        await measure_steadily(workload, seconds / 2)  # This creates the queues or keys.
        shared = await measure_steadily(workload, seconds)
    async with _connect(service, [*clusters] * clusters[0].size) as workload:
        first = cost(*await time_nodes(workload.run(callers, FIRST_CALLS)), callers * FIRST_CALLS)
        return Costs(idle_cores, shared, first, await measure_steadily(workload, seconds))


@asynccontextmanager
async def _connect(service: str, clusters: Sequence[Cluster]) -> AsyncIterator[Workload]:
    """Yield a workload with one new client for each item of `clusters`."""
    module = import_service(f"{LAYOUTS[service].package}.client")
    client_type = module.QueueClient if service == "queue" else module.CacheClient
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(client_type(cluster.urls, timeout=TIMEOUT_S))
            for cluster in clusters
        ]
        yield Workload(service, clients)
