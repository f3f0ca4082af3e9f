"""Counts of the traffic and the syncs of real nodes and shipped clients, in virtual time."""

import asyncio
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest import mock

from testkit.bench.scaling.workload import TASKS_PER_NODE, Workload
from testkit.fixtures.services import LAYOUTS
from testkit.sim.loading import load
from testkit.sim.machines import Machine

QUANTITIES: Final = ("messages", "frames", "bytes", "syncs")
SETTLE_S: Final = 2
IDLE_S: Final = 2
SINGLE_CALLS: Final = 100
CALLS_PER_TASK: Final = 4
_SIMULATIONS: Final = {
    "queue": "queue_support.sim.servers",
    "cache": "cache_support.simulated_servers",
}
_HEARTBEATS: Final = ("Heartbeat", "HeartbeatReply", "LeaseGrant")


@dataclass(frozen=True, slots=True)
class Counts:
    """The `QUANTITIES` of one cluster. Traffic is counted only between the nodes.

    Attributes:
        idle: For one node and one second without clients.
        single: For one write of a lone caller, on all nodes and without heartbeats.
        concurrent: The same with `TASKS_PER_NODE` callers for each node, which share a client.
    """

    idle: Mapping[str, float]
    single: Mapping[str, float]
    concurrent: Mapping[str, float]


class _Meter:
    """The totals since the start of a period.

    Attributes:
        everything: Includes heartbeats, the links' own frames and their length prefixes.
        operations: Only the syncs, the other messages and the frames that contain any of them.
    """

    def __init__(self) -> None:
        self.everything = Counter[str]()
        self.operations = Counter[str]()

    def reset(self) -> None:
        self.everything.clear()
        self.operations.clear()

    @contextmanager
    def installed(self, package: str) -> Iterator[None]:
        peers = load(f"{package}.vendor.nodekit.peers.connections")
        create_links, receive = peers.PeerLinks.__init__, peers.FrameStream.data_received
        wait_for_sync = Machine.wait_for_time_scale

        def create_counting_links(links: Any, *args: Any, on_batch: Any, **options: Any) -> None:
            def count_batch(link: Any, batch: list[Any]) -> None:
                self.everything["messages"] += len(batch)
                if messages := [item for item in batch if type(item).__name__ not in _HEARTBEATS]:
                    size = len(links.sender.encode_all(messages))
                    self.operations.update(messages=len(messages), frames=1, bytes=size)
                on_batch(link, batch)

            create_links(links, *args, on_batch=count_batch, **options)

        def count_frame(stream: Any, data: bytes) -> None:
            self.everything.update(frames=1, bytes=len(data))  # The simulation merges no writes.
            receive(stream, data)

        def count_sync(*args: Any) -> None:
            self.everything["syncs"] += 1
            self.operations["syncs"] += 1
            wait_for_sync(*args)

        with (
            mock.patch.object(peers.PeerLinks, "__init__", create_counting_links),
            mock.patch.object(peers.FrameStream, "data_received", count_frame),
            mock.patch.object(Machine, "wait_for_time_scale", count_sync),
        ):
            yield


def count(service: str, size: int) -> Counts:
    """Simulate a cluster of `size` nodes, first idle and then under load."""
    simulation, meter = load(_SIMULATIONS[service]), _Meter()

    async def count_writes(workload: Workload, callers: int, calls_each: int) -> dict[str, float]:
        meter.reset()
        await workload.run(callers, calls_each)
        await asyncio.sleep(0.1)  # The queue's third replica lags behind the response.
        return _divide(meter.operations, callers * calls_each)

    async def script(cluster: Any) -> Counts:
        if service == "queue":
            # The simulation's own limits are tiny, to provoke compactions.
            cluster.flags += [f"--segment_bytes={1 << 20}", f"--memory_bytes={1 << 28}"]
            await cluster.start()
        else:
            await cluster.start(size)
        await asyncio.sleep(SETTLE_S)
        meter.reset()
        await asyncio.sleep(IDLE_S)
        idle = _divide(meter.everything, size * IDLE_S)
        async with cluster.client() as client:
            workload, callers = Workload(service, [client]), TASKS_PER_NODE * size
            await count_writes(workload, 1, 1)  # The client discovers the nodes.
            await count_writes(workload, callers, 1)  # It connects to all of them.
            single = await count_writes(workload, 1, SINGLE_CALLS)
            return Counts(idle, single, await count_writes(workload, callers, CALLS_PER_TASK))

    # Simulated nodes end with their files open, so Windows cannot delete those files.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as root,
        meter.installed(LAYOUTS[service].package),
    ):
        counts: Counts = (
            simulation.simulate(0, Path(root), script, size=size, is_started=False)
            if service == "queue"
            else simulation.simulate(Path(root), script)
        )
    return counts


def _divide(totals: Counter[str], divisor: int) -> dict[str, float]:
    return {name: totals[name] / divisor for name in QUANTITIES}
