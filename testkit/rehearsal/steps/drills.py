"""Faults that last until Prometheus fires the alerts of deploy/alerts.yml.

The rules wait for up to a minute, so each drill affects all services at the same time.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import AsyncExitStack
from random import Random
from typing import Final

from testkit.fault_table.disk_faults import DISK_FAULTS
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import (
    DISK_RECOVERY_TIMEOUT_S,
    choose_target,
    delete_damaged_files,
)
from testkit.rehearsal.steps.step import steps

ALERT_TIMEOUT_S: Final = 150.0
AUDIT_SPACE_BYTES: Final = 6 << 20

Alerts = set[tuple[str, str]]  # The name and the job of each alert.


async def _wait_for(production: Production, alerts: Alerts, *, firing: bool) -> None:
    deadline_s, verb = time.monotonic() + ALERT_TIMEOUT_S, "fire" if firing else "end"
    while True:
        current = await production.prometheus.firing()
        if not (remaining := alerts - current if firing else alerts & current):
            break
        assert time.monotonic() < deadline_s, f"these alerts did not {verb}: {sorted(remaining)}"
        await asyncio.sleep(1)
    production.timeline.note(f"these alerts {verb}: {sorted({name for name, _ in alerts})}")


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
    store = production.store
    victims: dict[Service, list[Node]] = {store: [store.witness, await store.main_node()]}
    victims |= {
        service: rng.sample(service.nodes, 2) for service in production.quorum_services.values()
    }
    async with AsyncExitStack() as downtimes:
        for service, nodes in victims.items():
            await downtimes.enter_async_context(production.downtime(service))
            service.kill(*nodes)
        await _wait_for(production, alerts, firing=True)
        for service, nodes in victims.items():
            service.start(*nodes)
    await _wait_for(production, alerts, firing=False)


async def stop_nodes(production: Production, rng: Random) -> None:
    """Stop one node of each service."""
    alerts = _for_all_jobs(production, "NodeDown") | {("SecureStoreDegraded", "secure-store")}
    victims = {service: rng.choice(service.nodes) for service in production.services.values()}
    for service, node in victims.items():
        await service.stop(node)
    await _wait_for(production, alerts, firing=True)
    for service, node in victims.items():
        service.start(node)
        await service.wait_healthy()
    await _wait_for(production, alerts, firing=False)


async def fill_disks(production: Production, rng: Random) -> None:
    """Fill one disk of each service."""
    alerts, fault = _for_all_jobs(production, "DiskSlowOrFull"), DISK_FAULTS["full"]
    async with AsyncExitStack() as faults:
        # With no space for its audit log, a store node rejects scrapes, and NodeDown fires instead.
        filler = (await production.store.main_node()).data_dir / "filler"
        filler.write_bytes(bytes(shutil.disk_usage(filler.parent).free - AUDIT_SPACE_BYTES))
        faults.callback(filler.unlink)
        service: Service
        for service in production.quorum_services.values():
            await faults.enter_async_context(fault.apply(await choose_target(service, fault, rng)))
        await _wait_for(production, alerts, firing=True)
    for service in production.services.values():
        await service.wait_healthy(DISK_RECOVERY_TIMEOUT_S)
    await _wait_for(production, alerts, firing=False)


async def delete_data_files(production: Production, rng: Random) -> None:
    """Restart one node of each service without its data files, and let it repair itself."""
    fault = DISK_FAULTS["missing"]
    for service in production.services.values():
        async with fault.apply(await choose_target(service, fault, rng)):
            await service.wait_healthy()
    await _wait_for(production, _for_all_jobs(production, "DiskDamageFound"), firing=True)
    for service in production.services.values():
        delete_damaged_files(service)


async def let_certificates_age(production: Production, rng: Random) -> None:
    """Install certificates that expire tomorrow, and renew them after the alerts."""
    services = production.quorum_services.values()
    names = ("CertificateExpiresSoon", "CertificateExpiryImminent")
    alerts = {(name, service.command) for name in names for service in services}
    for days in (1, 825):
        for service in services:
            await service.issue_certificate(days)
        await _wait_for(production, alerts, firing=days == 1)


async def abandon_message(production: Production, rng: Random) -> None:
    """Reject a message until it becomes a dead letter."""
    queue = production.queue
    await production.prometheus.wait_for_scrapes()  # An increase needs an earlier sample.
    await queue.call("PUT", "/queues/refunds", {"max_deliveries": 1})
    await queue.call("POST", "/produce", {"queue": "refunds", "body": "unreadable"})
    while message := await queue.call("GET", "/consume?queue=refunds&wait_ms=1000"):
        await queue.call("POST", "/nack", {"message_id": message["id"], "delay_ms": 0})
    await _wait_for(production, {("MessageQueueDeadLetters", queue.command)}, firing=True)


DRILLS: Final = [
    *steps("all", stop_nodes, let_certificates_age),
    *steps("queue", abandon_message),
    *steps("all", lose_quorums, fill_disks, delete_data_files, may_stop_celery=True),
]
