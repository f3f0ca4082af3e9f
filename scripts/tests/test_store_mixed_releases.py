"""A write to the store takes effect once, whichever release receives its retry."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest

from scripts.tests.releases import MAIN_FILES, extract_release, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, until
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def is_live(cluster: Cluster, primary: int) -> bool:
    return bool((await send(cluster, primary, "/status")).get("link") == "live")


async def write(cluster: Cluster, primary: int, number: int) -> None:
    """Send a numbered write, and check that it has created the version with that number."""
    await until(partial(is_live, cluster, primary), "the replica to catch up")
    body, headers = {"key": "k", "value": number}, {"Idempotency-Key": f"session:{0:024}:{number}"}
    async with cluster.client(primary) as client:
        reply = await client.request(
            "POST", "/set", body=json.dumps(body).encode(), headers=headers
        )
    assert (reply.json, reply.headers["etag"]) == ({"status": "ok", **body}, f'"{number}"')


async def test_numbered_write_is_replayed_by_the_other_release(tmp_path: Path) -> None:
    old_main_file = extract_release(RELEASES["0.4.0"], MAIN_FILES["secure"], tmp_path)
    async with service_cluster("secure", old_main_file, tmp_path) as cluster:
        primary, replica = 0, cluster.nodes[1]
        await write(cluster, primary, 1)
        replica.kill()
        replica.argv[1] = str(ROOT / MAIN_FILES["secure"])
        replica.start()
        await cluster.ready(1)
        for number in (2, 3):
            await write(cluster, primary, number)
            primary = 1 - primary
            await send(cluster, primary, "/admin/promote", {})
            await write(cluster, primary, number)
