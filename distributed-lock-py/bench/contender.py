"""The interface that the benchmark uses to run and measure a lock service (a "contender").

A "pair" is one acquire followed by one release. Locks whose names start with "own" are used by one
client each. All clients contend for the lock named "hot".
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import import_paths  # noqa: F401
import threaded
from load import Sample, closed_loop, summarize

from processes import Server
from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient


class Contender(ABC):
    """A local cluster of a lock service under test, with `size` nodes."""

    name = ""
    note = ""  # A caveat that is printed with the results.

    def __init__(self, work_dir: Path, size: int = 3) -> None:
        self.work_dir = work_dir / self.name
        self.work_dir.mkdir(parents=True)
        self.size = size
        self.nodes: list[Server | None] = [None] * size

    @abstractmethod
    def start(self) -> None:
        """Start all nodes and wait until they serve requests."""

    @abstractmethod
    def leader(self) -> int | None:
        """Return the index of the leader, or None if no leader is known."""

    @abstractmethod
    def restart(self, node: int) -> None:
        """Restart a killed node and wait until it has rejoined."""

    @abstractmethod
    def measure_pairs(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs, with a separate lock for each client."""

    @abstractmethod
    def measure_handovers(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs, with all clients contending for one lock."""

    def measure_reads(self, clients: int, seconds: float) -> Sample | None:
        """Measure linearizable reads, or return None if the service has none."""
        del clients, seconds
        return None

    def measure_blocking_client(self, seconds: float) -> Sample | None:
        """Measure pairs through the blocking client that users would use, in one thread."""
        del seconds
        return None

    def measure_asyncio_client(self, tasks: int, seconds: float) -> Sample | None:
        """Measure pairs through the asyncio client that users would use, on separate locks."""
        del tasks, seconds
        return None

    def measure_blocking(self, operation: Callable[[], object], seconds: float) -> Sample:
        """Repeat a blocking operation in one thread, after one call to warm up."""
        operation()
        cpu_before = self.read_cpu_time_s()
        latencies_s, elapsed_s = threaded.closed_loop([operation], seconds)
        return summarize(latencies_s, elapsed_s, self.read_cpu_time_s() - cpu_before)

    async def measure_tasks(
        self, operations: Sequence[Callable[[], Awaitable[None]]], seconds: float
    ) -> Sample:
        """Repeat each operation in its own task."""
        cpu_before = self.read_cpu_time_s()
        latencies_s, elapsed_s = await closed_loop(operations, seconds)
        return summarize(latencies_s, elapsed_s, self.read_cpu_time_s() - cpu_before)

    @abstractmethod
    def run_with_leader_kill(self, before_s: float, after_s: float) -> tuple[float, list[float]]:
        """Kill the leader while clients acquire and release locks.

        Returns:
            The time of the kill and the completion time of each pair, from `time.perf_counter`.
        """

    def stop(self) -> None:
        """Kill all nodes."""
        for node in self.nodes:
            if node is not None and node.alive:
                node.kill()

    def read_cpu_time_s(self) -> float:
        """Return the total CPU time of the running nodes."""
        return sum(node.read_cpu_time_s() for node in self.nodes if node is not None)


class HttpContender(Contender):
    """A lock service that is driven through its HTTP API."""

    def measure_load(
        self,
        addresses: Sequence[str],
        clients: int,
        seconds: float,
        make_operation: Callable[[LeanClient, int], Awaitable[Callable[[], Awaitable[None]]]],
    ) -> Sample:
        """Measure a closed-loop load on `clients` connections, spread over `addresses`.

        `make_operation(connection, index)` returns the operation that one client repeats.
        """

        async def run_load() -> Sample:
            connections = [
                await LeanClient.connect(addresses[index % len(addresses)])
                for index in range(clients)
            ]
            operations = [
                await make_operation(connection, index)
                for index, connection in enumerate(connections)
            ]
            sample = await self.measure_tasks(operations, seconds)
            for connection in connections:
                connection.close()
            return sample

        return run_with_uvloop(run_load())


def expect_ok(response: tuple[int, bytes], label: str) -> bytes:
    """Return the body of a 200 response.

    Any other status raises `RuntimeError`, so that failed requests are never measured.
    """
    status, body = response
    if status != 200:
        raise RuntimeError(f"{label}: {status} {body.decode(errors='replace')[:300]}")
    return body
