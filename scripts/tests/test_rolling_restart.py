"""The logs of real clusters that are restarted under traffic, as docs/upgrading.md describes."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

import pytest

from nodekit.peers.connections import STARTUP_GRACE_S
from testkit.cluster import until
from testkit.fault_table import outages, routine_cluster
from testkit.fault_table.routine_cluster import CLUSTER_TYPES, RoutineCluster
from testkit.fault_table.workloads import CLUSTER_SIZE, ROOT, WITNESS, WORKLOADS, Session, get_json
from testkit.preload import DATA_SETS

pytestmark = [pytest.mark.cluster, pytest.mark.full]

DOWNTIME_S = STARTUP_GRACE_S + 1.5  # A crash causes all of its warnings within this time.
# An overloaded machine causes real outages, which the nodes must log. A restart is repeated only
# if a node has reported a pause or a slow disk.
OVERLOAD_WARNING = re.compile(r"this node did not run for|The disk that holds .* is hung or slow")
MAX_ATTEMPTS = 3


class Pair(CLUSTER_TYPES["secure"]):
    """A store whose nodes do not use the witness."""

    def _flags(self, index: int) -> list[str]:
        flags = [flag for flag in super()._flags(index) if not flag.startswith("--witness")]
        return flags if index == WITNESS else [*flags, "--replication=available"]

    async def wait_safe_to_stop(self, index: int) -> None:
        """Make a node the replica, because the primary is never safe to stop."""
        if await self.find_main() == index:
            replica = self.next_after(index)

            async def is_replicating() -> bool:
                status = await get_json(self.cluster, index, "/status")
                return status.get("link") == "live" and status["apart"] is None

            await until(is_replicating, "the replica to catch up")
            await super().wait_safe_to_stop(replica)
            await self.commands.run(f"promote --url {self.cluster.url(replica)}")
        await super().wait_safe_to_stop(index)


@asynccontextmanager
async def traffic(service: str, nodes: RoutineCluster) -> AsyncIterator[None]:
    workload, data = WORKLOADS[service], DATA_SETS[service](0.002)
    async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
        client = await cleanup.enter_async_context(workload.create_clients(nodes.cluster, ROOT)[0])
        await data.store(client)
        probes = await workload.create_probes(Session(nodes.cluster, 0, client, "a", cleanup), data)
        tasks = [group.create_task(probe.run()) for probe in probes]
        yield
        for task in tasks:
            task.cancel()


def watch_warnings(nodes: RoutineCluster) -> Callable[[], list[str]]:
    """Return a function that lists the warnings and errors that are logged from now on."""
    offsets = {node.log: node.log.stat().st_size for node in nodes.cluster.nodes[:CLUSTER_SIZE]}
    return lambda: [
        line
        for log, offset in offsets.items()
        for line in log.read_bytes()[offset:].decode(errors="replace").splitlines()
        if re.match(r"\S+ (WARNING|ERROR|CRITICAL) ", line) and "DEMO TOKENS" not in line
    ]


async def restart(nodes: RoutineCluster, index: int) -> list[str]:
    """Restart a node, and return the warnings until the next node is safe to stop."""
    warnings = watch_warnings(nodes)
    if index in nodes.members:
        await nodes.wait_safe_to_stop(index)
    await nodes.stop(index)
    await asyncio.sleep(DOWNTIME_S)
    nodes.start(index)
    await nodes.wait_safe_to_stop(nodes.next_after(index))
    return warnings()


@pytest.mark.parametrize("setup", ["lock", "queue", "cache", "secure", "pair"])
async def test_restarts_log_no_warning_but_a_crash_does(
    setup: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "PAUSE_S", 0.2)
    monkeypatch.setattr(routine_cluster, "POLL_S", 1.0)
    service = "secure" if setup == "pair" else setup
    nodes = CLUSTER_TYPES.get(setup, Pair)(WORKLOADS[service], tmp_path, ROOT)
    with closing(nodes.cluster):
        await nodes.start_all()
        async with traffic(service, nodes):
            for role in ("other", "main", "witness") if setup == "secure" else ("other", "main"):
                for _ in range(MAX_ATTEMPTS):
                    main = await nodes.find_main()  # An attempt can change the roles.
                    indexes = {"main": main, "other": nodes.next_after(main), "witness": WITNESS}
                    warnings = await restart(nodes, indexes[role])
                    if not any(map(OVERLOAD_WARNING.search, warnings)):
                        break
                assert not warnings, "\n".join(warnings)
        crash_warnings = watch_warnings(nodes)
        nodes.kill(main)
        await until(crash_warnings, "a warning about the crash")
        if service == "queue":  # This warning also covers a node that is restarted within seconds.
            await until(lambda: "stopped responding" in str(crash_warnings()), "the early warning")
