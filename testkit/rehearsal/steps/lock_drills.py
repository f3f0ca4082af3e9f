"""Drills that provoke alerts on the lock manager."""

import resource
from contextlib import AsyncExitStack
from random import Random
from typing import Final

from testkit.rehearsal.checks.access import require_status
from testkit.rehearsal.deployment.prometheus import shortened
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps

SLOW_SYNC_MS: Final = 260  # Just above the threshold of LockManagerSlowCommits.
DESCRIPTOR_LIMIT: Final = 200


async def crash_leader_repeatedly(production: Production, rng: Random) -> None:
    """Kill the same node four times, each time while it is the leader."""
    lock, node = production.lock, rng.choice(production.lock.nodes)
    for _ in range(4):
        if await lock.main_node() is not node:
            await lock.run(f"lock-manager transfer {node.id}")
        await production.prometheus.wait_for_scrapes()  # Prometheus must see every start time.
        lock.kill(node)
        await lock.main_node()
        lock.start(node)
        await lock.wait_healthy()
    names = ("NodeRestarting", "LockManagerLeaderChanges")
    await production.prometheus.wait_for({(name, lock.command) for name in names})


async def slow_down_commits(production: Production, rng: Random) -> None:
    """Delay the syncs of all nodes, so that a transfer of leadership cannot help."""
    lock = production.lock
    with lock.slow_disks(SLOW_SYNC_MS):
        await production.prometheus.wait_for({(shortened("LockManagerSlowCommits"), lock.command)})


async def leak_connections(production: Production, rng: Random) -> None:
    """Lower a node's limit on file descriptors, and occupy half of them with idle clients."""
    lock, node = production.lock, rng.choice(production.lock.nodes)
    limits = resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (DESCRIPTOR_LIMIT, limits[1]))
    alerts = {(shortened("FileDescriptorsLow"), lock.command)}
    async with AsyncExitStack() as clients:
        for _ in range(DESCRIPTOR_LIMIT // 2):
            client = await clients.enter_async_context(lock.connect(node))
            require_status(await client.get("/status"), 200, "a new client")
        await production.prometheus.wait_for(alerts)
    await production.prometheus.wait_for(alerts, firing=False)
    resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, limits)


DRILLS: Final = steps("lock", crash_leader_repeatedly, slow_down_commits, leak_connections)
