"""Faults that last until Prometheus fires the alerts of deploy/alerts.yml.

The rules wait for up to a minute, so each drill affects all services at the same time.
"""

import asyncio
import shutil
from contextlib import AsyncExitStack
from random import Random
from typing import Final

from testkit.fault_table.disk_faults import DISK_FAULTS
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.prometheus import Alerts, shortened
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import (
    DISK_RECOVERY_TIMEOUT_S,
    choose_target,
    delete_damaged_files,
)
from testkit.rehearsal.steps.step import steps

# The rules for quorums wait for 30 s, in addition to the scrapes and the restart.
DRILL_DOWNTIME_S: Final = 90.0
AUDIT_SPACE_BYTES: Final = 6 << 20


def _for_all_jobs(production: Production, *names: str) -> Alerts:
    return {(name, service.command) for name in names for service in production.services.values()}


async def lose_quorums(production: Production, rng: Random) -> None:
    """Kill two of the three processes of each service."""
    alerts = {
        ("LockManagerQuorumLost", "lock-manager"),
        ("LockManagerWithoutLeader", "lock-manager"),
        ("MessageQueueQuorumLost", "message-queue"),
        ("CacheQuorumLost", "mesi-cache"),
        ("SecureStoreWithoutPrimary", "secure-store"),
    }
    side_effects = {
        (shortened(name), service.command)
        for name in ("NodeNotReady", "NoNodeReady")
        for service in production.quorum_services.values()
    }
    side_effects |= {
        (shortened("CacheBackupsOutOfSync"), "mesi-cache"),
        (shortened("SecureStoreReplicaDisconnected"), "secure-store"),
    }
    store = production.store
    victims: dict[Service, list[Node]] = {store: [store.witness, await store.main_node()]}
    victims |= {
        service: rng.sample(service.nodes, 2) for service in production.quorum_services.values()
    }
    async with AsyncExitStack() as downtimes:
        for service, nodes in victims.items():
            await downtimes.enter_async_context(production.downtime(service, DRILL_DOWNTIME_S))
            service.kill(*nodes)
        await production.prometheus.wait_for(alerts | side_effects)
        for service, nodes in victims.items():
            service.start(*nodes)
    await production.prometheus.wait_for(alerts, firing=False)


async def stop_nodes(production: Production, rng: Random) -> None:
    """Stop one node of each service."""
    alerts = _for_all_jobs(production, "NodeDown") | {("SecureStoreDegraded", "secure-store")}
    alerts.add((shortened("SecureStoreCannotFailOver"), "secure-store"))
    # Earlier repairs and removals of members can keep these alerts firing after the drill.
    side_effects = {
        (shortened("NodeWarning"), "mesi-cache"),
        (shortened("NodeWarning"), "secure-store"),
        (shortened("CachePeersAway"), "mesi-cache"),
    }
    victims = {service: rng.choice(service.nodes) for service in production.services.values()}
    for service, node in victims.items():
        await service.stop(node)
    await production.prometheus.wait_for(alerts | side_effects)
    for service, node in victims.items():
        service.start(node)
        await service.wait_healthy()
    await production.prometheus.wait_for(alerts, firing=False)


async def fill_disks(production: Production, rng: Random) -> None:
    """Fill one disk of each service."""
    alerts = _for_all_jobs(production, "DiskSlowOrFull", shortened("DiskSpaceLow"))
    fault = DISK_FAULTS["full"]
    async with AsyncExitStack() as faults:
        # With no space for its audit log, a store node rejects scrapes, and NodeDown fires instead.
        filler = (await production.store.main_node()).data_dir / "filler"
        size = shutil.disk_usage(filler.parent).free - AUDIT_SPACE_BYTES
        await asyncio.to_thread(filler.write_bytes, bytes(size))
        faults.callback(filler.unlink)
        service: Service
        for service in production.quorum_services.values():
            await faults.enter_async_context(fault.apply(await choose_target(service, fault, rng)))
        await production.prometheus.wait_for(alerts)
    for service in production.services.values():
        await service.wait_healthy(DISK_RECOVERY_TIMEOUT_S)
    await production.prometheus.wait_for(alerts, firing=False)


async def delete_data_files(production: Production, rng: Random) -> None:
    """Restart one node of each service without its data files, and let it repair itself."""
    fault = DISK_FAULTS["missing"]
    for service in production.services.values():
        async with fault.apply(await choose_target(service, fault, rng)):
            await service.wait_healthy()
    await production.prometheus.wait_for(_for_all_jobs(production, "DiskDamageFound"))
    for service in production.services.values():
        delete_damaged_files(service)


async def block_repairs(production: Production, rng: Random) -> None:
    """Restart nodes without their data files while the peers that have the data are down."""
    services, fault = production.quorum_services.values(), DISK_FAULTS["missing"]
    alerts = {(shortened("RepairUnfinished"), service.command) for service in services}
    async with AsyncExitStack() as stack:
        for service in services:
            target = await choose_target(service, fault, rng)
            await stack.enter_async_context(production.downtime(service, DRILL_DOWNTIME_S))
            service.kill(*service.nodes)
            await stack.enter_async_context(fault.apply(target))
        await production.prometheus.wait_for(alerts)
        for service in services:
            service.start(*(node for node in service.nodes if not node.process.running))
    for service in services:
        await service.wait_healthy()
        delete_damaged_files(service)
    await production.prometheus.wait_for(alerts, firing=False)


async def let_certificates_age(production: Production, rng: Random) -> None:
    """Install certificates that expire tomorrow, and renew them after the alerts."""
    services = production.quorum_services.values()
    names = ("CertificateExpiresSoon", "CertificateExpiryImminent")
    alerts = {(name, service.command) for name in names for service in services}
    for days in (1, 825):
        for service in services:
            await service.issue_certificate(days)
        await production.prometheus.wait_for(alerts, firing=days == 1)


DRILLS: Final = [
    *steps("all", stop_nodes, let_certificates_age),
    *steps("all", lose_quorums, fill_disks, delete_data_files, block_repairs, may_stop_celery=True),
]
