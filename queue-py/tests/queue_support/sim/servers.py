"""A cluster of unmodified servers on simulated machines.

Each machine runs `server.start_node`, with its HTTP server, streams, peer links, tokens and log
files. This is slower than `full_node.py`, which replaces the peer links and has no server.
"""

import asyncio
import errno
import hashlib
import json
import logging
import os
import socket
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, cast, get_args

import aiohttp
import pytest

from message_queue import server
from message_queue.api import stream
from message_queue.client import QueueClient
from message_queue.client.leases import LeaseKeeper
from message_queue.config import parse
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.node.node import QueueNode
from message_queue.node.partition.partition_leader import PartitionLeader
from message_queue.sqs.declarations import Declarations
from message_queue.storage import compaction, segments
from message_queue.storage import log as log_module
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.http import health
from message_queue.vendor.nodekit.http.auth import Right, Tokens
from message_queue.vendor.nodekit.http.server import Connection
from message_queue.vendor.nodekit.system.files import file_identity
from testkit.sim.coverage import Coverage
from testkit.sim.machines import Machine, current_machine, simulated_system
from testkit.sim.streams import StreamLoop, run_streaming

INITIAL_NODES = 3
ADMIN_TOKEN = "admin"
WAIT_LIMIT_S = 60.0
FREE_BYTES = 3 << 20
"""The free space of a disk without a capacity. It keeps the reserve small, which crashes copy."""


