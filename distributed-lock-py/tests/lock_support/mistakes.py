"""The lock manager's part of `testkit.mistakes`. Each value is a held lock below its key."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Set
from pathlib import Path
from random import Random
from typing import Any

from click.testing import CliRunner

from lock_manager.cli.main import main
from lock_manager.cli.quorums import find_quorums
from lock_manager.vendor.nodekit.lifecycle.safe_to_stop import find_obstacles
from lock_support.simulated_cluster import HTTP_PORT, RAFT_PORT, SimulatedCluster, simulate
from testkit.mistakes.adapter import Adapter, Layout
from testkit.mistakes.steps import Nodes, Scenario
from testkit.sim.machines import Machine

UNAVAILABLE = (0, 307, 503)


def doctor(machine: Machine, *options: str) -> Any:
    arguments = ["doctor", f"--data_dir={machine.directory}", *options]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


async def add_member(cluster: SimulatedCluster, machine: Machine) -> None:
    await cluster.call("/admin/members", _addition(cluster, machine))


def _addition(cluster: SimulatedCluster, machine: Machine) -> dict[str, str]:
    host = cluster.host(machine)
    addresses = {"raft_addr": f"{host}:{RAFT_PORT}", "http_addr": f"{host}:{HTTP_PORT}"}
    return {"action": "add", "id": machine.name, **addresses}


async def is_safe_to_stop(cluster: SimulatedCluster, machine: Machine) -> bool:
    status, body = await cluster.request(machine, "/nodes")
    return status == 200 and not find_obstacles(machine.name, body["nodes"], find_quorums)


class LockAdapter(Adapter):
    layouts = {  # noqa: RUF012 - a class variable of the base class
        "one": Layout(1, copies=1),
        "three": Layout(3, copies=2, weight=5),
        "grown": Layout(3, copies=2, weight=2),  # The first node's flags list no other node.
        "five": Layout(5, copies=3, weight=2),
    }
    file_patterns = ("raft.sqlite3", "raft.sqlite3*", "raft.sqlite3-wal", "commits", "*.json")
    special_steps = ("interrupted join", "removed member", "new leader")
    keys = ("key0", "key1", "key2", "key3")
    overwrites = False
    has_independent_files = True
    # A replicated log is usable only up to its first damaged entry.
    min_salvaged_share = 0

    def __init__(self, scenario: Scenario, cluster: SimulatedCluster) -> None:
        super().__init__(scenario, list(cluster.machines))
        self.cluster = cluster
        self._is_grown = scenario.layout == "grown"
        cluster.expected_error = ""
        cluster.advertises_raft_addr = True
        cluster.flags += ["--require_prepared_dir"] * scenario.is_prepared

    @classmethod
    def simulate(
        cls, scenario: Scenario, root: Path, script: Callable[[Adapter], Awaitable[None]]
    ) -> None:
        async def run(cluster: SimulatedCluster) -> None:
            await script(cls(scenario, cluster))

        simulate(root, Random(scenario.seed), run, cls.layouts[scenario.layout].size)

    async def form_cluster(self) -> None:
        first, *others = self.machines
        self.removed_nodes.clear()
        if self._is_grown:
            self.cluster.peer_counts[first.name] = 1
            self.cluster.joiners = {machine.name for machine in others}
        await super().form_cluster()
        for machine in others if self._is_grown else ():
            await add_member(self.cluster, machine)

    async def find_unready_reason(self, machine: Machine) -> object:
        status, body = await self.cluster.request(machine, "/readyz")
        return None if status == 200 else body or ("no response", self.cluster.refusals[-1:])

    async def _call(self, machine: Machine, path: str, body: object = None) -> tuple[int, Any]:
        return await self.cluster.request(machine, path, body, forward=True)

    async def write(self, machine: Machine, key: str, value: str) -> bool:
        request = {"lock_name": f"{key}/{value}", "client_id": "client"}
        status, body = await self._call(machine, "/acquire", request)
        assert status in (200, *UNAVAILABLE), (status, body)
        return status == 200

    async def read(self, machine: Machine, key: str) -> list[str] | None:
        status, body = await self._call(machine, "/locks")
        if status in UNAVAILABLE:
            return None
        assert status == 200, (status, body)
        names = [lock["lock_name"].partition("/") for lock in body["locks"]]
        return [value for prefix, _, value in names if prefix == key]

    def can_bootstrap(self, nodes: Set[int]) -> bool:
        return 0 in nodes if self._is_grown else super().can_bootstrap(nodes)

    def may_serve(self, nodes: Set[int]) -> bool:
        return (self._is_grown and 0 in nodes) or super().may_serve(nodes)

    async def prepare(self, machine: Machine) -> None:
        assert doctor(machine, "--prepare", machine.name).exit_code == 0

    async def is_safe_to_stop(self, machine: Machine) -> bool:
        return await is_safe_to_stop(self.cluster, machine)

    async def apply_remedies(self) -> None:
        """Write the `identity.json` that a node without known peers has printed."""
        for machine in self.machines:
            instruction = rf"{machine.name}-\d+.identity.json with a file that contains ({{.*}})"
            refusal = "".join(self.cluster.refusals[-1:])
            if machine.process is None and (match := re.search(instruction, refusal)):
                (machine.directory / "identity.json").write_text(match[1], "utf-8")

    async def accept_data_loss(self) -> None:
        """Recover on the intact node with the longest log. Without one, salvage or start anew."""
        statuses = {each: (await self._call(each, "/status"))[1] for each in self.machines}
        intact = [
            machine
            for machine, status in statuses.items()
            if status.get("last_index") and not status["repair"]
        ]
        if intact:
            best = max(intact, key=lambda machine: statuses[machine]["last_index"])
            lost = [peer["id"] for peer in statuses[best]["peers"] if not peer["connected"]]
            if (await self.cluster.request(best, "/admin/recover", {"lost": lost}))[0] == 200:
                for machine in self.machines:
                    if machine.name in lost:
                        await add_member(self.cluster, machine)
            return
        for machine in self.machines:
            machine.kill()
        if all([doctor(machine, "--accept_data_loss").exit_code for machine in self.machines]):  # noqa: C419 - every node
            await self._start_anew()

    async def _start_anew(self) -> None:
        for machine in self.machines:
            paths = list(machine.directory.glob("*"))
            (machine.directory / "moved").mkdir(parents=True)
            for path in paths:
                path.rename(machine.directory / "moved" / path.name)
            if self.scenario.is_prepared:
                await self.prepare(machine)
        await self.form_cluster()

    def create_clone(self, machine: Machine) -> Machine:
        return self.cluster.create_clone(machine)

    async def apply_special(self, name: str, nodes: Nodes) -> None:
        machine = self.machines[nodes[0]]
        if name == "new leader":
            await self._call(machine, "/admin/transfer", {"target": machine.name})
        elif name == "interrupted join":
            addresses = {"raft_addr": "10.0.2.1:7000", "http_addr": "10.0.2.1:8000"}
            await self._call(machine, "/admin/members", {"action": "add", "id": "new", **addresses})
        elif len(self.machines) > 1:
            removal = {"action": "remove", "id": machine.name}
            if (await self._call(machine, "/admin/members", removal))[0] in (200, *UNAVAILABLE):
                self.removed_nodes.add(nodes[0])
        await asyncio.sleep(0.2)

    async def undo_special(self, name: str, nodes: Nodes) -> bool:
        if name == "new leader":
            return True
        is_join, machine = name == "interrupted join", self.machines[nodes[0]]
        change = {"action": "remove", "id": "new"} if is_join else _addition(self.cluster, machine)
        for member in self.machines:
            status, body = await self._call(member, "/admin/members", change)
            if status == 200 or body.get("error") in ("Not a member", "Already a member"):
                if not is_join:
                    self.removed_nodes.discard(nodes[0])
                return True
        return False
