"""A real Prometheus that scrapes all nodes and evaluates deploy/alerts.yml.

Some rules wait for up to an hour. Prometheus therefore also evaluates a copy of each rule that
waits for a minute or more. The copy has the same expression, the label `wait="shortened"` and
`for: 5s`. The report lists the alerts of which only the copy fired. deploy/alerts_test.yml tests
the rules with their real waiting times.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from typing import Any, Final

import yaml

from testkit.cluster import HttpClient, NodeProcess, Reply, until
from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.deployment.workspace import Workspace, replace_file

ADDRESS: Final = "127.0.0.1:9090"
RULES: Final = ROOT / "deploy/alerts.yml"
ALERT_TIMEOUT_S: Final = 150.0

type Alerts = set[tuple[str, str]]  # The name and the job of each alert.


def _read_rules() -> list[dict[str, Any]]:
    groups = yaml.safe_load(RULES.read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def alert_names() -> set[str]:
    """Return the names of all alerting rules."""
    return {rule["alert"] for rule in _read_rules()}


def shortened(name: str) -> str:
    """Return the name by which drills and the report refer to a rule's copy that waits only 5 s."""
    return f"{name} (shortened)"


def _copy_slow_rules() -> dict[str, Any]:
    """Return a rule file with a shortened copy of each rule that waits for minutes or hours."""
    rules = [
        {**rule, "for": "5s", "labels": {**rule["labels"], "wait": "shortened"}}
        for rule in _read_rules()
        if not rule["for"].endswith("s")
    ]
    return {"groups": [{"name": "shortened", "interval": "1s", "rules": rules}]}


def _alert_name(labels: dict[str, str]) -> str:
    return shortened(labels["alertname"]) if "wait" in labels else labels["alertname"]


class Prometheus:
    """The monitoring server, which runs in the clients' network namespace."""

    def __init__(self, workspace: Workspace, services: Sequence[Service]) -> None:
        self._workspace = workspace
        self._services = services
        self._directory = workspace.root / "prometheus"
        self._directory.mkdir()

    async def start(self) -> None:
        """Write the configuration, and start the server."""
        self.update_targets()
        jobs = [
            {
                "job_name": service.command,
                "scheme": "https",
                "tls_config": {"ca_file": str(service.trust_file)},
                "authorization": {"credentials_file": str(service.directory / "prometheus.token")},
                "file_sd_configs": [{"files": [f"{service.name}.json"], "refresh_interval": "5s"}],
            }
            for service in self._services
        ]
        intervals = {"scrape_interval": "5s", "evaluation_interval": "5s"}
        replace_file(self._directory / "shortened.yml", json.dumps(_copy_slow_rules()))
        rule_files = [str(RULES), "shortened.yml"]
        configuration = {"global": intervals, "rule_files": rule_files, "scrape_configs": jobs}
        replace_file(self._directory / "prometheus.yml", json.dumps(configuration))
        argv = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        process = NodeProcess(
            "prometheus",
            [*argv, f"--web.listen-address={ADDRESS}"],
            log=self._workspace.root / "prometheus.log",
            cwd=self._directory,
        )
        self._workspace.cleanup.enter_context(process)
        await process.wait_url(f"http://{ADDRESS}/-/ready")

    def update_targets(self) -> None:
        """Make the server scrape the current members."""
        for service in self._services:
            targets = [{"targets": [node.address() for node in service.nodes]}]
            replace_file(self._directory / f"{service.name}.json", json.dumps(targets))

    async def query(self, expression: str) -> list[Any]:
        """Return the labels of each series that an expression selects."""
        async with HttpClient.from_url(f"http://{ADDRESS}") as client:
            reply = await client.get("/api/v1/query", query=expression)
        assert isinstance(reply, Reply), f"Prometheus did not respond: {reply}"
        return [series["metric"] for series in reply.json["data"]["result"]]

    async def wait_for_scrapes(self) -> None:
        """Wait until the server has scraped every current member again."""
        addresses = {node.address() for service in self._services for node in service.nodes}
        expression = f"up == 1 and timestamp(up) > {time.time()}"

        async def has_scraped() -> bool:
            return addresses <= {labels["instance"] for labels in await self.query(expression)}

        await until(has_scraped, "Prometheus to scrape all nodes", timeout_s=60, poll_s=1)

    async def firing(self) -> Alerts:
        """Return the name and the job of each alert that is firing now."""
        alerts = await self.query('ALERTS{alertstate="firing"}')
        return {(_alert_name(labels), labels.get("job", "")) for labels in alerts}

    async def wait_for(self, alerts: Alerts, *, firing: bool = True) -> None:
        """Wait until all the given alerts are firing, or until none of them is."""
        deadline_s, verb = time.monotonic() + ALERT_TIMEOUT_S, "fire" if firing else "end"
        while True:
            current = await self.firing()
            if not (remaining := alerts - current if firing else alerts & current):
                break
            assert time.monotonic() < deadline_s, (
                f"these alerts did not {verb}: {sorted(remaining)}"
            )
            await asyncio.sleep(1)
        self._workspace.timeline.note(
            f"these alerts {verb}: {sorted({name for name, _ in alerts})}"
        )

    async def ever_fired(self) -> set[str]:
        """Return the names of the alerts that have fired during this run."""
        alerts = await self.query('max_over_time(ALERTS{alertstate="firing"}[1w])')
        return {_alert_name(labels) for labels in alerts}
