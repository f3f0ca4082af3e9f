"""Tests of `GET /watch`, values and minimum hold times on real nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from lock_support.cluster import DEADLINE_S, LockCluster, make_cluster, until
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


async def test_cut_off_leader_fails_waiters_and_next_leader_reports_change(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, proxied=True) as cluster:
        leader = await cluster.leader()
        hold = {"lock_name": "boss", "client_id": "ann"}
        await cluster.request(leader, "/acquire", {**hold, "value": "x", "min_hold_ms": 600_000})
        version = (await watch(cluster, leader)).json["version"]
        request = {"lock_name": "boss", "client_id": "bob", "wait_ms": 600_000}
        pending = asyncio.gather(
            watch(cluster, leader, version=version, wait_ms=600_000),
            cluster.request(leader, "/acquire", request),
        )

        async def has_waiter() -> bool:
            return (await cluster.status(leader)).get("waiters") == 1

        await until(has_waiter)
        others = tuple(index for index in range(3) if index != leader)
        cluster.partition({leader}, others, silent=True)
        assert [reply.status for reply in await pending] == [503, 503]

        leader = await cluster.leader(others)
        assert (await watch(cluster, leader)).json["version"] == version
        await cluster.request(leader, "/release", hold)
        assert values(await watch(cluster, leader, version=version, wait_ms=600_000)) == []
        busy = await cluster.request(leader, "/acquire", {**hold, "wait_ms": 0})
        assert [holder["released"] for holder in busy.json["holders"]] == [True]
        graph = await cluster.request(leader, "/wait-graph")
        assert {edge["blocker"] for edge in graph.json["edges"]} <= {"ann"}
