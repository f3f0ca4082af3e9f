"""Tests that neither `--queues_file` nor a restore shortens the retention of an existing queue."""

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from message_queue.cli.main import main
from queue_support.http_calls import get, produce, put
from queue_support.nodes import queue_cluster
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]

HOUR_MS = 3_600_000
# The retention that each queue has when the file or the backup, with one hour, is applied.
CHANGES = {"unlimited": None, "longer": 2 * HOUR_MS, "shorter": HOUR_MS // 2, "deleted": HOUR_MS}
EXPECTED = {"unlimited": None, "longer": 2 * HOUR_MS, "shorter": HOUR_MS, "deleted": HOUR_MS}


async def run(cluster: Cluster, *arguments: str) -> Result:
    env = {"MESSAGE_QUEUE_URL": cluster.urls[0]}
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments, env=env)
    assert result.exit_code == 0, result.output
    return result


async def change_retentions(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        for queue, retention_ms in CHANGES.items():
            await put(client, f"/queues/{queue}", {"retention_ms": retention_ms, "max_length": 1})
        await client.request("DELETE", "/queues/deleted")
        await client.request("DELETE", "/queues/implicit")
        await produce(client, "implicit", "job")


async def check_retentions(cluster: Cluster, report: str) -> None:
    async with cluster.client(0) as client:
        for queue, retention_ms in (EXPECTED | {"implicit": None}).items():
            settings = (await get(client, f"/queues/{queue}")).json["settings"]
            assert (settings["retention_ms"], settings["max_length"]) == (retention_ms, 9), queue
    for queue, kept in (("unlimited", "none"), ("implicit", "none"), ("longer", 2 * HOUR_MS)):
        assert f"queue {queue} keeps retention_ms {kept}, because {HOUR_MS}" in report
    assert report.count("keeps retention_ms") == 3


@pytest.mark.parametrize(
    "retention", [{"retention_ms": HOUR_MS}, {"sqs": {"MessageRetentionPeriod": 3600}}]
)
async def test_restart_keeps_the_longer_retention(tmp_path: Path, retention: dict) -> None:
    file = tmp_path / "queues.json"
    queues = dict.fromkeys([*CHANGES, "implicit"], retention | {"max_length": 9})
    file.write_text(json.dumps({"queues": queues}), "utf-8")
    async with queue_cluster(tmp_path, size=1, flags=(f"--queues_file={file}",)) as cluster:
        await change_retentions(cluster)
        assert await cluster.nodes[0].terminate() == 0
        cluster.start(0)
        await cluster.ready(0)
        await check_retentions(cluster, cluster.nodes[0].output())


async def test_merge_keeps_the_longer_retention(tmp_path: Path) -> None:
    file = str(tmp_path / "backup")
    async with queue_cluster(tmp_path, size=1) as cluster:
        for queue in (*CHANGES, "implicit"):
            await run(cluster, "create", queue, "--retention=3600", "--max-length=9")
        await run(cluster, "subscribe", "events", "deleted")
        await run(cluster, "backup", file)
        await change_retentions(cluster)
        await check_retentions(cluster, (await run(cluster, "restore", "--merge", file)).stderr)
