"""A cluster on loopback that an operator restarts, repairs and extends as the manuals describe."""

import asyncio
import logging
import shutil
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Final

from testkit.cluster import Cluster, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fault_table.commands import Commands
from testkit.fault_table.workloads import CLUSTER_SIZE, WITNESS, Workload, get_json
from testkit.fixtures.services import LAYOUTS, TOKEN

SPARE: Final = CLUSTER_SIZE  # The index of the machine for a new member.
RECOVERY_TIMEOUT_S: Final = 120.0
POLL_S: Final = 0.2

log = logging.getLogger(__name__)


class RoutineCluster:
    """Three nodes of a service with default settings, and a spare machine.

    Attributes:
        cluster: The processes. The caller must close it.
        members: The indexes of the nodes that serve clients, whether or not they are running.
        commands: The service's command-line program.
    """

    def __init__(self, workload: Workload, root: Path, checkout: Path) -> None:
        layout = LAYOUTS[workload.service]
        self._program = [sys.executable, str(checkout / workload.main_file)]
        self.cluster = Cluster(
            lambda _: [],  # `start` sets the command line.
            SPARE + 1,
            root=root,
            cwd=root,
            scheme=layout.scheme,
            headers={"Authorization": f"Bearer {TOKEN}"} if layout.scheme == "https" else None,
        )
        self.cluster.prepare()
        self.members = list(range(len(layout.nodes)))
        self.commands = Commands(workload, root, self.urls, checkout)

    @property
    def urls(self) -> list[str]:
        """The URLs of the members."""
        return [self.cluster.url(index) for index in self.members]

    def _address(self, index: int) -> str:
        return self.cluster.views[index].bind()

    def _flags(self, index: int) -> list[str]:
        peers = ",".join(map(self._address, range(CLUSTER_SIZE)))
        return [f"--id=node{index}", f"--{'join' if index == SPARE else 'peers'}={peers}"]

    def install(self, main_file: Path) -> None:
        """Make each node run `main_file` from its next start on."""
        self._program = [sys.executable, str(main_file)]

    def start(self, index: int) -> None:
        """Start a node without waiting for it."""
        log.warning("start node %d", index)
        view = self.cluster.views[index]
        flags = [*self._flags(index), f"--addr={view.bind()}", f"--data_dir={view.data_dir}"]
        self.cluster.nodes[index].argv = [*self._program, *flags]
        self.cluster.start(index)

    async def start_all(self) -> None:
        """Bootstrap the cluster, and wait until it can lose a node."""
        for index in range(CLUSTER_SIZE):
            self.start(index)
        await asyncio.gather(*map(self.cluster.ready, range(CLUSTER_SIZE)))
        await self.wait_safe_to_stop(await self.find_main())

    async def stop(self, index: int) -> None:
        """Stop a node with SIGTERM, and require a clean exit."""
        log.warning("stop node %d", index)
        code = await self.cluster.nodes[index].terminate()
        assert code == 0, f"node {index} exited with code {code} after SIGTERM"

    def kill(self, index: int) -> None:
        """Kill a node with SIGKILL."""
        log.warning("kill node %d", index)
        self.cluster.kill(index)

    def replace_disk(self, index: int) -> None:
        """Give a stopped node an empty data directory."""
        shutil.rmtree(self.cluster.views[index].data_dir)

    async def add_member(self) -> None:
        """Start the spare node, and wait until it is a member."""
        self.start(SPARE)
        await self.commands.run(f"members add {self._address(SPARE)}")
        self.members.append(SPARE)
        self.commands.urls = self.urls

    async def find_main(self) -> int:
        """Return the node whose loss affects the clients most. In the cache, all are alike."""
        return 0

    def next_after(self, index: int) -> int:
        """Return the member that an operator would stop after the given one."""
        return next(member for member in self.members if member != index)

    async def wait_safe_to_stop(self, index: int) -> None:
        """Wait until all members are ready, and `status --safe_to_stop` allows stopping one."""
        for member in self.members:
            await self.cluster.ready(member, RECOVERY_TIMEOUT_S)
        deadline_s = time.monotonic() + RECOVERY_TIMEOUT_S * TIMEOUT_SCALE
        while True:
            code, output = await self.commands.attempt(f"status --safe_to_stop node{index}")
            if code == 0:
                log.warning("node %d is safe to stop", index)
                return
            assert time.monotonic() < deadline_s, output
            await asyncio.sleep(POLL_S)

    async def wait_settled(self) -> None:
        """Wait for any handover that follows a node's recovery."""


class _LockCluster(RoutineCluster):
    async def find_main(self) -> int:
        """Return the leader."""
        return await _find_member(self, "state", "LEADER")


class _QueueCluster(RoutineCluster):
    async def find_main(self) -> int:
        """Return the node that owns the most waiting messages."""
        counts = Counter[str]()
        for row in (await until(lambda: get_json(self.cluster, 0, "/queues")))["queues"]:
            counts[row["owner"]] += row["ready"]
        return max(self.members, key=lambda index: counts[self._address(index)])

    async def wait_settled(self) -> None:
        """Wait until each partition has returned to its preferred owner."""

        async def is_settled() -> bool:
            rows = (await get_json(self.cluster, 0, "/ring")).get("partitions")
            return bool(rows) and all(row["owner"] == row["replicas"][0] for row in rows)

        await until(is_settled, "the handovers", timeout_s=RECOVERY_TIMEOUT_S, poll_s=POLL_S)


class _StoreCluster(RoutineCluster):
    """A pair with a witness. See "Replace a store node" in docs/members.md."""

    _configured_primary = 0  # The node that starts with `--replica`.

    def _flags(self, index: int) -> list[str]:
        if index == WITNESS:
            return ["witness"]
        peer_role = "replica" if index == self._configured_primary else "primary"
        return [
            f"--id=node{index}",
            f"--{peer_role}={self.cluster.url(self.next_after(index))}",
            f"--witness={self.cluster.url(WITNESS)}",
        ]

    def replace_disk(self, index: int) -> None:
        """Erase a stopped node, and prepare its peer for the node's new audit key."""
        super().replace_disk(index)
        self._configured_primary = self.next_after(index)
        directory = self.cluster.views[self._configured_primary].data_dir
        (directory / f"audit/anchors-node{index}.jsonl").unlink(missing_ok=True)

    async def add_member(self) -> None:
        """Replace the replica with the spare node, and restart the primary with its address."""
        primary = self._configured_primary = await self.find_main()
        await self.stop(self.next_after(primary))
        self.members = [primary, SPARE]
        self.commands.urls = self.urls
        self.start(SPARE)
        await self.cluster.nodes[SPARE].wait_url(
            self.cluster.url(SPARE, "/healthz"), tls=self.cluster.tls
        )

        async def continues_alone() -> bool:
            return (await get_json(self.cluster, primary, "/replication")).get("in_step") is False

        await until(continues_alone, "the primary to continue alone")
        await self.stop(primary)
        self.start(primary)

    async def find_main(self) -> int:
        """Return the primary."""
        return await _find_member(self, "role", "primary")


async def _find_member(nodes: RoutineCluster, field: str, value: str) -> int:
    """Wait until a member's `/status` has the given value, and return the member's index."""

    async def find() -> list[int]:
        return [
            index
            for index in nodes.members
            if (await get_json(nodes.cluster, index, "/status")).get(field) == value
        ]

    return (await until(find, f"a node whose {field} is {value}"))[0]


CLUSTER_TYPES: Final = {
    "lock": _LockCluster,
    "queue": _QueueCluster,
    "cache": RoutineCluster,
    "secure": _StoreCluster,
}
