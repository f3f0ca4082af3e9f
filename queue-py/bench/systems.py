"""The interface for the systems that sqs.py measures, and its implementation for this queue."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Any

import import_paths  # noqa: F401

from testkit.bench.lean_client import LeanClient

MAIN = Path(__file__).resolve().parents[1] / "main.py"
QUEUE = b"bench"
START_TIMEOUT_S = 90.0


class Session(ABC):
    """One client's connection to a queueing system."""

    @abstractmethod
    async def produce(self, body: bytes) -> None:
        """Store one message, and wait for the confirmation."""

    @abstractmethod
    async def produce_many(self, bodies: list[bytes]) -> None:
        """Store several messages, and wait for all confirmations."""

    @abstractmethod
    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        """Fetch and acknowledge up to `limit` messages within `wait_s`, and return their bodies."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection."""


class System(ABC):
    """A queueing system that runs in a temporary directory."""

    name: str

    def __init__(self, root: Path) -> None:
        self.root = root
        self.processes: list[subprocess.Popen[bytes]] = []

    @abstractmethod
    async def start(self) -> None:
        """Start the system, and wait until it accepts messages and its leaders no longer change."""

    @abstractmethod
    async def reset_queue(self) -> None:
        """Make the queue empty."""

    @abstractmethod
    async def connect(self) -> Session:
        """Open a client session."""

    def launch(self, command: list[str], log: str, env: dict[str, str] | None = None) -> None:
        """Start a process that belongs to this system."""
        with (self.root / log).open("ab") as output:
            self.processes.append(
                subprocess.Popen(
                    command,
                    stdout=output,
                    stderr=output,
                    cwd=self.root,
                    env={**os.environ, **(env or {})},
                    start_new_session=True,
                )
            )

    def pids(self) -> list[int]:
        """Return the IDs of the processes whose CPU time is measured."""
        return [process.pid for process in self.processes]

    def stop(self) -> None:
        """Stop all processes with SIGTERM."""
        # Each process leads its own process group, so the signal also reaches its children.
        for process in self.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
        for process in self.processes:
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait(5)
        self.processes.clear()


def read_cpu_time_s(pids: list[int]) -> float:
    """Return the total CPU time of the processes, or 0 on systems other than Linux."""
    if not sys.platform.startswith("linux"):
        return 0.0
    total_s = 0.0
    for pid in pids:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        except OSError:
            continue
        total_s += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return total_s


def bytecode_cache_env(root: Path) -> dict[str, str]:
    """Return environment variables that enable bytecode caching, as in an installed package.

    If the shell sets PYTHONDONTWRITEBYTECODE, each node start would otherwise take 0.25 s longer.
    """
    return {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(root / "pycache")}


async def wait_for_port(port: int, process: subprocess.Popen[bytes]) -> None:
    """Wait until the port accepts connections. Fail if the process exits or the wait times out."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        with socket.socket() as probe:
            probe.settimeout(0.2)
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"{process.args!r} is not listening on port {port}")
        await asyncio.sleep(0.01)


class QueueCluster(System):
    """A cluster of this project's queue with the defaults. Clients use HTTP on the owner."""

    name = "ours"

    def __init__(self, root: Path, *, port: int) -> None:
        super().__init__(root)
        self.addresses = [f"127.0.0.1:{port + n}" for n in range(3)]
        self.queue = QUEUE
        self.owner = self.addresses[0]

    async def start(self) -> None:
        """Start the nodes and wait until the preferred node owns the queue."""
        for n, address in enumerate(self.addresses):
            self.launch(
                [
                    sys.executable,
                    str(MAIN),
                    f"--id=node{n}",
                    f"--addr={address}",
                    f"--peers={','.join(self.addresses)}",
                    f"--dataDir={self.root}/data{n}",
                ],
                f"node{n}.log",
                bytecode_cache_env(self.root),
            )
        for address, process in zip(self.addresses, self.processes, strict=True):
            await wait_for_port(int(address.rpartition(":")[2]), process)
        await self._wait_for_preferred_owner()

    async def _wait_for_preferred_owner(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            for address in self.addresses:
                ring = _get(address, f"/ring?queue={self.queue.decode()}")
                if ring is None:
                    continue
                partition = ring["partitions"][0]
                if partition["owner"] == partition["replicas"][0]:
                    self.owner = partition["owner"]
                    return
            await asyncio.sleep(0.005)
        raise RuntimeError("timed out waiting for the queue to have an owner")

    async def reset_queue(self) -> None:
        """Purge the queue."""
        client = await LeanClient.connect(self.owner)
        status, response_body = await client.request(b"DELETE", b"/queues/%b/messages" % self.queue)
        assert status == 200, (status, response_body)
        client.close()

    async def connect(self) -> Session:
        """Open a session with the queue's owner."""
        return _HttpSession(await LeanClient.connect(self.owner), self.queue)

    def owner_pid(self) -> int:
        """Return the process ID of the queue's owner."""
        return self.processes[self.addresses.index(self.owner)].pid


class _HttpSession(Session):
    def __init__(self, client: LeanClient, queue: bytes) -> None:
        self.client = client
        self.queue = queue
        self._prefetched: list[dict[str, str]] = []

    async def produce(self, body: bytes) -> None:
        request_body = b'{"queue":"%b","body":"%b"}' % (self.queue, body)
        status, response_body = await self.client.post(b"/produce", request_body)
        assert status == 201, (status, response_body)

    async def produce_many(self, bodies: list[bytes]) -> None:
        messages = b",".join([b'{"body":"%b"}' % body for body in bodies])
        request_body = b'{"queue":"%b","messages":[%b]}' % (self.queue, messages)
        status, response_body = await self.client.post(b"/produce", request_body)
        assert status == 201, (status, response_body)

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        if not self._prefetched:
            path = b"/consume?queue=%b&max=%d&wait_ms=%d" % (self.queue, limit, int(wait_s * 1000))
            self._store_response(*await self.client.get(path))
        if not self._prefetched:
            return []
        messages = self._prefetched
        # One request acknowledges these messages and fetches the next ones.
        ack_request = {
            "message_ids": [message["id"] for message in messages],
            "next": {"queue": self.queue.decode(), "max": limit},
        }
        self._store_response(*await self.client.post(b"/ack", json.dumps(ack_request).encode()))
        return [message["body"].encode() for message in messages]

    def _store_response(self, status: int, response_body: bytes) -> None:
        assert status in (200, 204), (status, response_body)
        self._prefetched = json.loads(response_body)["messages"] if status == 200 else []

    def close(self) -> None:
        self.client.close()


def _get(address: str, path: str) -> dict[str, Any] | None:
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=2) as response:
            body: dict[str, Any] = json.load(response)
            return body
    except OSError:
        return None
