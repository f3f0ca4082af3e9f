"""The benchmark driver for ZooKeeper, with its default `forceSync` and kazoo's Lock recipe."""

from __future__ import annotations

import logging
import shutil
import socket
import threading
import time
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import threaded
from contender import Contender
from load import Sample, summarize

from processes import Server, free_ports, is_listening, wait_until

JAR = Path("/usr/share/java/zookeeper.jar")


def is_installed() -> bool:
    """Return whether Java, Debian's ZooKeeper package and kazoo are installed."""
    return JAR.exists() and shutil.which("java") is not None and find_spec("kazoo") is not None


class ZooKeeper(Contender):
    """A three-node ZooKeeper ensemble."""

    name = "zookeeper"
    note = "durable defaults, kazoo"

    def __init__(self, work_dir: Path) -> None:
        super().__init__(work_dir)
        ports = free_ports(3 * self.size)
        self._client_ports = ports[: self.size]
        self._server_config = "".join(
            f"server.{i + 1}=127.0.0.1:{ports[3 + i]}:{ports[6 + i]}\n" for i in range(self.size)
        )

    def start(self) -> None:
        """Configure and start all nodes, wait for a leader, and warm up."""
        (self.work_dir / "log4j.properties").write_text("log4j.rootLogger=OFF\n")
        for node in range(self.size):
            data = self.work_dir / f"n{node}" / "data"
            data.mkdir(parents=True)
            (data / "myid").write_text(str(node + 1))
            (self.work_dir / f"n{node}" / "zoo.cfg").write_text(
                "tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\n"
                f"dataDir={data}\nclientPort={self._client_ports[node]}\n"
                f"clientPortAddress=127.0.0.1\n{self._server_config}"
            )
            self._launch(node)
        for port in self._client_ports:
            # mypy cannot infer lambdas with defaults.
            wait_until("ZooKeeper", lambda port=port: is_listening(port))  # type: ignore[misc]
        wait_until("ZooKeeper's leader", lambda: self.leader() is not None)
        self.measure_pairs(8, 3.0)  # Warm up the JIT compiler.

    def restart(self, node: int) -> None:
        """Restart a killed node."""
        self._launch(node)
        wait_until("the restarted ZooKeeper", lambda: is_listening(self._client_ports[node]))
        time.sleep(3)  # Let the node rejoin before the next measurement.

    def leader(self) -> int | None:
        """Return the index of the node that reports being the leader, or None."""
        for node, server in enumerate(self.nodes):
            if server is not None and server.alive:
                try:
                    if b"Mode: leader" in _send_command(self._client_ports[node], b"srvr"):
                        return node
                except OSError:
                    continue
        return None

    def _launch(self, node: int) -> None:
        self.nodes[node] = Server(
            [
                "java",
                "-Xmx768m",
                "-cp",
                f"{self.work_dir}:{JAR}",
                "-Dzookeeper.admin.enableServer=false",
                "org.apache.zookeeper.server.quorum.QuorumPeerMain",
                f"{self.work_dir}/n{node}/zoo.cfg",
            ],
            self.work_dir / f"n{node}.log",
        )

    # --- Measurements ---

    def measure_pairs(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on separate locks."""
        return self._measure_locks([f"/own{i}" for i in range(clients)], seconds)

    def measure_handovers(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on one contended lock."""
        return self._measure_locks(["/hot"] * clients, seconds)

    def _measure_locks(self, paths: list[str], seconds: float) -> Sample:
        wait_until("ZooKeeper's leader", lambda: self.leader() is not None)
        leader = self.leader() or 0
        sessions = _open_sessions(len(paths), [self._client_ports[leader]])
        locks = [
            session.Lock(path, str(i))
            for i, (session, path) in enumerate(zip(sessions, paths, strict=True))
        ]

        def make_pair_operation(lock: Any) -> Any:
            def acquire_and_release() -> None:
                lock.acquire()
                lock.release()

            return acquire_and_release

        try:
            for lock in locks:
                lock.acquire()
                lock.release()
            before = self.read_cpu_time_s()
            latencies_s, elapsed = threaded.closed_loop(
                [make_pair_operation(lock) for lock in locks], seconds
            )
            return summarize(latencies_s, elapsed, self.read_cpu_time_s() - before)
        finally:
            _close_sessions(sessions)

    def run_with_leader_kill(self, before_s: float, after_s: float) -> tuple[float, list[float]]:
        """Kill the leader while eight clients use the other nodes."""
        wait_until("ZooKeeper's leader", lambda: self.leader() is not None)
        leader = self.leader() or 0
        sessions = _open_sessions(
            8, [port for i, port in enumerate(self._client_ports) if i != leader]
        )
        completed_at: list[float] = []
        deadline = time.perf_counter() + before_s + after_s
        kazoo_error = import_module("kazoo.exceptions").KazooException
        timeout_error = import_module("kazoo.handlers.threading").KazooTimeoutError

        def run_client(number: int) -> None:
            attempt = 0
            while time.perf_counter() < deadline:
                try:
                    # A failed attempt may leave its lock held, so alternate between two locks.
                    lock = sessions[number].Lock(f"/f{number}_{attempt % 2}", "x")
                    lock.acquire(timeout=3)
                    lock.release()
                    completed_at.append(time.perf_counter())
                except (kazoo_error, timeout_error):
                    attempt += 1
                    time.sleep(0.02)

        threads = [threading.Thread(target=run_client, args=(i,), daemon=True) for i in range(8)]
        for thread in threads:
            thread.start()
        time.sleep(before_s)
        killed_at = time.perf_counter()
        server = self.nodes[leader]
        if server is not None:
            server.kill()
        self.nodes[leader] = None
        for thread in threads:
            thread.join(after_s + 10)
        _close_sessions(sessions)
        return killed_at, sorted(completed_at)


def _open_sessions(count: int, ports: list[int]) -> list[Any]:
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)  # kazoo logs every lost connection.
    retry_policy = {"max_tries": -1, "delay": 0.05, "max_delay": 0.2}
    hosts = [f"127.0.0.1:{port}" for port in ports]
    client_class = import_module("kazoo.client").KazooClient
    sessions = [
        client_class(
            hosts=",".join(hosts),
            timeout=10,
            connection_retry=retry_policy,
            command_retry=retry_policy,
        )
        for _ in range(count)
    ]
    for session in sessions:
        session.start(20)
    return sessions


def _close_sessions(sessions: list[Any]) -> None:
    for session in sessions:
        session.stop()
        session.close()


def _send_command(port: int, command: bytes) -> bytes:
    """Send one of ZooKeeper's four-letter commands and return the response."""
    with socket.create_connection(("127.0.0.1", port), 1) as connection:
        connection.sendall(command)
        response = b""
        while chunk := connection.recv(4096):
            response += chunk
        return response
