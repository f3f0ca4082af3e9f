"""Tests of `GET /watch`, values and minimum hold times on real nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from lock_support.cluster import DEADLINE_S, LockCluster, make_cluster
from testkit.cluster import Reply

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def watch(cluster: LockCluster, index: int, **query: Any) -> Reply:
    async with cluster.client(index) as client:
        reply = await client.get("/watch", timeout_s=DEADLINE_S, lock_name="boss", **query)
    assert isinstance(reply, Reply), reply
    return reply


def values(reply: Reply) -> list[str]:
    return [holder["value"] for holder in reply.json["holders"]]


async def test_watch_reports_grant_new_value_and_expiry(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, size=1) as cluster:
        free = await watch(cluster, 0)
        assert (await watch(cluster, 0, version=free.json["version"], wait_ms=20)).json == free.json
        version = free.json["version"]
        for value in ("10.0.0.1", "10.0.0.2"):
            change = asyncio.create_task(watch(cluster, 0, version=version, wait_ms=600_000))
            request = {"lock_name": "boss", "client_id": "ann", "value": value}
            await cluster.request(0, "/acquire", request)
            assert values(await change) == [value]
            version = (await change).json["version"]
        await cluster.request(0, "/acquire", {**request, "ttl_ms": 200})
        assert (await watch(cluster, 0, version=version, wait_ms=600_000)).json == free.json
        for field, value in (("value", "é" * 600), ("value", ""), ("min_hold_ms", 0)):
            reply = await cluster.request(0, "/acquire", {**request, field: value})
            assert (reply.status, reply.json["field"]) == (400, field)
