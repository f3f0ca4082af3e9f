"""Tests of `X-Forward: true`, with which a follower relays a request to the leader."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from lock_support.cluster import DEADLINE_S, LockCluster, make_cluster
from testkit.browser import tokens_file
from testkit.cluster import Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LockCluster]:
    directory = tmp_path_factory.mktemp("forwarding")
    flags = (tokens_file(directory, operator="admin"),)
    async with make_cluster(directory, extra_flags=flags, token="operator") as cluster:
        yield cluster


async def forward(cluster: LockCluster, leader: int, path: str, body: Any = None) -> Reply:
    """Send a request to a follower with `X-Forward: true`."""
    async with cluster.client((leader + 1) % cluster.size, {"X-Forward": "true"}) as client:
        reply = await (
            client.get(path, timeout_s=DEADLINE_S)
            if body is None
            else client.post(path, body, timeout_s=DEADLINE_S)
        )
    assert isinstance(reply, Reply), reply
    return reply


async def has_waiters(cluster: LockCluster, leader: int, count: int) -> bool:
    return (await cluster.status(leader)).get("waiters") == count


async def test_every_redirecting_route_is_forwarded(cluster: LockCluster) -> None:
    leader = await cluster.leader()
    hold = {"lock_name": "../a/é", "client_id": "ann"}
    for path, body, status in (
        ("/acquire", hold, 200),
        ("/acquire", {**hold, "client_id": "bob", "wait_ms": 0}, 409),
        ("/keepalive", {"client_id": "ann"}, 200),
        ("/validate?lock_name=a&fencing_token=1", None, 200),
        ("/locks", None, 200),
        ("/locks/..%2Fa%2F%C3%A9", None, 200),
        ("/watch?lock_name=a", None, 200),
        ("/wait-graph", None, 200),
        ("/admin/backup", None, 200),
        ("/admin/members", {"action": "remove", "id": "unknown"}, 409),
        ("/admin/transfer", {"target": "unknown"}, 409),
        ("/admin/force_release", {"lock_name": "b", "reason": "test"}, 200),
        ("/release", hold, 200),
        ("/release_all", {"client_id": "ann"}, 200),
    ):
        assert (await cluster.request((leader + 1) % cluster.size, path, body)).status == 307
        reply = await forward(cluster, leader, path, body)
        assert (reply.status, reply.headers["x-forwarded-to"]) == (status, cluster.url(leader)), (
            path
        )
        if path.startswith("/locks/"):
            assert reply.json["holders"][0]["client_id"] == "ann"


async def test_many_forwarded_waiters_do_not_block_release(cluster: LockCluster) -> None:
    leader = await cluster.leader()
    await forward(cluster, leader, "/acquire", {"lock_name": "busy", "client_id": "ann"})
    request = {"lock_name": "busy", "lock_type": "shared", "wait_ms": 60_000}
    waiters = [
        asyncio.create_task(forward(cluster, leader, "/acquire", {**request, "client_id": f"c{i}"}))
        for i in range(120)
    ]
    await until(lambda: has_waiters(cluster, leader, len(waiters)))
    await forward(cluster, leader, "/release", {"lock_name": "busy", "client_id": "ann"})
    assert {reply.status for reply in await asyncio.gather(*waiters)} == {200}


async def test_wait_outlasts_probes_and_disconnect_reaches_leader(cluster: LockCluster) -> None:
    leader = await cluster.leader()
    await forward(cluster, leader, "/acquire", {"lock_name": "held", "client_id": "ann"})
    request = {"lock_name": "held", "client_id": "bob", "wait_ms": 600_000}
    waiter = asyncio.create_task(forward(cluster, leader, "/acquire", request))
    reply = await forward(
        cluster, leader, "/acquire", {**request, "client_id": "cyd", "wait_ms": 2_000}
    )
    assert reply.json["status"] == "timeout"
    await until(lambda: has_waiters(cluster, leader, 1))
    waiter.cancel()
    await until(lambda: has_waiters(cluster, leader, 0))
