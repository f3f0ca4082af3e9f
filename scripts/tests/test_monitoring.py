"""The Prometheus rules and the services' metrics, checked with promtool."""

from __future__ import annotations

import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from scripts.tests.sandbox import ROOT
from testkit.cluster import HttpClient, Reply, unverified_tls_context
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
    # The released latency metric keeps its unconventional unit and labels.
    lines = [line for line in reply.text.splitlines(keepends=True) if "_latency_ms" not in line]
    result = run_promtool("check", "metrics", text="".join(lines))
    assert result.returncode == 0, result.stdout + result.stderr


def test_prometheus_scrapes_the_ports_of_the_systemd_units() -> None:
    configuration = (ROOT / "deploy/prometheus.yml").read_text("utf-8")
    jobs = dict(re.findall(r"job_name: (\S+).*?targets: \[\"[\d.]+:(\d+)", configuration, re.S))
    units = {
        path.name.partition("@")[0]: re.findall(r"--(?:http_)?addr=[\d.]+:(\d+)", text)[0]
        for path in ROOT.glob("*/deploy/*@.service")
        if (text := path.read_text("utf-8")) and "witness" not in path.name
    }
    assert jobs == units
