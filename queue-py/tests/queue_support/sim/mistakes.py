"""The queue's part of `testkit.mistakes`. Each key is a queue, and each value is a message."""

import asyncio
from collections.abc import Awaitable, Callable, Set
from functools import partial
from pathlib import Path

from click.testing import CliRunner, Result

from message_queue.cli.main import main
from message_queue.cli.quorums import find_quorums
from message_queue.vendor.nodekit.lifecycle.safe_to_stop import find_obstacles
from queue_support.sim.servers import Server, ServerCluster, keep_inodes, simulate
from testkit.mistakes.adapter import Adapter, Layout
from testkit.mistakes.steps import Nodes, Scenario

UNAVAILABLE = (0, 503)


def run_doctor(machine: Server, *options: str) -> Result:
    arguments = ["doctor", f"--data_dir={machine.directory}", *options]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


class QueueAdapter(Adapter):
    layouts = {  # noqa: RUF012 - a class variable of the base class
        "one": Layout(1, copies=1, weight=2),
        "two": Layout(2, copies=2),
        "three": Layout(3, copies=2, weight=6),
        "five": Layout(5, copies=2),
    }
    file_patterns = ("log/segment-*.log", "log/segment-00000001.log", "log/*", "*.json")
    special_steps = ("interrupted join",)
    anchor_name = "anchor"
    overwrites = False
    has_independent_files = True
    merges_replicas = True

    def __init__(self, scenario: Scenario, cluster: ServerCluster) -> None:
        super().__init__(scenario, cluster.servers[: cluster.size])
        self.cluster = cluster
        self._joiner = cluster.servers[cluster.size]
        cluster.expected_errors.append("")
        cluster.expected_refusal = ""
        cluster.flags += ["--require_prepared_dir"] * scenario.is_prepared

    @classmethod
    def simulate(
        cls, scenario: Scenario, root: Path, script: Callable[[Adapter], Awaitable[None]]
    ) -> None:
        async def run(cluster: ServerCluster) -> None:
            await script(cls(scenario, cluster))

        size = cls.layouts[scenario.layout].size
        simulate(scenario.seed, root, run, size=size, is_started=False)

    async def find_unready_reason(self, machine: Server) -> object:
        status, body = await self.cluster.request(machine, "GET", "/readyz")
        return None if status == 200 else body or machine.refusal

    async def write(self, machine: Server, key: str, value: str) -> bool:
        message = {"queue": key, "body": value}
        status, body = await self.cluster.request(machine, "POST", "/produce", message)
        assert status in (201, *UNAVAILABLE), (status, body)
        return status == 201

    async def read(self, machine: Server, key: str) -> list[str] | None:
        status, body = await self.cluster.request(machine, "GET", f"/queues/{key}/peek?max=100")
        if status in UNAVAILABLE:
            return None
        assert status in (200, 404), (status, body)
        return [message["body"] for message in body.get("messages", ())]

    def may_serve(self, nodes: Set[int]) -> bool:
        return len(nodes) >= self.layout.copies

    def must_serve(self, nodes: Set[int]) -> bool:
        # A partition has at most three replicas, however large the cluster is.
        return len(nodes) >= max(self.layout.copies, self.layout.size - 1)

    async def prepare(self, machine: Server) -> None:
        assert run_doctor(machine, f"--prepare={machine.name}").exit_code == 0

    async def apply_remedies(self) -> None:
        """Start a new cluster if a single node has no message left and waits for a lost joiner."""
        machine, *others = self.machines
        if others or self.find_values(machine.directory):
            return
        if f"has no link to {self._joiner.addr}" in str(await self.find_unready_reason(machine)):
            machine.erase()
            if self.scenario.is_prepared:
                await self.prepare(machine)

    async def accept_data_loss(self) -> None:
        for machine in self.machines:
            if "--accept_data_loss" in str(await self.find_unready_reason(machine)):
                machine.kill()
                result = run_doctor(machine, "--accept_data_loss")
                assert result.exit_code == 0, result.output

    async def reports_loss(self) -> bool:
        warnings = [await self.cluster.warnings(machine) for machine in self.machines]
        return "--accept_data_loss" in " ".join(warnings)

    async def is_safe_to_stop(self, machine: Server) -> bool:
        rows = (await self.cluster.call("GET", "/nodes", via=machine))["nodes"]
        ring = await self.cluster.call("GET", "/ring", via=machine)
        return not find_obstacles(machine.name, rows, partial(find_quorums, ring))

    def create_clone(self, machine: Server) -> Server:
        return self.cluster.create_clone(machine)

    async def apply_special(self, name: str, nodes: Nodes) -> None:
        """Start a new node, and lose its machine as soon as it has been admitted."""
        self._joiner.node = None
        self._joiner.start()
        for _ in range(200):
            if self._joiner.node is None:
                await asyncio.sleep(0.005)
        self._joiner.erase()

    async def undo_special(self, name: str, nodes: Nodes) -> bool:
        member, addr = self.machines[nodes[0]], self._joiner.addr
        await self.cluster.request(member, "POST", "/admin/leave", {"addr": addr})
        status, ring = await self.cluster.request(member, "GET", "/ring")
        is_settled = status == 200 and ring["change"] is None
        return is_settled and all(node["addr"] != addr for node in ring["nodes"])

    def keep_inodes(self, original: Path, copy: Path) -> None:
        keep_inodes(original, copy)
