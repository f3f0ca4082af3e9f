"""The application of all checks to a running installation."""

import asyncio
import copy
import time
from collections import defaultdict
from typing import Final

from testkit.checkers import linearizable
from testkit.cluster import until
from testkit.history import Operation
from testkit.rehearsal.checks import access, fencing, logs, old_data, outages, resources
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.production import Production
from testkit.rehearsal.shop import LEASE_S, database
from testkit.rehearsal.steps.missed_writes import MISSED_WRITES
from testkit.rehearsal.steps.step import Step
from testkit.rehearsal.steps.upgrades import UPGRADES
from testkit.rehearsal.traffic import RECOVERY_TIMEOUT_S

# The scheduler's lease, and the time for which the lock manager's guarantee 9 keeps a dead waiter.
JOB_GAP_S: Final = LEASE_S + 10.0
CELERY_POLL_TIMEOUT_S: Final = 20.0  # A poll that began during a fault can fail this much later.
QUARANTINE_FILES: Final = {"secure": "quarantine-*", "queue": "log/quarantine/*"}
# Their files are larger after data has moved between nodes, so their disks have a warm level too.
SHARDED_SERVICES: Final = ("queue", "cache")


class Inspector:
    """The checks that follow every step, and their measurements.

    Attributes:
        stalls: The periods in which the machine was too busy to run this process.
        summary: The latest result of each measurement, for the report.
    """

    def __init__(self, production: Production) -> None:
        self._production = production
        self._logs = logs.LogScanner(production.workspace.secrets)
        self._usage_by_role: dict[str, list[resources.Usage]] = defaultdict(list)
        self._usage_by_process: dict[str, list[resources.Usage]] = defaultdict(list)
        self._warm_usage: dict[str, resources.Usage] = {}
        self._drifts: dict[str, dict[str, resources.Drift]] = defaultdict(dict)  # By service.
        self._worker_exits = 0
        self._celery_may_stop_until_s = 0.0
        self._last_inspection_s = time.monotonic()
        self.stalls: list[outages.Interval] = []
        self.summary: dict[str, str] = {}

    async def check_after(self, step: Step) -> None:
        """Wait until the installation has recovered from a step, and run the checks."""
        if step.may_stop_celery:
            self._celery_may_stop_until_s = time.monotonic() + CELERY_POLL_TIMEOUT_S
        for name, service in self._production.services.items():
            if step.service in (name, "all"):
                await service.wait_healthy()
                await old_data.check(service)
                await access.check(service)
            for node in service.all_nodes:
                assert node.process.running, f"{name} node {node.id} has exited: {node.process.log}"
        self._delete_quarantine_files()
        await self._wait_for_application()
        await self._production.wait_for_deliveries()
        # The visitors continue while a thread checks a copy of their operations.
        histories = self._production.traffic.histories
        copies = {name: list(map(copy.copy, history)) for name, history in histories.items()}
        await asyncio.to_thread(self._check_histories, copies)
        self._check_outages()
        self._check_logs(may_stop_celery=self._last_inspection_s < self._celery_may_stop_until_s)
        self._last_inspection_s = time.monotonic()
        # Two releases need different amounts, and the missed writes add to the data.
        if step in MISSED_WRITES:
            self._record_warm_usage(step.service)
        elif step not in UPGRADES:
            await asyncio.to_thread(self._check_resources, step)

    def _delete_quarantine_files(self) -> None:
        """Delete the files that running nodes leave to the operator.

        Any failover of the store can leave a copy of its database. The queue moves a damaged
        segment only after it has rewritten it, which can be several steps after the fault.
        """
        for name, pattern in QUARANTINE_FILES.items():
            for node in self._production.services[name].nodes:
                for path in node.data_dir.glob(pattern):
                    size_mib = path.stat().st_size >> 20
                    self._production.timeline.announce(f"delete {path.name} ({size_mib} MiB)")
                    path.unlink()

    async def _wait_for_application(self) -> None:
        production, now_s = self._production, time.monotonic()
        await production.traffic.wait_for_success()
        await production.application.wait_for_workers()
        await until(
            lambda: any(
                job.end_s > now_s for job in database.read_jobs(production.application.database)
            ),
            "a scheduler to run a job",
            timeout_s=RECOVERY_TIMEOUT_S,
            poll_s=POLL_S,
        )

    def _check_histories(self, histories: dict[str, list[Operation]]) -> None:
        for service in ("cache", "secure"):
            linearizable.check(histories[service], linearizable.Register()).require()
        fencing.check_tokens(histories["lock"])
        jobs = database.read_jobs(self._production.application.database)
        fencing.check_jobs(jobs, self._production.split_leadership)
        self.summary["requests"] = ", ".join(
            f"{name} {len(items)}" for name, items in histories.items()
        )
        self.summary["jobs"] = (
            f"{len(jobs)}, of which {sum(not job.is_accepted for job in jobs)} were fenced"
        )

    def _check_outages(self) -> None:
        production = self._production
        gaps = fencing.find_gaps(database.read_jobs(production.application.database))
        subjects = [("the scheduler", "lock", gaps, JOB_GAP_S)]
        for visitor in production.traffic.visitors:
            limit_s = outages.PROXY_FAILOVER_S if visitor.uses_proxy else outages.FAILOVER_S
            subjects.append(
                (
                    str(visitor),
                    visitor.service,
                    list(outages.find_outages(visitor.attempts)),
                    limit_s,
                )
            )
        for name, service, periods, limit_s in subjects:
            longest_s = outages.check(
                name, periods, limit_s, list(production.downtimes[service]), self.stalls
            )
            remark = ", exceeded while the machine stalled" if longest_s > limit_s else ""
            self.summary[f"longest outage of {name}"] = (
                f"{longest_s:.1f} s (limit {limit_s:g} s{remark})"
            )
        for service in production.services:
            longest_s = outages.check_downtimes(service, production.downtimes[service], self.stalls)
            self.summary[f"longest documented downtime of {service}"] = f"{longest_s:.1f} s"

    def _check_logs(self, *, may_stop_celery: bool) -> None:
        production, root = self._production, self._production.workspace.root
        for log in [*root.glob("*.log"), *root.glob("*/node*.log")]:
            is_worker = log.name.startswith("worker")
            self._logs.check(log, allow_foreign_tracebacks=is_worker and may_stop_celery)
        exits = production.application.worker_exits
        assert may_stop_celery or exits == self._worker_exits, "a Celery worker has exited"
        self._worker_exits = exits
        self.summary["Celery workers restarted by their supervisor"] = str(exits)

    async def check_at_end(self) -> None:
        """Require that Prometheus still scrapes every node, and that no audit log has a secret."""
        await self._production.prometheus.wait_for_scrapes()
        store = self._production.store
        for node in store.nodes:
            log = store.audit_files.get(node, node.data_dir / "audit/audit.log")
            logs.check_secrets(log, log.read_text(), store.workspace.secrets)

    def _record_warm_usage(self, service: str) -> None:
        usages = list(map(_measure_node, self._production.services[service].all_nodes))
        warm = dict(resources.find_peaks(usages))
        if service not in SHARDED_SERVICES:
            del warm["disk MiB"]
        self._warm_usage[f"the largest {service} node"] = warm

    def _check_resources(self, step: Step) -> None:
        """Check each process, and each role, because a restart would hide a process's growth."""
        for name, process in self._production.application.processes.items():
            usage = resources.measure_process(process.pid)
            self._check_role(name, {f"{name} (process {process.pid})": usage})
        for name, service in self._production.services.items():
            usages = {
                f"{name} node {node.id} (process {node.process.pid})": _measure_node(node)
                for node in service.all_nodes
            }
            self._check_role(f"the largest {name} node", usages)
            # A lock node's log fills for minutes after a restart. Its warm level includes a full
            # log, so `_check_role` already compares like with like.
            if name != "lock":
                self._check_drift(name, usages, was_disturbed=step.service in (name, "all"))

    def _check_role(self, role: str, usages: dict[str, resources.Usage]) -> None:
        warm = self._warm_usage.get(role)
        for name, usage in usages.items():
            self._usage_by_process[name].append(usage)
            resources.check(name, self._usage_by_process[name], warm)
        self._usage_by_role[role].append(resources.find_peaks(list(usages.values())))
        self.summary[role] = resources.check(role, self._usage_by_role[role], warm)

    def _check_drift(
        self, service: str, usages: dict[str, resources.Usage], *, was_disturbed: bool
    ) -> None:
        drifts = self._drifts[service]
        for name, usage in usages.items():
            drift = drifts.setdefault(name, resources.Drift())
            drift.check(name, usage, was_disturbed=was_disturbed)
        peaks = resources.find_peaks([drift.growth for drift in drifts.values()])
        self.summary[f"the largest drift of a {service} node"] = ", ".join(
            f"{resource} {growth:+.0f}" for resource, growth in peaks.items()
        )


def _measure_node(node: Node) -> resources.Usage:
    return resources.measure_process(node.process.pid) | resources.measure_disk(node.data_dir)
