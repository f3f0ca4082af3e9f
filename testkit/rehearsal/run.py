"""One run: the installation, the steps with their checks, and the report."""

import asyncio
import itertools
import os
import shutil
import tempfile
import time
import traceback
from collections.abc import Iterable
from contextlib import ExitStack, aclosing
from pathlib import Path
from random import Random

from testkit.cluster.namespace_network import stay_in_client_namespace
from testkit.fault_table.runs import logging_to
from testkit.rehearsal import plan
from testkit.rehearsal.checks import old_data
from testkit.rehearsal.checks.outages import record_stalls
from testkit.rehearsal.deployment.prometheus import alert_names, shortened
from testkit.rehearsal.deployment.workspace import Workspace
from testkit.rehearsal.inspector import Inspector
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.missed_writes import MISSED_WRITES
from testkit.rehearsal.steps.step import Step
from testkit.rehearsal.timeline import Timeline


def rehearse(seed: int, minutes: float, steps: Iterable[Step], scale: float = 0.0) -> bool:
    """Upgrade the services, and begin further steps until the time is over. Return the success.

    `scale` is the size of the preloaded data, or 0 for clusters that start empty.
    """
    start_s = time.monotonic()
    root, timeline = Path(tempfile.mkdtemp(prefix=f"rehearsal-{seed}-")), Timeline()
    timeline.announce(f"seed {seed}, logs in {root}")
    steps = itertools.takewhile(lambda _: time.monotonic() < start_s + 60 * minutes, steps)
    steps = itertools.chain(plan.draw_upgrades(seed), MISSED_WRITES if scale else (), steps)
    stay_in_client_namespace()
    try:
        with ExitStack() as cleanup, logging_to(root / "clients.log"):
            production = Production(Workspace(root, timeline, cleanup, scale))
            asyncio.run(_run(production, seed, steps))
    except Exception as error:  # noqa: BLE001 - every failure is reported with the timeline
        print(f"\nTimeline:\n{timeline}\n\n{_describe(error)}")
        print(f"FAILED with seed {seed}. The logs are in {root}.")
        return False
    shutil.rmtree(root)
    print(f"PASSED with seed {seed} after {(time.monotonic() - start_s) / 60:.1f} minutes.")
    return True


def _describe(error: Exception) -> str:
    if isinstance(error, ExceptionGroup):
        return "\n".join(map(_describe, error.exceptions))
    return "".join(traceback.format_exception(error))


async def _run(production: Production, seed: int, steps: Iterable[Step]) -> None:
    await production.start()
    for service in production.services.values():
        await old_data.write(service)
    async with aclosing(production.preloaded_data):
        for service in production.services.values():
            await production.preloaded_data.store(service)
        await _take_steps(production, seed, steps)


async def _take_steps(production: Production, seed: int, steps: Iterable[Step]) -> None:
    inspector, traffic, finished = Inspector(production), production.traffic, []
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(traffic.run(visitor)) for visitor in traffic.visitors]
        tasks.append(group.create_task(production.application.supervise()))
        tasks.append(group.create_task(record_stalls(inspector.stalls)))
        await traffic.wait_for_success()
        for number, step in enumerate(steps, 1):
            production.timeline.announce(f"step {number}: {step} (load {os.getloadavg()[0]:.1f})")
            traffic.focus_on(step.service)
            await step.run(production, Random(f"{seed} {number}"))
            await inspector.check_after(step)
            finished.append(step)
        await inspector.check_at_end()
        for task in tasks:
            task.cancel()
    for service in production.services.values():
        await production.preloaded_data.verify(service)
    _report(inspector, finished, await production.prometheus.ever_fired())


def _report(inspector: Inspector, steps: list[Step], alerts: set[str]) -> None:
    skipped = [str(step) for step in (*plan.PROCEDURES, *plan.DRILLS) if step not in steps]
    stalled_s = sum(end_s - start_s for start_s, end_s in inspector.stalls)
    names = alert_names()
    early_alerts = {name for name in names - alerts if shortened(name) in alerts}
    summary = {
        **inspector.summary,
        "stalls of the machine": f"{stalled_s:.1f} s",
        "alerts that fired": ", ".join(sorted(alerts & names)),
        "alerts that fired only with a shortened wait": ", ".join(sorted(early_alerts)),
        "alerts that did not fire": ", ".join(sorted(names - alerts - early_alerts)),
        "procedures and drills not reached": ", ".join(skipped),
    }
    print()
    for subject, result in summary.items():
        print(f"{subject}: {result or 'none'}")
