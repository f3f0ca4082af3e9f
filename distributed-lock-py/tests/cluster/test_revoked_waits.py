"""Tests that waiting requests end, and releases fail, when their token is revoked."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from lock_manager import LockClient, Refused, blocking
from lock_support.cluster import DEADLINE_S, make_cluster
from testkit.browser import tokens_file
from testkit.cluster import Reply, until
from testkit.cluster.client_calls import resolve

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_revoked_waiters_leave_the_queue(tmp_path: Path) -> None:
    flags = (tokens_file(tmp_path, operator="admin", revoked="write"),)
    async with make_cluster(tmp_path, extra_flags=flags, token="operator") as cluster:
        leader = await cluster.leader()

        async def wait(node: int, path: str, body: Any = None) -> int:
            headers = {"Authorization": "Bearer revoked", "X-Forward": "true"}
            async with cluster.client(node % cluster.size, headers) as client:
                reply = await (
                    client.get(path, timeout_s=DEADLINE_S)
                    if body is None
                    else client.post(path, body, timeout_s=DEADLINE_S)
                )
            assert isinstance(reply, Reply), reply
            return reply.status

        async def has_waiters(count: int) -> bool:
            return (await cluster.status(leader)).get("waiters") == count

        await cluster.request(leader, "/acquire", {"lock_name": "a", "client_id": "ann"})
        version = (await cluster.request(leader, "/watch?lock_name=a")).json["version"]
        acquire = {"lock_name": "a", "wait_ms": 600_000}
        statuses = asyncio.gather(
            wait(leader, f"/watch?lock_name=a&version={version}&wait_ms=60000"),
            wait(leader, "/acquire", acquire | {"client_id": "direct"}),
            wait(leader + 1, "/acquire", acquire | {"client_id": "forwarded"}),
        )
        await until(lambda: has_waiters(2))
        tokens_file(tmp_path, operator="admin")
        assert await statuses == [401, 401, 401]
        await until(lambda: has_waiters(0))


async def test_rejected_release_names_the_locks_that_stay_held(tmp_path: Path) -> None:
    flags = (tokens_file(tmp_path, operator="admin", revoked="write"),)
    async with (
        make_cluster(tmp_path, size=1, extra_flags=flags, token="operator") as cluster,
        cluster.client(0, {"Authorization": "Bearer revoked"}) as http,
        LockClient(cluster.urls, token="revoked") as client,
    ):

        async def is_revoked() -> bool:
            return (await http.get("/locks")).status == 401

        async def revoke_in_block() -> None:
            async with client.lock("block", ttl=600):
                tokens_file(tmp_path, operator="admin")
                await until(is_revoked)

        with blocking.LockClient(cluster.urls, token="revoked") as blocking_client:
            locks = [client.locks(["a", "b"], ttl=600), blocking_client.locks(["c", "d"], ttl=600)]
            for lock in locks:
                assert await resolve(lock.acquire())
            with pytest.raises(Refused, match="could not release block"):
                await revoke_in_block()
            for lock, names in zip(locks, ("a, b", "c, d"), strict=True):
                with pytest.raises(Refused, match=f"could not release {names}"):
                    await resolve(lock.release())
        assert (await cluster.status(0))["locks"] == 5
