"""The interface for the queueing systems under test, and its implementation for this queue."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import import_paths  # noqa: F401
from lean_stream import LeanStream

from testkit.bench.lean_client import LeanClient

MAIN = Path(os.environ.get("QUEUE_MAIN", Path(__file__).resolve().parents[1] / "main.py"))
QUEUE = b"bench"
START_TIMEOUT_S = 90.0
MAX_ACKS_IN_FLIGHT = 8
"""The number of batch acknowledgments that a consumer may have outstanding."""


class Session(ABC):
    """One client's connection to a queueing system."""

    arrived_s = 0.0
    """When the messages of the last `consume` call arrived, before they were acknowledged."""

    _acks: PendingAcks
    """Present only if the system confirms acknowledgments."""

    def pipeline_acks(self) -> None:
        """Stop waiting for the confirmation of each single acknowledgment (see `PendingAcks`)."""
        if hasattr(self, "_acks"):
            self._acks.waits_for_each = False

    @abstractmethod
    async def produce(self, body: bytes) -> None:
        """Store one message, and wait for the confirmation."""

    @abstractmethod
    async def produce_many(self, bodies: list[bytes]) -> None:
        """Store several messages, and wait for all confirmations."""

    async def subscribe(self, prefetch: int, batch: int = 1) -> None:  # noqa: B027 - optional for subclasses
        """Subscribe with a window of `prefetch` messages, delivered in batches of `batch`."""

    @abstractmethod
    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        """Fetch and acknowledge messages, and return the bodies of the acknowledged ones.

        This fetches up to `limit` messages, or more if the system delivers larger batches. If the
        system confirms acknowledgments, only confirmed messages are returned (see `PendingAcks`).

        The result is empty if no message arrives within `wait_s`, or if all acknowledgments are
        still in flight.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the connection."""


class PendingAcks:
    """The acknowledgments that a consumer has sent and that are not confirmed yet.

    A batch consumer continues while at most `MAX_ACKS_IN_FLIGHT` acknowledgments are outstanding. A
    consumer of single messages waits for each confirmation, unless `waits_for_each` is cleared. The
    same rule applies to every system that confirms acknowledgments.
    """

    def __init__(self, check: Callable[[Any], None] = lambda _: None) -> None:
        self.waits_for_each = True
        self._check = check
        self._in_flight: deque[tuple[Awaitable[object], list[bytes]]] = deque()

    def __bool__(self) -> bool:
        return bool(self._in_flight)

    async def add(self, confirmation: Awaitable[object], messages: list[bytes]) -> list[bytes]:
        """Track an acknowledgment, and return the messages that are now confirmed.

        For a single message, or if too many acknowledgments are in flight, this waits for the
        oldest confirmation. Otherwise, it returns an empty list immediately.
        """
        self._in_flight.append((confirmation, messages))
        if (self.waits_for_each and len(messages) == 1) or len(
            self._in_flight
        ) > MAX_ACKS_IN_FLIGHT:
            return await self.wait_for_oldest()
        return []

    async def wait_for_oldest(self) -> list[bytes]:
        """Wait for the oldest confirmation, if there is one, and return its messages."""
        if not self._in_flight:
            return []
        confirmation, messages = self._in_flight.popleft()
        self._check(await confirmation)
        return messages


class System(ABC):
    """A queueing system that runs in a temporary directory."""

    name: str
    durable = True

    def __init__(self, root: Path) -> None:
        self.root = root
        self.processes: list[subprocess.Popen[bytes]] = []

    @abstractmethod
    async def start(self) -> None:
        """Start the system, and wait until it accepts messages and its leaders no longer change."""

    async def restart(self) -> None:
        """Start the system on its existing data, without waiting for stable leaders."""
        await self.start()

    @abstractmethod
    async def reset_queue(self) -> None:
        """Make the queue empty."""

    @abstractmethod
    async def connect(self) -> Session:
        """Open a client session."""

    @abstractmethod
    async def count_ready(self) -> int:
        """Return the number of ready messages."""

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

    def kill(self) -> None:
        """Kill all processes with SIGKILL."""
        self._signal(signal.SIGKILL)

    def stop(self) -> None:
        """Stop all processes with SIGTERM."""
        self._signal(signal.SIGTERM)

    def _signal(self, signum: int) -> None:
        # Each process leads its own process group, so the signal also reaches its children.
        for process in self.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signum)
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


