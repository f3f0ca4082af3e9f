"""The lock manager on old data, with a member that has been down since the upgrade."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from lock_manager import LockClient
from scripts.tests.releases import install, main_file_of, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ACQUIRE = {"lock_name": "a", "client_id": "ann", "request_id": "r"}
WITHDRAW = {"client_id": "bob", "request_id": "never sent"}


@asynccontextmanager
async def upgraded_without_node3(main_file: Path, root: Path) -> AsyncIterator[Cluster]:
    """Kill a cluster of 0.2.0 in which ann holds `a`, and start two nodes with `main_file`."""
    async with service_cluster("lock", main_file_of("lock", "0.2.0"), root) as cluster:
        token = (await send(cluster, 0, "/acquire", ACQUIRE))["fencing_token"]
        for node in cluster.nodes:
            node.kill()
        install(cluster, main_file)
        for node in cluster.nodes[:2]:
            node.start()
        for index in (0, 1):
            await cluster.ready(index)
        assert (await send(cluster, 0, "/acquire", ACQUIRE))["fencing_token"] == token
        yield cluster


async def test_all_commands_are_available_and_reach_the_last_member(tmp_path: Path) -> None:
    async def has_caught_up() -> bool:
        return bool((await send(cluster, 2, "/status"))["locks"] == 2)

    async with upgraded_without_node3(main_file_of("lock"), tmp_path) as cluster:
        assert (await send(cluster, 0, "/withdraw", WITHDRAW))["status"] == "withdrawn"
        await send(cluster, 0, "/acquire", {"lock_name": "b", "client_id": "bob", "value": "v"})
        cluster.nodes[2].start()
        await until(has_caught_up, "the last member to catch up")


async def test_client_and_command_work_while_0_5_0_rejects_new_commands(tmp_path: Path) -> None:
    async def is_withdraw_rejected() -> bool:
        for index in (0, 1):
            async with cluster.client(index) as http:
                reply = await http.post("/withdraw", WITHDRAW)
            if isinstance(reply, Reply) and reply.status == 409:
                return bool(reply.json["status"] == "upgrade")
        return False

    async def read_waiters() -> list[object]:
        return (await send(cluster, 0, "/locks/a"))["waiters"]

    async with upgraded_without_node3(main_file_of("lock", "0.5.0"), tmp_path) as cluster:
        await until(is_withdraw_rejected, "the rejection of /withdraw")
        async with LockClient(cluster.urls[:2]) as client:
            lock = client.lock("a")
            waiting = asyncio.create_task(lock.acquire())
            await until(read_waiters, "the request to wait")
            waiting.cancel()
            await asyncio.wait([waiting])
            command = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "lock_manager", "release", "a", "--client_id=ann"),
                f"--url={cluster.urls[0]}",
                cwd=ROOT / "distributed-lock-py" / "src",
                stderr=asyncio.subprocess.PIPE,
            )
            _, stderr = await command.communicate()
            assert (command.returncode, b"upgrade is incomplete" in stderr) == (0, True), stderr
            # The lock becomes free only once the canceled request has been cleaned up.
            async with client.lock("a", wait=60) as held:
                assert held.fencing_token
