"""The cache's adapter for `testkit.mistakes`."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Set
from pathlib import Path
from typing import ClassVar

from click.testing import CliRunner, Result

from cache_support.simulated_disks import Host
from cache_support.simulated_servers import ADMIN_TOKEN, Servers, simulate
from mesi_cache.cli.main import main
from mesi_cache.cli.quorums import fetch_nodes, find_quorums
from mesi_cache.storage.integrity import examination  # noqa: F401 - to be simulated
from mesi_cache.vendor.nodekit.lifecycle.safe_to_stop import find_obstacles
from testkit.mistakes.adapter import Adapter, Layout
from testkit.mistakes.steps import Nodes, Scenario


def run_doctor(host: Host, *options: str) -> Result:
    arguments = ["doctor", f"--data_dir={host.directory}", *options]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


async def find_stop_obstacles(cluster: Servers, host: Host) -> list[str]:
    """Return what `status --safe_to_stop` would print, without its own event loop."""
    nodes = await fetch_nodes(list(map(cluster.url, cluster.members)), ADMIN_TOKEN, None)
    return find_obstacles(cluster.url(host), nodes, find_quorums)


class CacheAdapter(Adapter):
    """Standalone nodes with SQLite as their store."""

    layouts: ClassVar = {
        "one": Layout(1, copies=1),
        "two": Layout(2, copies=1),
        "three without backups": Layout(3, copies=1),
        "three": Layout(3, copies=2, weight=6),
        "five": Layout(5, copies=2, weight=2),
    }
    file_patterns = ("*", "*.json", "*.bin", "log-*.bin", "memory.db", "memory.db*")
    special_steps = ("wrong store path", "wrong kind of store", "failed join")
    superseding_steps = ("wrong store path",)
    keys = tuple(f"key{number}" for number in range(10))
    has_sole_holders = True
    min_salvaged_share = 0.0  # One page holds all these keys. test_node_lifecycle.py has more.

    def __init__(self, scenario: Scenario, cluster: Servers) -> None:
        layout = self.layouts[scenario.layout]
        flags = ["--copies=1"] * (layout.copies == 1)
        cluster.create(layout.size, *flags, *["--require_prepared_dir"] * scenario.is_prepared)
        cluster.expects_refusals = True
        cluster.expected_errors = ("was deleted or replaced", "halted after a fatal error")
        super().__init__(scenario, list(cluster.members))
        self.cluster = cluster

    @classmethod
    def simulate(
        cls, scenario: Scenario, root: Path, script: Callable[[Adapter], Awaitable[None]]
    ) -> None:
        async def run(cluster: Servers) -> None:
            await script(cls(scenario, cluster))

        simulate(root, run, scenario.seed)

    async def form_cluster(self) -> None:
        self.cluster.host_flags.clear()
        await super().form_cluster()

    # --- Clients ---

    async def find_unready_reason(self, machine: Host) -> object:
        """Count a warning about other members' keys too, although the node stays ready."""
        status, body = await self.cluster.request(machine, "/readyz")
        warnings = " ".join(body.get("warnings", ()))
        is_limited = "keys are unavailable" in warnings or "no key is served" in warnings
        refusals = [text for text in self.cluster.refusals if f"{machine.name}-" in text]
        return (status, body or refusals[-1:]) if status != 200 or is_limited else None

    async def write(self, machine: Host, key: str, value: str) -> bool:
        status, body = await self.cluster.request(machine, "/write", {"key": key, "value": value})
        assert status in (0, 200, 503), (status, body)
        return status == 200

    async def read(self, machine: Host, key: str) -> Collection[str] | None:
        status, body = await self.cluster.request(machine, f"/read?key={key}")
        assert status in (0, 200, 404, 503), (status, body)
        return {200: [body.get("value")], 404: []}.get(status)

    # --- The service's rules ---

    def can_bootstrap(self, nodes: Set[int]) -> bool:
        return self.may_serve(nodes)

    def may_serve(self, nodes: Set[int]) -> bool:
        return bool(nodes) if self.layout.copies == 1 else super().may_serve(nodes)

    def may_serve_new_cluster(self, nodes: Set[int]) -> bool:
        return bool(nodes)  # It has no backups yet, so each home serves without a lease.

    def must_serve(self, nodes: Set[int]) -> bool:
        return len(nodes) > self.layout.size - self.layout.copies

    # --- The operator's tools ---

    async def prepare(self, machine: Host) -> None:
        result = run_doctor(machine, f"--prepare={machine.name}")
        assert result.exit_code == 0, result.output

    async def accept_data_loss(self) -> None:
        reasons = {host: await self.find_unready_reason(host) for host in self.machines}
        # A node that has intact data and only waits for the others names no problem of its own.
        remedy = re.compile(r"--accept_data_loss|\. Several members lack")
        hosts = [host for host, reason in reasons.items() if remedy.search(str(reason))]
        await self.cluster.stop(*hosts)
        for host in hosts:
            result = run_doctor(host, "--accept_data_loss")
            assert result.exit_code == 0, result.output

    async def is_safe_to_stop(self, machine: Host) -> bool:
        return not await find_stop_obstacles(self.cluster, machine)

    # --- Mistakes ---

    def create_clone(self, machine: Host) -> Host:
        return self.cluster.clone(machine)

    async def apply_special(self, name: str, nodes: Nodes) -> None:
        cluster, hosts = self.cluster, [self.machines[node] for node in nodes]
        if name == "failed join":
            await self._fail_join()
        else:
            store = "sqlite:{data_dir}/other.db" if name == "wrong store path" else "memory"
            await cluster.stop(*hosts)
            cluster.host_flags |= {host: [f"--store={store}"] for host in hosts}

    async def _fail_join(self) -> None:
        """Lose a joining node before it has stored a key, and cancel the join."""
        cluster = self.cluster
        if any([await self.find_unready_reason(host) for host in self.machines]):
            return
        joiner = cluster.join()
        await self.prepare(joiner)
        joiner.sync_s = 0.15
        cluster.members.remove(joiner)

        async def is_unchanged() -> bool:
            return not (await cluster.get(self.machines[0], "/members"))["change"]

        async def cancel() -> object:
            request = {"addr": cluster.url(joiner), "lost": True}
            status, body = await cluster.request(self.machines[0], "/admin/leave", request)
            return status != 202 and body

        await cluster.until(is_unchanged)
        joiner.erase()
        await asyncio.sleep(1)
        await cluster.until(cancel)
        await cluster.until_healthy()

    async def undo_special(self, name: str, nodes: Nodes) -> bool:
        if name != "failed join":
            hosts = [self.machines[node] for node in nodes]
            await self.cluster.stop(*hosts)
            for host in hosts:
                self.cluster.host_flags.pop(host, None)
        return True
