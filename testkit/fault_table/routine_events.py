"""The table of routine events. One preloaded cluster goes through all of them, under traffic."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from testkit.cluster import until
from testkit.fault_table.outages import Probe
from testkit.fault_table.routine_cluster import (
    CLUSTER_TYPES,
    RECOVERY_TIMEOUT_S,
    SPARE,
    RoutineCluster,
)
from testkit.fault_table.runs import logging_to
from testkit.fault_table.workloads import ROOT, WORKLOADS, Session
from testkit.preload import DATA_SETS, DataSet

# The traffic continues for this many calls of each probe after a kill, and after a recovery.
CALLS_PER_PHASE: Final = 5

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Scene:
    """A running cluster with its data and its traffic.

    `client` has stored the data and sends the single writes. The probes have their own clients.
    """

    nodes: RoutineCluster
    data: DataSet
    client: Any
    probes: Sequence[Probe]

    async def wait_for_calls(self) -> None:
        """Wait until each probe has made several new calls, of which the last has succeeded."""
        targets = {probe: len(probe.attempts) + CALLS_PER_PHASE for probe in self.probes}

        def has_worked(probe: Probe) -> bool:
            return len(probe.attempts) >= targets[probe] and not probe.attempts[-1].error

        for probe in self.probes:
            subject = f"{probe.name} to work"
            await until(partial(has_worked, probe), subject, timeout_s=RECOVERY_TIMEOUT_S)


async def _stop_and_miss_writes(scene: Scene, main: int) -> None:
    await scene.nodes.stop(main)
    async with asyncio.timeout(5 * RECOVERY_TIMEOUT_S):
        await scene.data.write_singly(scene.client)


async def _kill(scene: Scene, main: int) -> None:
    scene.nodes.kill(main)
    await scene.wait_for_calls()


async def _kill_and_replace_disk(scene: Scene, main: int) -> None:
    await _kill(scene, main)
    scene.nodes.replace_disk(main)


@dataclass(frozen=True, slots=True)
class Event:
    """One row of the table.

    Attributes:
        title: The row's heading.
        take_down: Stops the main node, and returns when that node should start again. If it is
            None, a new member starts instead.
    """

    title: str
    take_down: Callable[[Scene, int], Awaitable[None]] | None


# A new member comes last, because it changes the cluster for all later events.
EVENTS: Final = {
    "restart": Event("Restart after missed writes", _stop_and_miss_writes),
    "failover": Event("Failover and return", _kill),
    "disk": Event("New disk", _kill_and_replace_disk),
    "member": Event("New member", None),
}


@dataclass(frozen=True, slots=True)
class Row:
    """The measurements of one event.

    Attributes:
        event: The key in `EVENTS`.
        calls: The number of the probes' calls.
        errors: The exception of each call that failed.
        longest_call_s: The duration of the longest call.
        longest_probe: The name of the probe that made it.
        recovery_s: The time from the node's start until the next node was safe to stop, or
            infinity if the event did not finish.
    """

    event: str
    calls: int
    errors: tuple[str, ...]
    longest_call_s: float
    longest_probe: str
    recovery_s: float

    @classmethod
    def of(cls, event: str, probes: Sequence[Probe], start_s: float, recovery_s: float) -> Row:
        """Summarize the calls that have ended since `start_s`."""
        calls = [
            (attempt.end_s - attempt.start_s, probe.name, attempt.error)
            for probe in probes
            for attempt in probe.attempts
            if attempt.end_s > start_s
        ]
        errors = tuple(f"{name}: {error}" for _, name, error in calls if error)
        longest_s, longest_probe, _ = max(calls, default=(math.inf, "", ""))
        return cls(event, len(calls), errors, longest_s, longest_probe, recovery_s)


@dataclass(slots=True)
class Report:
    """The outcome of one service's events.

    Attributes:
        rows: A row for each event that has begun.
        failure: Why the run ended early, or what is wrong with the data. Otherwise it is empty.
    """

    rows: list[Row]
    failure: str = ""


def run_events(
    service: str, events: Sequence[str], scale: float, root: Path, checkout: Path = ROOT
) -> Report:
    """Preload a cluster in `root`, take it through some events, and verify its data."""
    report = Report([])
    root.mkdir(parents=True)
    with logging_to(root / "clients.log"):
        try:
            nodes = CLUSTER_TYPES[service](WORKLOADS[service], root, checkout)
            with closing(nodes.cluster):
                asyncio.run(_run(service, nodes, events, scale, checkout, report.rows))
        except Exception as error:
            log.exception("the run has failed")
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            report.failure = f"{type(error).__name__}: {error}"
    return report


async def _run(
    service: str,
    nodes: RoutineCluster,
    events: Sequence[str],
    scale: float,
    checkout: Path,
    rows: list[Row],
) -> None:
    workload, cluster = WORKLOADS[service], nodes.cluster
    await nodes.start_all()
    async with AsyncExitStack() as cleanup:
        loader = await cleanup.enter_async_context(workload.create_clients(cluster, checkout)[0])
        data = DATA_SETS[service](scale)
        log.warning("store %s", data)
        await data.store(loader)
        await nodes.wait_settled()
        probes = []
        for number, client in enumerate(workload.create_clients(cluster, checkout)):
            await cleanup.enter_async_context(client)
            # Every node is the main node of one session, so that any event affects some calls.
            session = Session(cluster, number, client, f"client{number}", cleanup)
            probes += await workload.create_probes(session, data)
        scene = Scene(nodes, data, loader, probes)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(probe.run()) for probe in probes]
            await scene.wait_for_calls()
            for event in sorted(events, key=list(EVENTS).index):
                await _measure(event, scene, rows)
            for task in tasks:
                task.cancel()
        log.warning("verify %s", data)
        await data.verify(loader, nodes.commands.run)
        log.warning("the data is intact")


async def _measure(event: str, scene: Scene, rows: list[Row]) -> None:
    """Carry out an event, and append its row even if it fails."""
    nodes, take_down = scene.nodes, EVENTS[event].take_down
    main = await nodes.find_main()
    await nodes.wait_safe_to_stop(main)
    log.warning("event: %s", event)
    start_s, recovery_s = time.monotonic(), math.inf
    try:
        if take_down is None:
            node_start_s, started = time.monotonic(), SPARE
            await nodes.add_member()
        else:
            await take_down(scene, main)
            node_start_s, started = time.monotonic(), main
            nodes.start(main)
        await nodes.wait_safe_to_stop(nodes.next_after(started))
        recovery_s = time.monotonic() - node_start_s
        await nodes.wait_settled()
        await scene.wait_for_calls()
    finally:
        rows.append(Row.of(event, scene.probes, start_s, recovery_s))
