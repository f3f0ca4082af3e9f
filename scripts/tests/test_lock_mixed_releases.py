"""The lock manager's new commands never reach a node of the last release."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from lock_manager import LockClient
from scripts.tests.releases import MAIN_FILES, extract_release, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, Reply, until
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]

CAMPAIGN = {"lock_name": "boss", "client_id": "ann", "value": "10.0.0.1"}


async def restart(
    cluster: Cluster, index: int, main_file: Path, *, is_admitted: bool = True
) -> None:
    node = cluster.nodes[index]
    node.kill()
    node.argv[1] = str(main_file)
    node.start()
    if is_admitted:
        await cluster.ready(index)


async def campaign_is_rejected(cluster: Cluster) -> bool:
    """Make the first node the leader, and return whether it rejects a request with a value."""
    if (await send(cluster, 0, "/status"))["state"] != "LEADER":
        await send(cluster, 0, "/admin/transfer", {"target": "node1"})
    async with cluster.client(0) as client:
        reply = await client.post("/acquire", CAMPAIGN)
    assert not (isinstance(reply, Reply) and reply.status == 200)
    return isinstance(reply, Reply) and reply.json.get("nodes") == ["node3"]


async def test_new_commands_wait_for_upgrade_and_then_exclude_old_node(tmp_path: Path) -> None:
    old_main_file = extract_release(RELEASES["0.2.0"], MAIN_FILES["lock"], tmp_path)
    new_main_file = ROOT / MAIN_FILES["lock"]
    cluster = service_cluster("lock", old_main_file, tmp_path)
    async with cluster:
        request = {"lock_name": "a", "client_id": "ann", "request_id": "r"}
        token = (await send(cluster, 0, "/acquire", request))["fencing_token"]
        for index in (0, 1):
            cluster.nodes[index].argv.append("--snapshot_entries=5")
            await restart(cluster, index, new_main_file)
        await until(lambda: campaign_is_rejected(cluster), "the rejection of a new command")
        assert (await send(cluster, 0, "/acquire", request))["fencing_token"] == token

        # The old node falls behind, and then installs a snapshot that a new node wrote.
        cluster.kill(2)
        for number in range(20):
            await send(cluster, 0, "/acquire", {"lock_name": f"l{number}", "client_id": "bob"})
        await restart(cluster, 2, old_main_file)

        async def has_caught_up() -> bool:
            status = await send(cluster, 2, "/status")
            return bool(status["locks"] == 21 and status["snapshot_index"])

        await until(has_caught_up, "the old node to catch up")

        await restart(cluster, 2, new_main_file)
        cluster.kill(2)
        await send(cluster, 0, "/acquire", CAMPAIGN)
        # The old release rejects the checksum, and would exit before it reaches its peers.
        identity_file = cluster.views[2].data_dir / "identity.json"
        identity = json.loads(identity_file.read_bytes())
        del identity["crc32"]
        identity_file.write_text(json.dumps(identity), "utf-8")
        await restart(cluster, 2, old_main_file, is_admitted=False)
        await until(lambda: "upgrade the node" in cluster.nodes[2].output(), "the rejection")
        assert cluster.nodes[2].running
        await restart(cluster, 2, new_main_file)


async def test_client_waits_and_withdraws_at_each_stage_of_an_upgrade(tmp_path: Path) -> None:
    async def read_waiters() -> list[object]:
        return (await send(cluster, 0, "/locks/a"))["waiters"]

    old_main_file = extract_release(RELEASES["0.4.0"], MAIN_FILES["lock"], tmp_path)
    async with service_cluster("lock", old_main_file, tmp_path) as cluster:
        await send(cluster, 0, "/acquire", {"lock_name": "a", "client_id": "ann"})
        for upgraded in ((), (0,), (1, 2)):
            for index in upgraded:
                await restart(cluster, index, ROOT / MAIN_FILES["lock"])
            if (await send(cluster, 0, "/status"))["state"] != "LEADER":
                await send(cluster, 0, "/admin/transfer", {"target": "node1"})
            async with LockClient(cluster.urls) as client, client.lock("b", value="v"):
                waiting = asyncio.create_task(client.lock("a").acquire())
                await until(read_waiters, "the request to wait")
                waiting.cancel()
                await asyncio.wait([waiting])
            assert not await read_waiters()
            assert all(node.running for node in cluster.nodes)