def keep_inodes(original: Path, copy: Path) -> None:
    """Make each anchor in `copy` match its record, if it does so in `original`."""
    for name in ("anchor", "log/anchor"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if (original / f"{name}.id").read_bytes() == file_identity(original / name):
                (copy / f"{name}.id").write_bytes(file_identity(copy / name))


class Server(Machine):
    """A machine whose disk loses the unsynced parts of the log when the power fails.

    Attributes:
        member: The machine whose member this one runs. Only a clone has another than itself.
        refusal: The error with which the latest process has refused to start, or "".
        node_id: A value for `--id` that replaces the usual one, or "".
        peers: A value for `--peers` that replaces the usual one, or "".
        joins: Whether the node starts with `--join` instead of `--peers`.
        has_both_flags: Whether the node starts with `--peers` and an equal `--join`.
        node: The node that the machine runs, or ran last.
        write_delay_s: An additional time for which each write on the writer thread waits.
        are_reads_hung: Whether reads of messages from the log wait.
        before_next_sync: A fault that happens between the next write to the log and its sync.
    """

    def __init__(self, cluster: ServerCluster, number: int) -> None:
        super().__init__(cluster.loop, f"node{number}", cluster.root, lambda _: cluster.serve(self))
        self.port = 8000 + number
        self.addr = f"127.0.0.1:{self.port}"
        self.member = self
        self.refusal = self.node_id = self.peers = ""
        self.joins = number >= cluster.size
        self.has_both_flags = False
        self.node: QueueNode | None = None
        self.before_next_sync: Callable[[], None] | None = None
        self.write_delay_s = 0.0
        self.are_reads_hung = False
        self._cluster = cluster
        self._synced_sizes: dict[int, int] = {}  # By inode.
        self._synced_names: set[str] = set()

    def getsockname(self) -> tuple[str, int]:
        """Return the address, so that the machine can stand in for its listening socket."""
        return "127.0.0.1", self.port

    def sync_file(self, descriptor: int) -> None:
        status = os.fstat(descriptor)
        if self.before_next_sync is not None and status.st_size > len(segments.HEADER):
            fault, self.before_next_sync = self.before_next_sync, None
            fault()
        os.fsync(descriptor)  # The simulated one, which takes virtual time.
        self._synced_sizes[status.st_ino] = status.st_size

    def sync_directory(self, directory: Path) -> None:
        self.wait_for_time_scale()
        if directory == self.directory / "log":
            self._synced_names = {path.name for path in directory.iterdir()}

    def reported_free_bytes(self) -> int:
        return FREE_BYTES if self.capacity_bytes is None else max(0, self.free_bytes())

    def fail_next_sync(self) -> None:
        """Make one sync raise an I/O error."""

        def fail() -> None:
            self._cluster.coverage.hit("failed_syncs")
            raise OSError(errno.EIO, "simulated I/O error")

        self.before_next_sync = fail

    def kill(self, *, loses_power: bool = False) -> None:
        previous = self.directory
        self.before_next_sync, self.write_delay_s = None, 0.0
        super().kill()
        # The next process starts on a copy of the directory, which stands for the same disk.
        keep_inodes(previous, self.directory)
        synced_sizes, self._synced_sizes = self._synced_sizes, {}
        for path in sorted(self.directory.glob("log/*")):
            status = (previous / "log" / path.name).stat()
            synced_size = min(synced_sizes.get(status.st_ino, 0), status.st_size)
            if loses_power and path.name.startswith("segment-"):
                if path.name not in self._synced_names:
                    path.unlink()
                    continue
                if synced_size < status.st_size:
                    self._cluster.coverage.hit("unsynced_data_lost")
                    torn_size = self._cluster.rng.randint(synced_size, status.st_size)
                    synced_size = self._cluster.rng.choice((synced_size, torn_size))
                    os.truncate(path, synced_size)
            self._synced_sizes[path.stat().st_ino] = synced_size


class ServerCluster:
    """The `size` initial servers, and one that can join.

    Attributes:
        expected_errors: Texts that errors in the log may contain. Any other error ends the run.
        errors: The expected errors that were logged.
        flags: Additional flags for every node that starts.
        expected_refusal: A text that the error of a node that refuses to start must contain.
    """

    def __init__(self, loop: StreamLoop, seed: int, rng: Random, root: Path, size: int) -> None:
        self.seed = seed
        self.size = size
        self.loop = loop
        self.rng = rng
        self.root = root
        self.coverage = Coverage()
        self.expected_errors: list[str] = []
        self.errors: list[str] = []
        self.flags: list[str] = []
        self.expected_refusal = "has left the cluster"
        self._clone_numbers = count(size + 1)
        self.servers = [Server(self, number) for number in range(size + 1)]
        self.session = aiohttp.ClientSession()
        root.mkdir(exist_ok=True)
        self.write_tokens()

    @property
    def running(self) -> list[Server]:
        return [machine for machine in self.servers if machine.process is not None]

    def create_clone(self, machine: Server) -> Server:
        """Return a new machine that runs the same member at another address."""
        clone = Server(self, next(self._clone_numbers))
        clone.member, clone.joins = machine, machine.joins
        return clone

    def write_tokens(self, *tokens: str) -> None:
        """Replace the tokens file. It always contains `ADMIN_TOKEN`."""
        entries = [
            {"name": token, "right": "admin", "sha256": hashlib.sha256(token.encode()).hexdigest()}
            for token in (ADMIN_TOKEN, *tokens)
        ]
        (self.root / "tokens.new").write_text(json.dumps(entries), "utf-8")
        (self.root / "tokens.new").replace(self.root / "tokens.json")

    async def serve(self, machine: Server) -> int:
        """Run a node like `server.run`, but without a real socket. Return its exit code."""
        peers = ",".join(peer.addr for peer in self.servers[: self.size])
        peers = machine.peers or peers.replace(machine.member.addr, machine.addr)
        machine.refusal = ""
        others = ",".join(peer.addr for peer in self.servers if peer is not machine)
        argv = [
            f"--id={machine.node_id or machine.member.name}",
            f"--addr={machine.addr}",
            f"--join={others}" if machine.joins else f"--peers={peers}",
            *([f"--join={peers}"] if machine.has_both_flags else []),
            f"--dataDir={machine.directory}",
            "--segment_bytes=65536",
            "--memory_bytes=1000000",
            *self.flags,
        ]
        tokens = Tokens.load(
            self.root / "tokens.json", server.NAME, supports_names=True, rights=get_args(Right)
        )
        listener = cast(socket.socket, machine)
        try:
            return await server.start_node(parse(argv, {}), listener, None, tokens, Declarations())
        except ConfigError as error:
            if self.expected_refusal not in str(error):
                raise
            machine.refusal = str(error)
            return 2

    def client(self, **options: Any) -> QueueClient:
        return QueueClient([machine.addr for machine in self.servers], token=ADMIN_TOKEN, **options)

    async def request(
        self,
        machine: Server,
        method: str,
        path: str,
        body: object = None,
        token: str = ADMIN_TOKEN,
        timeout_s: float = 3.0,
    ) -> tuple[int, Any]:
        """Send one request, and return its status and body. The status is 0 without a response."""
        url, headers = f"http://{machine.addr}{path}", {"Authorization": f"Bearer {token}"}
        try:
            async with (
                asyncio.timeout(timeout_s),
                self.session.request(method, url, json=body, headers=headers) as response,
            ):
                return response.status, json.loads(await response.read() or b"{}")
        except aiohttp.ClientError, TimeoutError:
            return 0, {}

    async def call(
        self, method: str, path: str, body: object = None, via: Server | None = None
    ) -> Any:
        """Repeat a request until a node is available. Require success, and return the body."""
        deadline_s = self.loop.time() + WAIT_LIMIT_S
        while True:
            machine = via or self.rng.choice(self.running or self.servers)
            status, result = await self.request(machine, method, path, body)
            if 200 <= status < 300:
                return result
            assert status in (0, 503, 507), (path, status, result)
            assert self.loop.time() < deadline_s, (path, status, result)
            await asyncio.sleep(0.05)

    async def consume_all(self, queue: str, via: Server | None = None) -> list[dict[str, Any]]:
        """Lease all ready messages of a queue for an hour, and return them."""
        path = f"/consume?queue={queue}&max=1000&visibility_ms=3600000"
        messages: list[dict[str, Any]] = []
        while page := await self.call("GET", path, via=via):
            messages += page["messages"]
        return messages

    async def until(self, condition: Callable[[], object]) -> float:
        """Wait until `condition` holds, and return how many seconds that took."""
        started_s = self.loop.time()
        while not condition():
            assert self.loop.time() < started_s + WAIT_LIMIT_S, "the condition stayed false"
            await asyncio.sleep(0.02)
        return self.loop.time() - started_s

    async def warnings(self, machine: Server) -> str:
        """Return the warnings of a machine's `/readyz` as one text."""
        return " ".join((await self.request(machine, "GET", "/readyz"))[1].get("warnings", ()))

    async def start(self, *machines: Server) -> None:
        """Start machines, by default the initial ones, and wait for the preferred leaders."""
        for machine in machines or self.servers[: self.size]:
            machine.node = None
            machine.start()
        await self.until(self.is_balanced)
        await asyncio.sleep(0.5)  # Two rounds of heartbeats spread the routes.

    def is_balanced(self) -> bool:
        """Return whether every partition is led by its first replica."""
        nodes = [machine.node for machine in self.running if machine.node is not None]
        preferred = {
            partition
            for node in nodes
            for partition in node.leaders
            if node.replicator.nodes(partition)[0] == node.position
        }
        return len(nodes) == len(self.running) and len(preferred) == PARTITIONS

    def roles(self, queue: str) -> list[Server]:
        """Return the running machines, with the owner of a queue first."""
        partition = partition_of(queue)
        return sorted(self.running, key=lambda m: not (m.node and partition in m.node.leaders))

    def isolate(self, machine: Server) -> None:
        """Silently drop the traffic between a machine and its peers, until `loop.net.heal()`."""
        for peer in self.servers:
            self.loop.net.blackhole_between(machine.name, peer.name)

    def cut_power(self) -> None:
        for machine in self.servers:
            machine.kill(loses_power=True)


class _WriterThread(Executor):
    """The log's writer thread, which runs a call after a random delay unless its process dies."""

    def __init__(self, loop: StreamLoop, rng: Random) -> None:
        self._loop = loop
        self._rng = rng

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()

        def run() -> None:
            call = self._loop.run_in_executor(None, partial(function, *args, **kwargs))
            call.add_done_callback(finish)

        def finish(call: asyncio.Future[T]) -> None:
            if (error := call.exception()) is not None:
                future.set_exception(error)
            else:
                future.set_result(call.result())

        delay_s = self._rng.uniform(0.0001, 0.008) + _current_server().write_delay_s
        self._loop.call_later(delay_s, run)
        return future


class _FailOnError(logging.Handler):
    """A log handler that ends the run when a node logs an unexpected error."""

    def __init__(self, cluster: ServerCluster) -> None:
        super().__init__(logging.ERROR)
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        message = self.format(record)
        if any(text in message for text in self._cluster.expected_errors):
            self._cluster.errors.append(message)
        else:
            self._cluster.loop.failures.append({"exception": AssertionError(message)})


def _current_server() -> Server:
    machine = current_machine()
    assert isinstance(machine, Server)
    return machine


def _on_server[T](sync: Callable[[Server, T], None]) -> Callable[[T], None]:
    """Return a replacement for a sync. It does nothing for a command, which runs on no machine."""
    return lambda target: sync(_current_server(), target) if current_machine() else None


@contextmanager
def _environment(cluster: ServerCluster) -> Iterator[None]:
    loop, rng, start = cluster.loop, cluster.rng, QueueNode.start

    def record_node(node: QueueNode) -> None:
        _current_server().node = node
        if node.store.recovered.from_snapshot:
            cluster.coverage.hit("started_from_snapshot")
        if node.store.recovered.cut_bytes:
            cluster.coverage.hit("torn_writes")
        start(node)

    def read_at(path: Path, spans: list[tuple[int, int]]) -> list[bytes]:
        machine = _current_server()
        assert loop.executor_waits is not None, "the event loop must not read from the disk"
        loop.executor_waits.append(lambda: not machine.are_reads_hung)
        return real_read_at(path, spans)

    real_read_at = segments.read_at
    hashes: dict[int, tuple[int, object]] = {}

    def repeatable_hash(instance: object) -> int:
        # The node iterates over sets of these objects, whose order would depend on addresses.
        return hashes.setdefault(id(instance), (len(hashes), instance))[0]

    logger, handler = logging.getLogger("message_queue"), _FailOnError(cluster)
    logger.addHandler(handler)
    try:
        with (
            simulated_system(loop, rng, "message_queue", (), syncs_files=True),
            pytest.MonkeyPatch.context() as patch,
        ):
            patch.setattr(QueueNode, "start", record_node)
            patch.setattr(server, "retain_freed_memory", lambda: None)
            # Building the OpenAPI document would take most of the time of each start.
            patch.setattr(health, "openapi_document", lambda *_, **__: {})
            patch.setattr(segments, "read_at", read_at)
            patch.setattr(segments, "sync_data", _on_server(Server.sync_file))
            patch.setattr(segments, "sync_directory", _on_server(Server.sync_directory))
            patch.setattr(segments, "free_bytes", lambda _: _current_server().reported_free_bytes())
            patch.setattr(
                log_module, "ThreadPoolExecutor", lambda *_, **__: _WriterThread(loop, rng)
            )
            patch.setattr(compaction, "MIN_SNAPSHOT_REPLAY_COST", 300)
            patch.setattr(LeaseKeeper, "start", lambda keeper: loop.process("").spawn(keeper.run()))
            for cls in (stream._Stream, PartitionLeader, Connection):
                patch.setattr(cls, "__hash__", repeatable_hash)
            yield
    finally:
        logger.removeHandler(handler)


def simulate[T](
    seed: int,
    root: Path,
    script: Callable[[ServerCluster], Coroutine[Any, Any, T]],
    *,
    size: int = INITIAL_NODES,
    is_started: bool = True,
) -> T:
    """Start the servers and run `script` in virtual time. Exceptions name the seed."""
    rng = Random(seed)

    async def main(loop: StreamLoop) -> T:
        cluster = ServerCluster(loop, seed, rng, root, size)
        with _environment(cluster):
            if is_started:
                await cluster.start()
            result = await script(cluster)
            await cluster.session.close()
            return result

    try:
        return run_streaming(main, rng)
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise
