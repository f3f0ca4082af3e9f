"""A real Prometheus that scrapes all nodes and evaluates deploy/alerts.yml unchanged."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from typing import Any, Final

from testkit.cluster import HttpClient, NodeProcess, Reply, until
from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.deployment.workspace import Workspace, replace_file

ADDRESS: Final = "127.0.0.1:9090"
RULES: Final = ROOT / "deploy/alerts.yml"


def alert_names() -> set[str]:
    """Return the names of all alerting rules."""
    return set(re.findall(r"- alert: (\w+)", RULES.read_text()))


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
        configuration = {"global": intervals, "rule_files": [str(RULES)], "scrape_configs": jobs}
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

    async def firing(self) -> set[tuple[str, str]]:
        """Return the name and the job of each alert that is firing now."""
        alerts = await self.query('ALERTS{alertstate="firing"}')
        return {(labels["alertname"], labels.get("job", "")) for labels in alerts}

    async def ever_fired(self) -> set[str]:
        """Return the names of the alerts that have fired during this run."""
        alerts = await self.query('max_over_time(ALERTS{alertstate="firing"}[1w])')
        return {labels["alertname"] for labels in alerts}
