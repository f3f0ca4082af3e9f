"""The faults of the table, and one run of a workload under one fault."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from testkit.cluster import CLIENTS, Cluster, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fault_table.outages import Probe
from testkit.fault_table.workloads import WORKLOADS, Session

MIN_FAULT_S: Final = 6.0
# The fault lasts until every operation works again, but no longer than this.
MAX_FAULT_S: Final = 20.0 * TIMEOUT_SCALE


@dataclass(frozen=True, slots=True)
class Fault:
    """One row of the table. `inject` takes the cluster, the main node and another node."""

    title: str
    inject: Callable[[Cluster, int, int], None]


def _isolate_from_peers(cluster: Cluster, main: int, _: int) -> None:
    cluster.partition({main}, set(range(cluster.size)) - {main}, silent=True)


def _lose_packets(cluster: Cluster, *_: int) -> None:
    for source in (CLIENTS, *range(cluster.size)):
        cluster.lose_packets(source, percent=3, one_way=True)


FAULTS: Final = {
    "main": Fault("The main node vanishes", lambda cluster, main, _: cluster.blackhole(main)),
    "other": Fault("Another node vanishes", lambda cluster, _, other: cluster.blackhole(other)),
    "peers": Fault("The main node loses its peers, but not its clients", _isolate_from_peers),
    "link": Fault("One link between two nodes is cut", Cluster.blackhole),
    "clients": Fault(
        "Clients cannot reach the main node, but its peers can",
        lambda cluster, main, _: cluster.blackhole(CLIENTS, main),
    ),
    "loss": Fault("3% packet loss", _lose_packets),
}


@dataclass(frozen=True, slots=True)
class Run:
    """One experiment: a service, a fault, and the nodes that the fault involves."""

    service: str
    fault: str
    main: int
    other: int

    def __str__(self) -> str:
        return f"{self.service}-{self.fault}-{self.main}-{self.other}"


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a run.

    Attributes:
        outage_s: The longest outage of any probe, or infinity if one did not recover.
        worst_probe: The name of that probe.
        errors: The distinct exceptions that the clients raised during the fault.
    """

    outage_s: float
    worst_probe: str
    errors: tuple[str, ...]


def execute(run: Run, directory: Path) -> Result:
    """Carry out a run. The logs of the nodes and clients go to a subdirectory of `directory`."""
    root = directory / str(run)
    root.mkdir(parents=True)
    with closing(logging.FileHandler(root / "clients.log", encoding="utf-8")) as handler:
        logging.basicConfig(format="%(asctime)s %(message)s", handlers=[handler], force=True)
        try:
            return asyncio.run(_execute(run, root))
        except AssertionError as error:  # The cluster did not start. Report the other runs anyway.
            return Result(float("inf"), "the setup", (str(error),))


async def _execute(run: Run, root: Path) -> Result:
    workload = WORKLOADS[run.service]
    async with workload.create_cluster(root) as cluster, AsyncExitStack() as cleanup:
        await workload.prepare(cluster, run.main)
        probes = []
        for number, client in enumerate(workload.create_clients(cluster)):
            await cleanup.enter_async_context(client)
            session = Session(cluster, run.main, client, f"client{number}", cleanup)
            for name, operation in (await workload.operations(session)).items():
                probes.append(Probe(f"{name} (client {number})", operation))
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(probe.run()) for probe in probes]
            result = await _measure(run, cluster, probes)
            cluster.heal()
            for task in tasks:
                task.cancel()
    return result


async def _measure(run: Run, cluster: Cluster, probes: list[Probe]) -> Result:
    def find_failing() -> list[Probe]:
        return [probe for probe in probes if not probe.is_working(time.monotonic())]

    await until(
        lambda: all(len(probe.attempts) >= 3 for probe in probes) and not find_failing(),
        f"all operations of {run} to work before the fault",
    )
    FAULTS[run.fault].inject(cluster, run.main, run.other)
    start_s = time.monotonic()
    await asyncio.sleep(MIN_FAULT_S)
    while (failing := find_failing()) and time.monotonic() < start_s + MAX_FAULT_S:  # noqa: ASYNC110 - polling
        await asyncio.sleep(0.1)
    errors = dict.fromkeys(
        f"{probe.name}: {attempt.error}"
        for probe in probes
        for attempt in probe.attempts
        if attempt.error and attempt.end_s > start_s
    )
    if failing:
        return Result(float("inf"), failing[0].name, tuple(errors))
    worst = max(probes, key=lambda probe: probe.outage_s(start_s))
    return Result(worst.outage_s(start_s), worst.name, tuple(errors))
