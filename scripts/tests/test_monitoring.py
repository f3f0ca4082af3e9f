"""The Prometheus rules and the services' metrics and logs."""

import json
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodekit.deployment.plan import DEFAULT_PORT
from scripts.tests.manual_pages import shell_lines
from scripts.tests.sandbox import ROOT
from testkit.cluster import HttpClient, Reply, until, unverified_tls_context
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS, TOKEN

pytestmark = pytest.mark.full
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="requires promtool, which comes with Prometheus"
)


def run_promtool(*arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["promtool", *arguments], input=text, capture_output=True, text=True, check=False
    )


@needs_promtool
def test_alerts_fire_in_outages_only() -> None:
    result = run_promtool("test", "rules", str(ROOT / "deploy/alerts_test.yml"))
    assert result.returncode == 0, result.stdout + result.stderr


@needs_promtool
@pytest.mark.cluster
@pytest.mark.parametrize("service", LAYOUTS)
async def test_metrics_follow_prometheus_conventions(service: str, tmp_path: Path) -> None:
    with closing(LiveCluster(LAYOUTS[service], tmp_path)) as cluster:
        cluster.begin()
        tls = unverified_tls_context() if service == "secure" else None
        headers = {"Authorization": f"Bearer {TOKEN}"}
        async with HttpClient.from_url(cluster.url, tls=tls, headers=headers) as client:
            reply = await client.get("/metrics", format="prometheus")
    assert isinstance(reply, Reply)
    assert "_latency_seconds{" in reply.text
    assert "_duration_seconds_bucket{" in reply.text
    for name in (
        "service_node_ready",
        "service_disk_free_bytes",
        "service_build_info",
        "process_threads",
    ):
        assert f"\n{name}" in reply.text
    # The released latency metric keeps its unconventional unit and labels.
    lines = [line for line in reply.text.splitlines(keepends=True) if "_latency_ms" not in line]
    result = run_promtool("check", "metrics", text="".join(lines))
    assert result.returncode == 0, result.stdout + result.stderr


def test_prometheus_scrapes_the_default_port_of_init() -> None:
    configuration = (ROOT / "deploy/prometheus.yml").read_text("utf-8")
    jobs = dict(re.findall(r"job_name: (\S+).*?targets: \[\"[\d.]+:(\d+)", configuration, re.S))
    assert list(jobs.values()) == [str(DEFAULT_PORT)] * 4


def test_prometheus_scrapes_as_often_as_grafana_assumes() -> None:
    configuration = yaml.safe_load((ROOT / "deploy/prometheus.yml").read_text("utf-8"))
    assert configuration["global"]["scrape_interval"] == "15s"


def test_every_alert_has_a_severity_a_runbook_section_and_a_test() -> None:
    rules, runbook, tests = (
        (ROOT / "deploy" / name).read_text("utf-8")
        for name in ("alerts.yml", "runbook.md", "alerts_test.yml")
    )
    sections = {
        "deploy/runbook.md#" + text.splitlines()[0].lower().replace(" ", "-"): text
        for text in re.split(r"\n###? ", runbook)
    }
    for group in yaml.safe_load(rules)["groups"]:
        for rule in group["rules"]:
            assert rule["labels"]["severity"] in ("critical", "warning", "info")
            assert f"`{rule['alert']}`" in sections[rule["annotations"]["runbook_url"]]
            assert f'alertname="{rule["alert"]}"' in tests


@pytest.mark.cluster
def test_health_commands_of_the_manual(tmp_path: Path) -> None:
    (status,) = shell_lines("deploy/monitoring.md", "Check health")
    (members,) = shell_lines("docs/members.md", "List the members")
    with closing(LiveCluster(LAYOUTS["lock"], tmp_path)) as cluster:
        cluster.begin()

        def run(line: str) -> str:
            program, *arguments = line.split()
            command = [sys.executable, "-m", program.replace("-", "_"), *arguments]
            command += ["--url", cluster.url]
            return subprocess.check_output(command, cwd=ROOT / "distributed-lock-py/src", text=True)

        assert "true" in run(status)
        assert "leader" in run(members)


@needs_promtool
def test_dashboard_queries_are_valid(tmp_path: Path) -> None:
    rules = [
        {"record": f"panel{panel['id']}{target['refId']}", "expr": target["expr"]}
        for panel in json.loads((ROOT / "deploy/dashboard.json").read_bytes())["panels"]
        for target in panel.get("targets", ())
    ]
    text = json.dumps({"groups": [{"name": "dashboard", "rules": rules}]})
    (tmp_path / "rules.yml").write_text(text.replace("$__rate_interval", "1m"))
    result = run_promtool("check", "rules", str(tmp_path / "rules.yml"))
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.cluster
@pytest.mark.parametrize("service", LAYOUTS)
async def test_last_node_logs_the_outage(
    service: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = LAYOUTS[service].package
    prefix = "SECURE_STORE_NODE" if service == "secure" else package.upper()
    monkeypatch.setenv(f"{prefix}_LOG_FORMAT", "json")
    with closing(LiveCluster(LAYOUTS[service], tmp_path)) as cluster:
        cluster.begin()
        *others, survivor = cluster.nodes

        async def wait_for_event(event: str) -> Any:
            def find_line() -> Any:
                text = (tmp_path / f"node{len(others)}.log").read_text("utf-8")
                lines = map(json.loads, re.findall(r"^\{.*\n", text, re.M))
                return next((line for line in lines if line.get("event") == event), None)

            return await until(find_line, event)

        await wait_for_event("ready")
        for name in others:
            cluster.kill(name)
        # The store's replica stays ready, because it still serves reads.
        line = await wait_for_event("health_warning" if service == "secure" else "not_ready")
        assert (line["level"], line["node"]) == ("warning", survivor)
        assert line["service"] == package.replace("_", "-")
        assert (await wait_for_event("apart" if service == "secure" else "peer_down"))["peer"]
        if service == "cache":
            headers = {"X-Request-Id": "order-7", "traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
            async with HttpClient.from_url(cluster.urls[-1], headers=headers) as client:
                await client.get("/read", key="a")
            line = await wait_for_event("request_failed")
            assert (line["request"], line["trace"]) == ("order-7", "a" * 32)
        if service == "secure":
            assert line["message"] in run_store_status(cluster.urls[-1])


def run_store_status(url: str) -> str:
    command = [sys.executable, "-m", "secure_store", "status", "--url", url]
    return subprocess.check_output(command, cwd=ROOT / "secure-app-py", text=True)
