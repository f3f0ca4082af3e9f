"""One run of a workload under one fault."""

import asyncio
import logging
import math
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from testkit import preload
from testkit.cluster import Cluster, Reply, until
from testkit.cluster.disks import SyncDelays, small_file_system
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fault_table.commands import Commands
from testkit.fault_table.disk_faults import DISK_FAULTS
from testkit.fault_table.faults import Target
from testkit.fault_table.kept_data import Check
from testkit.fault_table.network_faults import NETWORK_FAULTS
from testkit.fault_table.outages import Probe
from testkit.fault_table.workloads import WORKLOADS, Session

FAULTS: Final = NETWORK_FAULTS | DISK_FAULTS
MIN_FAULT_S: Final = 6.0
MIN_DISK_FAULT_S: Final = 12.0  # Long enough for a node to take its role back too early.
# The fault lasts until every operation works again, but no longer than this.
MAX_FAULT_S: Final = 20.0 * TIMEOUT_SCALE
REPAIR_TIMEOUT_S: Final = 60.0
SMALL_DISK_BYTES: Final = 64 << 20
EXPECTED_WARNINGS: Final = (
    "token",  # Nodes in namespaces have non-loopback addresses, and require no token.
    "The files were moved to",  # A cache node keeps reporting a finished repair.
    "or the peer was replaced",  # An emptied store node has a new audit key, which needs approval.
)


@dataclass(frozen=True, slots=True)
class Run:
    """One experiment: a service, a fault, and the nodes that the fault involves.

    `scale` is the size of the preloaded data, or 0 for an empty cluster.
    """

    service: str
    fault: str
    main: int
    other: int
    scale: float = 0.0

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


@contextmanager
def logging_to(file: Path) -> Iterator[None]:
    """Write the warnings of this process, which include those of the clients, to a file."""
    with closing(logging.FileHandler(file, encoding="utf-8")) as handler:
        handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
        logging.root.addHandler(handler)
        try:
            yield
        finally:
            logging.root.removeHandler(handler)


def execute(run: Run, directory: Path) -> Result:
    """Carry out a run. The logs of the nodes and clients go to a subdirectory of `directory`."""
    root = directory / str(run)
    root.mkdir(parents=True)
    with logging_to(root / "clients.log"):
        try:
            return asyncio.run(_execute(run, root))
        except AssertionError as error:  # The cluster did not start. Report the other runs anyway.
            return Result(float("inf"), "the setup", (str(error),))


async def _execute(run: Run, root: Path) -> Result:
    workload, fault = WORKLOADS[run.service], FAULTS[run.fault]
    victim = run.other if fault.disk == "other" else run.main
    sync_delays = SyncDelays(root) if fault.disk else None
    async with AsyncExitStack() as cleanup:
        if fault.needs_small_disk:
            disk_bytes = SMALL_DISK_BYTES + int(run.scale * preload.DISK_BYTES)
            cleanup.enter_context(small_file_system(root / f"data{victim}", disk_bytes))
        cluster = await cleanup.enter_async_context(workload.create_cluster(root, sync_delays))
        data = None
        if run.scale:
            client = await cleanup.enter_async_context(workload.create_clients(cluster)[0])
            data = preload.DATA_SETS[run.service](run.scale)
            await data.store(client)
        await workload.prepare(cluster, run.main)
        probes, clients = [], workload.create_clients(cluster)
        for number, client in enumerate(clients):
            await cleanup.enter_async_context(client)
            session = Session(cluster, run.main, client, f"client{number}", cleanup)
            probes += await workload.create_probes(session, data)
        check = await workload.keep_data(clients[0]) if fault.disk else None
        target = Target(cluster, run.main, run.other, victim, sync_delays, workload.data_files)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(probe.run()) for probe in probes]
            result = await _measure(run, target, probes)
            for task in tasks:
                task.cancel()
        if check is not None and math.isfinite(result.outage_s):
            try:
                await _require_repair(run, target, check)
            except (AssertionError, TimeoutError) as error:
                return Result(math.inf, "the repair", (repr(error), *result.errors))
        if data is not None and math.isfinite(result.outage_s):
            commands = Commands(workload, root, cluster.urls[: len(clients)])
            try:
                await data.verify(clients[0], commands.run)
            except (AssertionError, ExceptionGroup) as error:
                return Result(math.inf, "the preloaded data", (repr(error), *result.errors))
    return result


async def _require_repair(run: Run, target: Target, check: Check) -> None:
    """Wait until no node reports a problem. Then kill an intact node, and check the data."""
    cluster = target.cluster

    async def is_healthy() -> bool:
        return all([await _is_ready_without_warnings(cluster, i) for i in range(cluster.size)])

    await until(is_healthy, f"the repair in {run}", timeout_s=REPAIR_TIMEOUT_S)
    await WORKLOADS[run.service].wait_for_redundancy(cluster)
    cluster.kill(1 if target.victim == 0 else 0)
    async with asyncio.timeout(REPAIR_TIMEOUT_S):
        await check()


async def _is_ready_without_warnings(cluster: Cluster, index: int) -> bool:
    async with cluster.client(index) as client:
        reply = await client.get("/readyz")
    if not isinstance(reply, Reply) or reply.status != 200:
        return False
    return all(
        any(text in warning for text in EXPECTED_WARNINGS)
        for warning in reply.json.get("warnings", ())
    )


async def _measure(run: Run, target: Target, probes: list[Probe]) -> Result:
    def find_failing() -> list[Probe]:
        return [probe for probe in probes if not probe.is_working(time.monotonic())]

    await until(
        lambda: all(len(probe.attempts) >= 3 for probe in probes) and not find_failing(),
        f"all operations of {run} to work before the fault",
    )
    fault, start_s = FAULTS[run.fault], time.monotonic()
    async with fault.apply(target):
        await asyncio.sleep(MIN_DISK_FAULT_S if fault.disk else MIN_FAULT_S)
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
