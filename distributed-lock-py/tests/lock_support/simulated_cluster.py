"""A cluster of real lock manager servers on simulated machines.

Each machine runs `server.serve`, with its HTTP servers, peer links, writer thread and SQLite files.
"""

import asyncio
import hashlib
import json
import logging
import socket
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest import mock

import aiohttp

from lock_manager import server
from lock_manager.config import Config, parse
from lock_manager.node.node import LockNode
from lock_manager.storage import StoreError, disk_reserve
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.http.auth import Tokens
from lock_support.client_threads import THREADS, simulated_threads
from testkit.sim.machines import Machine, current_machine, simulated_system
from testkit.sim.streams import StreamLoop, run_streaming

RAFT_PORT, HTTP_PORT = 7000, 8000
ADMIN_TOKEN = "admin"
WAIT_LIMIT_S = 60.0


class BoundSocket:
    """The part of a bound socket that the simulated network uses."""

    def __init__(self, host: str, port: int) -> None:
        self._address = host, port

    def getsockname(self) -> tuple[str, int]:
        return self._address


class SimulatedCluster:
    """The machines `node1`, `node2` and so on, at the addresses `10.0.0.1`, `10.0.0.2` and so on.

    Attributes:
        flags: Additional flags for every node that starts.
        joiners: The names of the nodes that start with `--join`.
        advertised: Maps a node's number to its `--advertise_http_addr`, if the nodes have one.
        expected_error: A text that errors in the log may contain. Any other error ends the run.
        nodes: The node that each machine runs, or ran last.
        refusals: The error messages of the nodes that could not start.
        peer_counts: The length of a node's `--peers`, by name, if it does not list all machines.
        one_port_flags: The `--peers` or `--join` flag of each node that uses `--addr`, by name.
    """

    def __init__(self, loop: StreamLoop, root: Path, size: int = 3) -> None:
        self.loop = loop
        self.root = root
        self.flags: list[str] = []
        self.joiners: set[str] = set()
        self.machines: list[Machine] = []
        self.advertised: Callable[[int], str] | None = None
        self.expected_error: str | None = None
        self.nodes: dict[Machine, LockNode] = {}
        self.processes: dict[Machine, object] = {}  # The process of each of the `nodes`.
        self.refusals: list[str] = []
        self.peer_counts: dict[str, int] = {}
        self.one_port_flags: dict[str, list[str]] = {}
        self.advertises_raft_addr = False
        self._originals: dict[Machine, Machine] = {}  # By clone.
        for _ in range(size):
            self.add_machine()

    def add_machine(self) -> Machine:
        machine = Machine(self.loop, f"node{len(self.machines) + 1}", self.root, self._serve)
        self.machines.append(machine)
        return machine

    def create_clone(self, machine: Machine) -> Machine:
        """Return a machine that runs the same member, with flags that name another network."""
        clone = Machine(self.loop, f"clone{len(self._originals)}", self.root, self._serve)
        self._originals[clone] = machine
        return clone

    def host(self, machine: Machine) -> str:
        number = self.machines.index(self._originals.get(machine, machine)) + 1
        return f"10.0.{int(machine in self._originals)}.{number}"

    def url(self, machine: Machine) -> str:
        return f"http://{self.host(machine)}:{HTTP_PORT}"

    def write_tokens(self, rights: dict[str, str]) -> None:
        """Replace the tokens file. Nodes that start before the first call require no token."""
        entries = [
            {"name": token, "right": right, "sha256": hashlib.sha256(token.encode()).hexdigest()}
            for token, right in {ADMIN_TOKEN: "admin", **rights}.items()
        ]
        (self.root / "tokens.new").write_text(json.dumps(entries), "utf-8")
        (self.root / "tokens.new").replace(self.root / "tokens.json")

    def _address_flags(self, host: str, name: str) -> list[str]:
        if name in self.one_port_flags:
            return [f"--addr={host}:{HTTP_PORT}", *self.one_port_flags[name]]
        peer_count = self.peer_counts.get(name, len(self.machines))
        hosts = [f"{host.rpartition('.')[0]}.{index + 1}" for index in range(peer_count)]
        http_addrs = [
            self.advertised(number) if self.advertised else f"{peer}:{HTTP_PORT}"
            for number, peer in enumerate(hosts, 1)
        ]
        return [
            f"--raft_addr={host}:{RAFT_PORT}",
            f"--http_addr={host}:{HTTP_PORT}",
            f"--peers={','.join(f'{peer}:{RAFT_PORT}' for peer in hosts)}",
            f"--peer_http_addrs={','.join(http_addrs)}",
            f"--advertise_http_addr={http_addrs[hosts.index(host)]}",
            *["--join"] * (name in self.joiners),
            *[f"--advertise_raft_addr={host}:{RAFT_PORT}"] * self.advertises_raft_addr,
        ]

    async def _serve(self, machine: Machine) -> int:
        host, name = self.host(machine), self._originals.get(machine, machine).name
        flags = [f"--id={name}", f"--data_dir={machine.directory}", "--insecure"]
        config = parse([*flags, *self._address_flags(host, name), *self.flags], {})
        ports = config.raft_addr.port, HTTP_PORT
        sockets = [cast(socket.socket, BoundSocket(host, port)) for port in ports]
        tokens_file = self.root / "tokens.json"
        tokens = Tokens.load(tokens_file, server.NAME) if tokens_file.exists() else None
        try:
            return await server.serve(config, (sockets[0], sockets[1]), None, tokens)
        except (StoreError, ConfigError) as error:
            self.refusals.append(str(error))
            return 2

    def create_node(self, config: Config, *arguments: Any) -> LockNode:
        """Create the server's `LockNode`, and record it in `nodes`."""
        machine = current_machine()
        self.processes[machine] = machine.process
        node = self.nodes[machine] = LockNode(config, *arguments)
        return node

    async def request(
        self,
        machine: Machine,
        path: str,
        body: object = None,
        token: str = ADMIN_TOKEN,
        *,
        timeout_s: float = 5,
        forward: bool = False,
    ) -> tuple[int, Any]:
        """Send one request, and return its status and body. The status is 0 without a response."""
        try:
            async with (
                asyncio.timeout(timeout_s),
                aiohttp.request(
                    "GET" if body is None else "POST",
                    self.url(machine) + path,
                    json=body,
                    headers={"Authorization": f"Bearer {token}"}
                    | ({"X-Forward": "true"} if forward else {}),
                    allow_redirects=False,
                ) as response,
            ):
                return response.status, await response.json()
        except aiohttp.ClientError, TimeoutError:
            return 0, {}

    async def call(self, path: str, body: object = None, *, also: str = "") -> Any:
        """Try the running nodes in turn, until one responds with 200 or with the error `also`."""
        deadline_s = self.loop.time() + WAIT_LIMIT_S
        responses = {}
        while self.loop.time() < deadline_s:
            for machine in [machine for machine in self.machines if machine.process]:
                status, result = responses[machine.name] = await self.request(machine, path, body)
                if status == 200 or result.get("error") == also:
                    return result
            await asyncio.sleep(0.1)
        raise AssertionError(f"{path} {body} did not succeed: {responses}")


