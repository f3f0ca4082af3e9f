"""The benchmark driver for PySyncObj, a Raft library for Python.

Its journal is enabled, but it is not durable, because PySyncObj never syncs to disk.
"""

from __future__ import annotations

import json
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from contender import Contender
from load import Sample, summarize

from processes import Server, free_ports, wait_until

NODE_SCRIPT = Path(__file__).resolve().parent / "syncobj_node.py"


def is_installed() -> bool:
    """Return whether the `pysyncobj` package is installed."""
    return find_spec("pysyncobj") is not None


class PipedServer(Server):
    """A node that receives JSON commands on stdin and writes results to stdout."""

    def send(self, **command: object) -> None:
        """Send a command without waiting for its result."""
        pipe = self._process.stdin
        if pipe is not None:
            pipe.write(json.dumps(command).encode() + b"\n")
            pipe.flush()

    def receive(self) -> Any:
        """Read the next result."""
        pipe = self._process.stdout
        return json.loads(pipe.readline()) if pipe is not None else None

    def request(self, **command: object) -> Any:
        """Send a command and return its result."""
        self.send(**command)
        return self.receive()


class SyncObj(Contender):
    """A three-node PySyncObj cluster."""

    name = "pysyncobj"
    note = "not durable (never syncs); clients are threads in the leader, no HTTP"

    def __init__(self, work_dir: Path) -> None:
        super().__init__(work_dir)
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(self.size)]
        self._processes: list[PipedServer | None] = [None] * self.size

    def start(self) -> None:
        """Start all nodes and wait for a leader."""
        for node in range(self.size):
            self._launch(node)
        wait_until("PySyncObj's leader", lambda: self.leader() is not None)

    def restart(self, node: int) -> None:
        """Restart a killed node and wait until it is ready."""
        self._launch(node)
        wait_until(
            "the restarted PySyncObj", lambda: self._node(node).request(action="status")["ready"]
        )
        time.sleep(1)

    def leader(self) -> int | None:
        """Return the leader's index if there is exactly one leader and all nodes are ready."""
        statuses = [
            (i, node.request(action="status"))
            for i, node in enumerate(self._processes)
            if node is not None
        ]
        leaders = [i for i, status in statuses if status["is_leader"]]
        return (
            leaders[0]
            if len(leaders) == 1 and all(status["ready"] for _, status in statuses)
            else None
        )

    def _node(self, node: int) -> PipedServer:
        process = self._processes[node]
        if process is None:
            raise RuntimeError(f"node {node} is not running")
        return process

    def _launch(self, node: int) -> None:
        directory = self.work_dir / f"n{node}"
        directory.mkdir(exist_ok=True)
        others = ",".join(address for i, address in enumerate(self._addresses) if i != node)
        self.nodes[node] = self._processes[node] = PipedServer(
            [sys.executable, str(NODE_SCRIPT), self._addresses[node], others, str(directory)],
            self.work_dir / f"n{node}.log",
            use_pipes=True,
        )

    # --- Measurements ---

    def measure_pairs(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on separate locks."""
        return self._measure_load(clients, seconds, "")

    def measure_handovers(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on one contended lock."""
        return self._measure_load(clients, seconds, "hot")

    def _measure_load(self, clients: int, seconds: float, lock: str) -> Sample:
        """Measure clients that all use `lock`, or that each use their own lock if it is empty."""
        wait_until("PySyncObj's leader", lambda: self.leader() is not None)
        before = self.read_cpu_time_s()
        latencies_s, elapsed = self._node(self.leader() or 0).request(
            action="load", clients=clients, seconds=seconds, lock=lock
        )
        return summarize(latencies_s, elapsed, self.read_cpu_time_s() - before)

    def run_with_leader_kill(self, before_s: float, after_s: float) -> tuple[float, list[float]]:
        """Kill the leader while clients in the other nodes acquire and release locks."""
        wait_until("PySyncObj's leader", lambda: self.leader() is not None)
        leader = self.leader() or 0
        survivors = [
            process
            for i, process in enumerate(self._processes)
            if process is not None and i != leader
        ]
        for node in survivors:
            node.send(action="load_with_retries", seconds=before_s + after_s)
        time.sleep(before_s)
        killed_at = time.perf_counter()  # This clock is shared by all processes on the machine.
        self._node(leader).kill()
        self.nodes[leader] = self._processes[leader] = None
        return killed_at, sorted(timestamp for node in survivors for timestamp in node.receive())
