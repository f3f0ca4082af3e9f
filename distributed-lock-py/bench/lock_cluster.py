"""The benchmark driver for this project's lock manager, which runs as `main.py` processes."""

from __future__ import annotations

import asyncio
import json
import sys
import time
import urllib.request
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import import_paths  # noqa: F401
from contender import HttpContender, expect_ok
from load import Sample

from lock_manager import LockClient, blocking
from processes import Server, free_ports, wait_until
from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

MAIN = Path(__file__).resolve().parents[1] / "src" / "main.py"
RETRY_DELAY_S = 0.005  # Wait this long after a failed attempt.
REQUEST_TIMEOUT_S = 0.1  # After this time, the client tries another node.


class LockManager(HttpContender):
    """A local cluster of the lock manager. The result tables label it "ours"."""

    name = "ours"
    note = "durable on a majority before each response"

    def __init__(self, work_dir: Path, size: int = 3, flags: tuple[str, ...] = ()) -> None:
        super().__init__(work_dir, size)
        ports = free_ports(2 * size)
        self.raft_addresses = [f"127.0.0.1:{port}" for port in ports[:size]]
        self.http_addresses = [f"127.0.0.1:{port}" for port in ports[size:]]
        self._flags = flags

    def start(self) -> None:
        """Start all nodes and wait for a leader."""
        for node in range(self.size):
            self._launch(node)
        wait_until("a leader", lambda: self.leader() is not None)

    def restart(self, node: int) -> None:
        """Restart a killed node and wait until it has caught up."""
        self._launch(node)
        wait_until("the restarted node", lambda: self._has_caught_up(node))

    def leader(self) -> int | None:
        """Return the index of a leader that has applied entries, or None."""
        for node, server in enumerate(self.nodes):
            if server is not None and server.alive:
                try:
                    status = self.status(node)
                except OSError:
                    continue
                if status["state"] == "LEADER" and status["applied_index"] > 1:
                    return node
        return None

    def wait_for_leader(self) -> int:
        """Wait until there is a leader, and return its index."""
        wait_until("a leader", lambda: self.leader() is not None)
        node = self.leader()
        return self.wait_for_leader() if node is None else node

    def status(self, node: int) -> dict[str, Any]:
        """Return a node's response to `GET /status`."""
        with urllib.request.urlopen(
            f"http://{self.http_addresses[node]}/status", timeout=1
        ) as response:
            status: dict[str, Any] = json.load(response)
        return status

    def server(self, node: int) -> Server:
        """Return the process of a running node."""
        server = self.nodes[node]
        if server is None:
            raise RuntimeError(f"node {node} is not running")
        return server

    def _launch(self, node: int) -> None:
        self.nodes[node] = Server(
            [
                sys.executable,
                str(MAIN),
                f"--id=node{node}",
                f"--raft_addr={self.raft_addresses[node]}",
                f"--http_addr={self.http_addresses[node]}",
                f"--peers={','.join(self.raft_addresses)}",
                f"--peer_http_addrs={','.join(self.http_addresses)}",
                f"--data_dir={self.work_dir}/node{node}",
                *self._flags,
            ],
            self.work_dir / f"node{node}.log",
        )

    def _has_caught_up(self, node: int) -> bool:
        status = self.status(node)
        leader = self.leader()
        if leader is None or status["leader_id"] is None:
            return False
        lag: int = self.status(leader)["commit_index"] - status["applied_index"]
        return lag < 100

    # --- Measurements ---

    def measure_pairs(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on separate locks."""
        return self._measure_on_leader(
            clients, seconds, lambda client, i: _make_pair_operation(client, f"own-{i}", i)
        )

    def measure_handovers(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on one contended lock."""
        return self._measure_on_leader(
            clients, seconds, lambda client, i: _make_pair_operation(client, "hot", i)
        )

    def measure_reads(self, clients: int, seconds: float) -> Sample:
        """Measure linearizable reads of a lock's state."""
        return self._measure_on_leader(clients, seconds, _make_read_operation)

    def measure_blocking_client(self, seconds: float) -> Sample:
        """Measure pairs through `lock_manager.blocking.LockClient`, with its default lease."""
        with blocking.LockClient(self.http_addresses) as client:

            def acquire_and_release() -> None:
                with client.lock("own-blocking"):
                    pass

            return self.measure_blocking(acquire_and_release, seconds)

    def measure_asyncio_client(self, tasks: int, seconds: float) -> Sample:
        """Measure pairs through one `lock_manager.LockClient`, on asyncio's default event loop."""

        async def acquire_and_release(client: LockClient, name: str) -> None:
            async with client.lock(name):
                pass

        async def run_load() -> Sample:
            async with LockClient(self.http_addresses) as client:
                names = [f"own-task-{index}" for index in range(tasks)]
                operations = [partial(acquire_and_release, client, name) for name in names]
                return await self.measure_tasks(operations, seconds)

        return asyncio.run(run_load())

    def _measure_on_leader(
        self,
        clients: int,
        seconds: float,
        make_operation: Callable[[LeanClient, int], Callable[[], Awaitable[None]]],
    ) -> Sample:
        async def prepare(client: LeanClient, number: int) -> Callable[[], Awaitable[None]]:
            return make_operation(client, number)

        return self.measure_load(
            [self.http_addresses[self.wait_for_leader()]], clients, seconds, prepare
        )

    # --- Faults ---

    def run_with_leader_kill(self, before_s: float, after_s: float) -> tuple[float, list[float]]:
        """Kill the leader while eight clients are using it."""
        leader = self.wait_for_leader()

        def kill() -> None:
            self.server(leader).kill()
            self.nodes[leader] = None

        return self.run_with_fault(kill, before_s, after_s, leader)

    def run_with_fault(
        self, fault: Callable[[], None], before_s: float, after_s: float, initial_node: int
    ) -> tuple[float, list[float]]:
        """Inject a fault while eight clients acquire and release locks.

        The clients first connect to `initial_node` and search for the new leader after the fault.

        Returns:
            The time of the fault and the completion time of each pair, from `time.perf_counter`.
        """
        completed_at: list[float] = []

        async def run_load() -> float:
            deadline = time.perf_counter() + before_s + after_s
            clients = [
                asyncio.create_task(
                    _run_client_with_retries(
                        self.http_addresses, initial_node, i, deadline, completed_at
                    )
                )
                for i in range(8)
            ]
            await asyncio.sleep(before_s)
            fault_at = time.perf_counter()
            fault()
            await asyncio.gather(*clients)
            return fault_at

        fault_at = run_with_uvloop(run_load())
        return fault_at, sorted(completed_at)


def _make_pair_operation(
    client: LeanClient, lock: str, number: int
) -> Callable[[], Awaitable[None]]:
    body = b'{"lock_name":"%s","client_id":"c%d"}' % (lock.encode(), number)

    async def acquire_and_release() -> None:
        expect_ok(await client.post(b"/acquire", body), "/acquire")
        expect_ok(await client.post(b"/release", body), "/release")

    return acquire_and_release


def _make_read_operation(client: LeanClient, number: int) -> Callable[[], Awaitable[None]]:
    path = b"/locks/own-%d" % number

    async def read() -> None:
        expect_ok(await client.get(path), "/locks")

    return read


async def _run_client_with_retries(
    addresses: list[str], node: int, number: int, deadline: float, completed_at: list[float]
) -> None:
    """Acquire and release a lock until the deadline, failing over to other nodes as needed."""
    body = b'{"lock_name":"f%d","client_id":"c%d"}' % (number, number)
    client: LeanClient | None = None
    while time.perf_counter() < deadline:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                client = client or await LeanClient.connect(addresses[node])
                responses = [
                    await client.post(b"/acquire", body),
                    await client.post(b"/release", body),
                ]
        except (OSError, TimeoutError):
            node, client = _switch_node(client, (node + 1) % len(addresses))
            await asyncio.sleep(RETRY_DELAY_S)
            continue
        statuses = {status for status, _ in responses}
        if statuses == {200}:
            completed_at.append(time.perf_counter())
        elif 307 in statuses:
            leader = json.loads(responses[-1][1]).get("leader", "").removeprefix("http://")
            if leader in addresses and addresses.index(leader) != node:
                node, client = _switch_node(client, addresses.index(leader))
        else:
            await asyncio.sleep(RETRY_DELAY_S)


def _switch_node(client: LeanClient | None, node: int) -> tuple[int, None]:
    """Close the connection, and return the new values of the caller's `node` and `client`."""
    if client is not None:
        client.close()
    return node, None
