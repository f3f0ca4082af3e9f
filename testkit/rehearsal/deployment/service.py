"""The operations that all services' clusters support."""

import asyncio
import json
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, ClassVar, Final

from testkit.cluster import HttpClient, Outcome, Reply, until
from testkit.fault_table.workloads import WORKLOADS
from testkit.fixtures.services import LAYOUTS
from testkit.rehearsal.deployment.machines import Machines
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.workspace import OWN_SESSION, Workspace

HEALTH_TIMEOUT_S: Final = 90.0
POLL_S: Final = 0.3


class Service(ABC):
    """The cluster of one service.

    Attributes:
        name: The service's key in `LAYOUTS`.
        command: The name of its installed command, which is also its job in Prometheus.
        directory: Holds its logs and configuration, and is the operator's working directory.
        trust_file: The certificates with which clients verify the nodes.
        nodes: The members that serve clients.
        admin_token: The operator's current token.
        revoked_tokens: The tokens that every node must reject, by description.
    """

    name: ClassVar[str]

    def __init__(self, workspace: Workspace) -> None:
        layout = LAYOUTS[self.name]
        self.workspace = workspace
        self.command = layout.package.replace("_", "-")
        self.directory = workspace.root / self.name
        self.directory.mkdir()
        self.trust_file = self.directory / "trusted.crt"
        self.machines = Machines(workspace, self.directory, layout.channels)
        self.nodes: list[Node] = []
        self.admin_token = ""
        self.revoked_tokens: dict[str, str] = {}

    @abstractmethod
    async def install(self) -> None:
        """Create the nodes and their configuration for the previous release, and start them."""

    @abstractmethod
    def flags(self, node: Node) -> list[str]:
        """Return the arguments with which a node starts now."""

    @abstractmethod
    async def find_missing_redundancy(self) -> str | None:
        """Return why the ready nodes could not tolerate a failure yet, or None if they could."""

    @abstractmethod
    async def main_node(self) -> Node:
        """Return the node whose failure affects the application most."""

    @property
    def all_nodes(self) -> list[Node]:
        """The members, and any witness."""
        return self.nodes

    @property
    def erasable_nodes(self) -> list[Node]:
        """The members that repair themselves if they start with an empty directory."""
        return self.nodes

    def working_directory(self, node: Node) -> Path:
        """Return the directory that `init` has created for a node, or the copy for a later one."""
        return self.directory / "setup" / node.id

    def others(self, node: Node) -> list[Node]:
        """Return the members other than `node`."""
        return [other for other in self.nodes if other is not node]

    def create_node(self, node_id: str, release: Path) -> Node:
        """Return a new node on an unused machine."""
        return Node(node_id, self.machines, self.machines.allocate(), release)

    def discard(self, node: Node) -> None:
        """Forget a stopped member, and release its machine."""
        self.nodes.remove(node)
        self.machines.release(node.machine)

    # Processes

    def configure(self, node: Node) -> None:
        """Update the command line and the log file for a node's next start."""
        program = [sys.executable, str(node.release / WORKLOADS[self.name].main_file)]
        node.process.log = self.directory / f"node{node.machine}.log"
        directory = str(self.working_directory(node))
        node.process.argv = [OWN_SESSION, "env", "-C", directory, *program, *self.flags(node)]

    def start(self, *nodes: Node) -> None:
        """Start nodes without waiting for them."""
        for node in nodes:
            self.configure(node)
            self._note("start", node)
            node.process.start()

    async def stop(self, *nodes: Node) -> None:
        """Stop nodes with SIGTERM, and require a clean exit."""
        for node in nodes:
            self._note("stop", node)
        codes = await asyncio.gather(*(node.process.terminate() for node in nodes))
        assert not any(codes), f"{self.name} nodes exited with the codes {codes} after SIGTERM"

    def kill(self, *nodes: Node) -> None:
        """Kill nodes with SIGKILL."""
        for node in nodes:
            self._note("kill", node)
            node.process.kill()

    async def restart(self, node: Node) -> None:
        """Stop a node, start it with the current flags, and wait until it is ready."""
        await self.stop(node)
        self.start(node)
        await self.wait_ready(node)

    @contextmanager
    def slow_disks(self, delay_ms: int) -> Iterator[None]:
        """Delay every sync of every member during a block."""
        for node in self.nodes:
            self.machines.sync_delays.set(node.machine, delay_ms)
        yield
        for node in self.nodes:
            self.machines.sync_delays.set(node.machine, 0)

    def _note(self, action: str, node: Node) -> None:
        log = node.process.log.relative_to(self.workspace.root)
        self.workspace.timeline.note(f"{action} {node.id} at {node.address()} ({log})")

    # Commands and requests

    def client_environment(self) -> dict[str, str]:
        """Return the variables with which a client reaches the nodes directly."""
        urls = ",".join(node.url for node in self.nodes)
        return {self.variable("URL"): urls, self.variable("CA"): str(self.trust_file)}

    def operator_environment(self) -> dict[str, str]:
        """Return the variables of the operator's shell."""
        return {**self.client_environment(), self.variable("TOKEN"): self.admin_token}

    def variable(self, suffix: str) -> str:
        """Return the name of one of the service's environment variables."""
        return f"{LAYOUTS[self.name].package.upper()}_{suffix}"

    async def run(
        self, command: str, *, on: Node | None = None, stdin: str = "", exit_code: int | None = 0
    ) -> str:
        """Run a command as the operator, optionally in a node's directory. Return its output."""
        directory = self.directory if on is None else self.working_directory(on)
        return await self.workspace.run(
            command, directory, self.operator_environment(), stdin, exit_code
        )

    def connect(self, node: Node, headers: dict[str, str] | None = None) -> HttpClient:
        """Return a client that sends the operator's token, unless `headers` has another one."""
        headers = {"Authorization": f"Bearer {self.admin_token}", **(headers or {})}
        return self.machines.cluster.client(node.machine, headers)

    async def request(
        self,
        node: Node,
        method: str,
        path: str,
        body: object = None,
        headers: dict[str, str] | None = None,
    ) -> Outcome:
        """Send one request with the operator's token, unless `headers` has another one."""
        data = None if body is None else json.dumps(body).encode()
        async with self.connect(node, headers) as client:
            return await client.request(method, path, body=data)

    async def get(self, node: Node, path: str) -> Any:
        """Return a node's JSON response, or an empty dict if the request fails."""
        reply = await self.request(node, "GET", path)
        return reply.json if isinstance(reply, Reply) and reply.status == 200 else {}

    async def call(self, method: str, path: str, body: object = None) -> Any:
        """Send an idempotent request until the cluster is available, and require success."""

        async def attempt() -> Reply | None:
            reply = await self.request(self.nodes[0], method, path, body, {"X-Forward": "true"})
            return reply if isinstance(reply, Reply) and reply.status != 503 else None

        reply = await until(attempt, f"{self.name} to serve {path}", poll_s=POLL_S)
        assert reply.status < 300, f"{self.name}: {method} {path}: {reply.status} {reply.text}"
        return reply.json if reply.body else None

    # Waiting

    async def wait_ready(self, *nodes: Node) -> None:
        """Wait until `/readyz` succeeds on some nodes."""
        deadline_s = time.monotonic() + HEALTH_TIMEOUT_S
        while problem := await self._find_unready(nodes):
            assert time.monotonic() < deadline_s, problem
            await asyncio.sleep(POLL_S)

    async def wait_healthy(self, timeout_s: float = HEALTH_TIMEOUT_S) -> None:
        """Wait until all nodes are ready and the cluster can tolerate a failure."""
        deadline_s = time.monotonic() + timeout_s
        while problem := (
            await self._find_unready(self.all_nodes) or await self.find_missing_redundancy()
        ):
            assert time.monotonic() < deadline_s, f"{self.name} did not recover: {problem}"
            await asyncio.sleep(POLL_S)

    async def wait_safe_to_stop(self, node: Node) -> None:
        """Repeat `status --safe_to_stop` until it allows stopping a node."""
        deadline_s = time.monotonic() + HEALTH_TIMEOUT_S
        command = f"{self.command} status --json --safe_to_stop {node.url}"
        while (
            not (output := await self.run(command, exit_code=None)) or json.loads(output)["reasons"]
        ):
            assert time.monotonic() < deadline_s, f"{node.id} is not safe to stop: {output}"
            await asyncio.sleep(POLL_S)

    async def _find_unready(self, nodes: Iterable[Node]) -> str | None:
        for node in nodes:
            assert node.process.running, (
                f"{self.name} node {node.id} exited with code {node.process.returncode}:\n"
                f"{node.process.output()[-1500:]}"
            )
            reply = await self.request(node, "GET", "/readyz")
            if not isinstance(reply, Reply) or reply.status != 200:
                return f"{self.name} node {node.id} is not ready: {reply}"
        return None

    @asynccontextmanager
    async def expect_log(self, text: str, nodes: Iterable[Node]) -> AsyncIterator[None]:
        """Wait at the end of a block until each node has logged `text` since the block began."""
        counts = {node: node.process.output().count(text) for node in nodes}
        yield
        await until(
            lambda: all(node.process.output().count(text) > counts[node] for node in counts),
            f"the {self.name} nodes to log {text!r}",
            poll_s=POLL_S,
        )
