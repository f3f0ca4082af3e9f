"""Process faults, and the network and disk faults of `testkit.fault_table`."""

import asyncio
import shutil
import time
from collections.abc import Mapping
from functools import partial
from random import Random
from typing import Final

from testkit.cluster import until
from testkit.fault_table.disk_faults import DISK_FAULTS
from testkit.fault_table.faults import Fault, Target
from testkit.fault_table.network_faults import NETWORK_FAULTS
from testkit.fault_table.workloads import WORKLOADS
from testkit.rehearsal.checks.outages import FAILOVER_S, Interval
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S, Service
from testkit.rehearsal.production import Production
from testkit.rehearsal.shop import database
from testkit.rehearsal.steps import clocks
from testkit.rehearsal.steps.step import Step, steps, steps_for_each

SERVICES: Final = tuple(WORKLOADS)
# A cache node waits up to five minutes before it trusts a disk that has failed repeatedly.
DISK_RECOVERY_TIMEOUT_S: Final = 360.0


async def _endure(production: Production) -> None:
    """Keep a fault beyond the failover time, and until every page works despite it."""
    await asyncio.sleep(FAILOVER_S)
    await production.traffic.wait_for_success()
    production.timeline.note("the fault ends")


async def _choose_node(service: Service, rng: Random) -> Node:
    return rng.choice([await service.main_node(), rng.choice(service.all_nodes)])


async def kill_node(name: str, production: Production, rng: Random) -> None:
    """Kill a node, and start it again later."""
    service = production.services[name]
    node = await _choose_node(service, rng)
    service.kill(node)
    await _endure(production)
    service.start(node)


async def freeze_node(name: str, production: Production, rng: Random) -> None:
    """Suspend a node's process for a while."""
    node = await _choose_node(production.services[name], rng)
    production.timeline.note(f"freeze {node.id}")
    node.process.pause()
    await _endure(production)
    node.process.resume()


async def kill_all_nodes(name: str, production: Production, rng: Random) -> None:
    """Kill all nodes of a service, and start them again."""
    service = production.services[name]
    async with production.downtime(service):
        service.kill(*service.all_nodes)
        service.start(*service.all_nodes)


async def freeze_scheduler(production: Production, rng: Random) -> None:
    """Suspend the active scheduler until the other one has taken over."""
    application, start_s = production.application, time.monotonic()

    def last_job() -> database.Job:
        return database.read_jobs(application.database)[-1]

    # Right after a job is stored, the scheduler does not hold the database's lock.
    await until(lambda: last_job().end_s > start_s, "the next job")
    await asyncio.sleep(0.1)
    pid = last_job().pid
    process = next(item for item in application.processes.values() if item.pid == pid)
    process.pause()
    await until(lambda: last_job().pid != pid, "the other scheduler to take over", poll_s=POLL_S)
    process.resume()
    production.split_leadership.append(Interval(start_s, time.monotonic()))


async def choose_target(service: Service, fault: Fault, rng: Random) -> Target:
    """Choose the nodes for a row of the fault table."""
    main = await service.main_node()
    other = rng.choice([node for node in service.all_nodes if node is not main])
    victim = other if fault.disk == "other" else main
    service.workspace.timeline.note(f"{fault.title} (main: {main.id}, other: {other.id})")
    service.configure(victim)  # Some faults restart the node.
    machines, files = service.machines, WORKLOADS[service.name].data_files
    return Target(
        machines.cluster, main.machine, other.machine, victim.machine, machines.sync_delays, files
    )


def delete_damaged_files(service: Service) -> None:
    """Delete the files that a finished repair has set aside, as the manuals instruct."""
    for node in service.nodes:
        for pattern in ("damaged-*", "outdated"):
            for path in node.data_dir.glob(pattern):
                shutil.rmtree(path)


async def _inject(name: str, fault: Fault, production: Production, rng: Random) -> None:
    service = production.services[name]
    async with fault.apply(await choose_target(service, fault, rng)):
        await _endure(production)
    if fault.disk:
        await service.wait_healthy(DISK_RECOVERY_TIMEOUT_S)
        delete_damaged_files(service)


def _table_steps(kind: str, table: Mapping[str, Fault]) -> list[Step]:
    return [
        Step(name, f"{kind}-{row}", partial(_inject, name, fault), may_stop_celery=name == "queue")
        for name in SERVICES
        for row, fault in table.items()
        if row != "empty"  # Each service has a procedure for a lost disk.
    ]


FAULTS_BY_KIND: Final = {
    "process": [
        *steps_for_each(SERVICES, kill_node, freeze_node, kill_all_nodes, may_stop_celery=True),
        *steps("lock", freeze_scheduler),
    ],
    "network": _table_steps("network", NETWORK_FAULTS),
    "disk": _table_steps("disk", DISK_FAULTS),
    "clock": clocks.FAULTS,
}
