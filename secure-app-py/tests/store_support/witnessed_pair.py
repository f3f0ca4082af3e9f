"""A real pair with a witness, for tests of automatic failover."""

import sys
from pathlib import Path
from typing import Any

from store_support.cluster import ADMIN, DEADLINE_S, MAIN, StoreCluster
from testkit.cluster import NodeView, Reply, until

WITNESS = 2  # The witness's index in the cluster. The nodes are 0 and 1.


class WitnessedPair(StoreCluster):
    """Two nodes and a witness. They count as started when a failover would succeed."""

    status_timeout_s = 1

    async def start_all(self, timeout_s: float = DEADLINE_S) -> None:
        """Start all three processes, and wait until the pair is ready for a failover."""
        await super().start_all(timeout_s)
        await self.wait_failover_ready()

    async def wait_failover_ready(self) -> int:
        """Wait until both nodes are ready for a failover, and return the primary's index."""
        roles: list[str] = []

        async def is_ready() -> bool:
            statuses = [await self.status(index) for index in (0, 1)]
            roles[:] = [status.get("role", "") for status in statuses]
            return sorted(roles) == ["primary", "replica"] and all(
                status["witness"]["failover_ready"] for status in statuses
            )

        await until(is_ready)
        return roles.index("primary")

    async def wait_write(self, index: int, key: str, value: Any) -> None:
        """Repeat a write at one node until it is acknowledged."""

        async def is_acknowledged() -> bool:
            async with self.client(index) as client:
                reply = await client.post("/set", {"key": key, "value": value}, timeout_s=3)
            return isinstance(reply, Reply) and reply.status == 200

        await until(is_acknowledged)


def make_witnessed_pair(root: Path, *flags: str, namespaces: bool = False) -> WitnessedPair:
    """Configure nodeA as the primary, nodeB as its replica, and a witness.

    `flags` are added for both nodes. Network faults require `namespaces`.
    """

    def argv(view: NodeView) -> list[str]:
        command = [sys.executable, str(MAIN)]
        common = [f"--addr={view.bind()}", f"--data_dir={view.data_dir}"]
        if view.index == WITNESS:
            return [*command, "witness", *common]
        command += [f"--id=node{'AB'[view.index]}", f"--witness=https://{view.real(WITNESS)}"]
        if view.index == 0:
            command.append(f"--replica=https://{view.real(1)}")
        return [*command, *common, *flags]

    return WitnessedPair(
        argv,
        3,
        root=root,
        cwd=root,
        scheme="https",
        headers=ADMIN,
        env={"CLUSTER_SECRET": ""},
        namespaces=namespaces,
    )