class _FailOnError(logging.Handler):
    """A log handler that ends the run when a node logs an error."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(logging.ERROR)
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        message, expected = self.format(record), self._cluster.expected_error
        if expected is None or expected not in message:
            self._cluster.loop.failures.append({"exception": AssertionError(message)})


@contextmanager
def _environment(cluster: SimulatedCluster, rng: Random) -> Iterator[None]:
    logger, handler = logging.getLogger("lock_manager"), _FailOnError(cluster)
    logger.addHandler(handler)
    try:
        with (
            simulated_system(cluster.loop, rng, "lock_manager", ["storage.store"]),
            simulated_threads(),
            mock.patch.object(server, "LockNode", cluster.create_node),
            mock.patch.object(disk_reserve, "LOW_SPACE_BYTES", 4096),  # Crashes copy the reserve.
        ):
            yield
    finally:
        logger.removeHandler(handler)
        THREADS.clear()


def simulate[T](
    root: Path,
    rng: Random,
    script: Callable[[SimulatedCluster], Coroutine[Any, Any, T]],
    size: int = 3,
) -> T:
    """Run `script` in virtual time, with a cluster of machines that are not started yet."""

    async def main(loop: StreamLoop) -> T:
        cluster = SimulatedCluster(loop, root, size)
        with _environment(cluster, rng):
            return await script(cluster)

    return run_streaming(main, rng)
