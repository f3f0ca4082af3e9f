"""The lock manager on the data of releases whose state machine had other rules."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from scripts.tests.releases import install, main_file_of, send, service_cluster
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ACQUIRE = {"lock_name": "a", "client_id": "ann", "request_id": "r"}
WITHDRAW = {"client_id": "bob", "request_id": "never sent"}


@asynccontextmanager
async def upgraded_without_node3(root: Path) -> AsyncIterator[Cluster]:
    """Kill a cluster of 0.2.0 in which ann holds `a`, and upgrade two of its nodes."""
    async with service_cluster("lock", main_file_of("lock", "0.2.0"), root) as cluster:
        token = (await send(cluster, 0, "/acquire", ACQUIRE))["fencing_token"]
        for node in cluster.nodes:
            node.kill()
        install(cluster, main_file_of("lock"))
        for node in cluster.nodes[:2]:
            node.start()
        for index in (0, 1):
            await cluster.ready(index)
        assert (await send(cluster, 0, "/acquire", ACQUIRE))["fencing_token"] == token
        yield cluster


async def test_all_commands_are_available_and_reach_the_last_member(tmp_path: Path) -> None:
    async def has_caught_up() -> bool:
        return bool((await send(cluster, 2, "/status"))["locks"] == 2)

    async with upgraded_without_node3(tmp_path) as cluster:
        assert (await send(cluster, 0, "/withdraw", WITHDRAW))["status"] == "withdrawn"
        await send(cluster, 0, "/acquire", {"lock_name": "b", "client_id": "bob", "value": "v"})
        cluster.nodes[2].start()
        await until(has_caught_up, "the last member to catch up")


async def keeps_hold_after_withdrawn_renewal(cluster: Cluster, name: str) -> bool:
    """Withdraw a renewal, check that all running nodes agree on the result, and return it."""
    for request_id in (f"{name} first", name):
        request = {"client_id": "ann", "request_id": request_id}
        await send(cluster, 0, "/acquire", {"lock_name": name, **request})
    await send(cluster, 0, "/withdraw", request)
    await send(cluster, 0, "/acquire", {"lock_name": f"after {name}", "client_id": "ann"})
    results = set()
    for index in range(cluster.size):

        async def read_locks(index: int = index) -> list[str] | None:
            locks = (await send(cluster, index, "/locks?consistency=stale"))["locks"]
            names = [lock["lock_name"] for lock in locks]
            return names if f"after {name}" in names else None

        results.add(name in await until(read_locks))
    assert len(results) == 1, "the nodes have diverged"
    return results.pop()


async def test_lock_rules_change_when_an_old_cluster_is_upgraded(tmp_path: Path) -> None:
    old_main_file = main_file_of("lock", "0.5.0")  # The last release with the earlier rules.
    async with service_cluster("lock", old_main_file, tmp_path) as cluster:
        assert not await keeps_hold_after_withdrawn_renewal(cluster, "old")
        await cluster.terminate_all()
        install(cluster, main_file_of("lock"))
        await cluster.start_all()
        assert await keeps_hold_after_withdrawn_renewal(cluster, "new")