def are_installed(*commands: str) -> bool:
    """Return whether all the commands are installed."""
    search_path = os.environ.get("PATH", "") + ":/usr/sbin:/usr/lib/rabbitmq/bin"
    return all(shutil.which(command, path=search_path) for command in commands)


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
    """A cluster of this project's queue with the durable defaults, labeled "ours" in the results.

    Clients use `/stream`, or HTTP if `http` is set. They connect to the queue's owner, or to
    another node if `forwarded` is set.
    """

    def __init__(
        self,
        root: Path,
        *,
        nodes: int = 3,
        http: bool = False,
        forwarded: bool = False,
        port: int = 18400,
        main: Path = MAIN,
    ) -> None:
        super().__init__(root)
        self.main = main
        self.http = http
        self.forwarded = forwarded
        self.addresses = [f"127.0.0.1:{port + n}" for n in range(nodes)]
        self.name = "ours, HTTP" if http else "ours, forwarded" if forwarded else "ours"
        self.queue = QUEUE
        self.owner = self.addresses[0]

    async def start(self) -> None:
        """Start the nodes and wait until the preferred node owns the queue."""
        await self._start(require_preferred_owner=True)

    async def restart(self) -> None:
        """Start the nodes and wait until any node owns the queue."""
        await self._start(require_preferred_owner=False)

    async def _start(self, require_preferred_owner: bool) -> None:
        for n, address in enumerate(self.addresses):
            self.launch(
                [
                    sys.executable,
                    str(self.main),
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
        await self.wait_for_owner(require_preferred_owner)

    async def wait_for_owner(self, require_preferred_owner: bool = True) -> None:
        """Wait until the queue has an owner.

        With `require_preferred_owner`, wait until the queue's first replica has taken over.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            for address in self.addresses:
                ring = _get(address, f"/ring?queue={self.queue.decode()}")
                if ring is None:
                    continue
                partition = ring["partitions"][0]
                if partition["owner"] and (
                    not require_preferred_owner or partition["owner"] == partition["replicas"][0]
                ):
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
        """Open a session with the configured protocol and node."""
        others = [address for address in self.addresses if address != self.owner]
        address = others[0] if self.forwarded and others else self.owner
        if self.http:
            return _HttpSession(await LeanClient.connect(address), self.queue)
        return _StreamSession(await LeanStream.connect(address), self.queue)

    async def count_ready(self) -> int:
        """Return the number of ready messages, or -1 if the owner does not respond."""
        details = _get(self.owner, f"/queues/{self.queue.decode()}")
        return int(details["ready"]) if details else -1

    def owner_pid(self) -> int:
        """Return the process ID of the queue's owner."""
        return self.processes[self.addresses.index(self.owner)].pid


class _StreamSession(Session):
    def __init__(self, stream: LeanStream, queue: bytes) -> None:
        self.stream = stream
        self.queue = queue
        self._acks = PendingAcks(_check_ack_status)

    async def produce(self, body: bytes) -> None:
        status = await self.stream.request(
            b'{"op":"produce","queue":"%b","body":"%b"' % (self.queue, body)
        )
        assert status == 201, status

    async def produce_many(self, bodies: list[bytes]) -> None:
        messages = b",".join([b'{"body":"%b"}' % body for body in bodies])
        status = await self.stream.request(
            b'{"op":"produce","queue":"%b","messages":[%b]' % (self.queue, messages)
        )
        assert status == 201, status

    async def subscribe(self, prefetch: int, batch: int = 1) -> None:
        # For single messages, grant the whole window at once, as `QueueClient` does. For batches,
        # grant one batch at a time, so that the deliveries have the batch size.
        initial_credit = prefetch if batch == 1 else batch
        status = await self.stream.request(
            b'{"op":"subscribe","queue":"%b","credit":%d' % (self.queue, initial_credit)
        )
        assert status == 200, status
        self._subscription = self.stream.last_cid
        for _ in range((prefetch - initial_credit) // batch):
            self.stream.send_frame(self._encode_credit(batch))

    def _encode_credit(self, count: int) -> bytes:
        return b'{"op":"credit","subscription":%d,"credit":%d}' % (self._subscription, count)

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        stream = self.stream
        if self._acks and not stream.deliveries:
            return await self._acks.wait_for_oldest()
        if not await stream.wait_for_delivery(wait_s):
            return []
        self.arrived_s = time.perf_counter()
        receipt, messages = stream.deliveries.popleft()
        if len(messages) > limit and (limit == 1 or receipt is None):
            # The batch's receipt would acknowledge all of its messages, so neither part can use it.
            stream.deliveries.appendleft((None, messages[limit:]))
            receipt, messages = None, messages[:limit]
        if len(messages) == 1:
            message = messages[0]
            item = b'{"op":"ack","message_id":"%b","receipt":"%b"' % (
                message.id.encode(),
                message.receipt.encode(),
            )
        elif receipt is not None:
            item = b'{"op":"ack","delivery":"%b"' % receipt.encode()
        else:
            ids, receipts = (
                [message.id for message in messages],
                [message.receipt for message in messages],
            )
            fields = json.dumps({"op": "ack", "message_ids": ids, "receipts": receipts})
            item = fields[:-1].encode()  # `LeanStream.request` adds the closing brace.
        confirmation = stream.request(item, self._encode_credit(len(messages)))
        return await self._acks.add(confirmation, [message.body.encode() for message in messages])

    def close(self) -> None:
        self.stream.close()


def _check_ack_status(status: int) -> None:
    assert status == 200, status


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
        self.arrived_s = time.perf_counter()

    def close(self) -> None:
        self.client.close()


def _get(address: str, path: str) -> dict[str, Any] | None:
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=2) as response:
            body: dict[str, Any] = json.load(response)
            return body
    except OSError:
        return None
