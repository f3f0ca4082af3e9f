"""Tests of the subcommands that administer a cluster, against real nodes."""

import asyncio
import json
import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lock_manager.vendor.nodekit.system.files import is_private
from lock_support.cluster import LockCluster, make_cluster
from lock_support.command_line import lock_manager, started
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def acquire(cluster: LockCluster, name: str, client: str = "ann", **fields: Any) -> Any:
    body = {"lock_name": name, "client_id": client, "wait_ms": 0, **fields}
    return (await cluster.request(await cluster.leader(), "/acquire", body)).json


async def keepalive(cluster: LockCluster, client: str) -> int:
    body = {"client_id": client}
    return (await cluster.request(await cluster.leader(), "/keepalive", body)).status


async def test_backup_restores_into_new_cluster_with_higher_tokens(tmp_path: Path) -> None:
    file = tmp_path / "locks.json"
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with make_cluster(tmp_path / "old", size=1) as old:
        token = (await acquire(old, "boss", value="10.0.0.1", ttl_ms=600_000))["fencing_token"]
        # These locks need several parts and several steps of the snapshot.
        groups = [[{"lock_name": f"{i}-{j}"} for j in range(60)] for i in range(30)]
        await asyncio.gather(*(acquire(old, None, locks=group) for group in groups))
        assert "saved 1801 holds" in (await lock_manager(old.urls, "backup", file)).stdout
        assert is_private(Path(file))
        last_token = (await acquire(old, "after the backup", "cyd"))["fencing_token"]

    async with make_cluster(tmp_path / "new") as new:
        await restart_awaiting_restore(new)
        damaged = tmp_path / "damaged.json"
        for data in (file.read_bytes()[:-99], file.read_bytes().replace(b"boss", b"bass")):
            damaged.write_bytes(data)
            result = await lock_manager(new.urls, "restore", damaged)
            assert (result.code, "damaged.json" in result.stderr) == (1, True)
        file.write_text(file.read_text(encoding="utf-8"), encoding="utf-16")  # As PowerShell does.
        assert "restored 1801 holds" in (await lock_manager(new.urls, "restore", file)).stdout
        assert "not empty" in (await lock_manager(new.urls, "restore", file)).stderr
        new.power_cut()
        await new.start_all()
        assert [await keepalive(new, client) for client in ("ann", "cyd")] == [200, 409]
        (holder,) = (await acquire(new, "boss", "bob"))["holders"]
        assert (holder["fencing_token"], holder["value"]) == (token, "10.0.0.1")
        assert (await new.status(await new.leader()))["locks"] == 1801
        assert (await acquire(new, "after the backup", "bob"))["fencing_token"] > last_token


async def restart_awaiting_restore(cluster: LockCluster) -> None:
    """Restart an unused cluster with `--await_restore`, and check that it rejects clients."""
    cluster.power_cut()
    for node in cluster.nodes:
        node.argv.append("--await_restore")
        node.start()
    leader = await cluster.leader()
    assert (await acquire(cluster, "early"))["error"] == "Waiting for restore"
    for path in ("/watch?lock_name=boss", "/admin/backup", "/readyz"):
        assert (await cluster.request(leader, path)).status == 503


async def test_raising_the_tokens_ends_the_wait_for_a_restore(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, size=1) as cluster:
        await restart_awaiting_restore(cluster)
        assert (await lock_manager(cluster.urls, "raise-tokens")).code == 0
        assert (await acquire(cluster, "a"))["fencing_token"] > 1 << 50


async def test_recovery_from_stale_survivor_raises_tokens(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        await acquire(cluster, "a")
        cluster.kill(0)
        await cluster.leader((1, 2))
        last_token = (await acquire(cluster, "b", "cyd"))["fencing_token"]
        cluster.power_cut()
        cluster.start(0)
        await until(lambda: _responds(cluster, 0))
        arguments = ("recover", "node2", "node3")
        assert (await lock_manager(cluster.urls, *arguments, "--yes")).code == 2
        assert (await lock_manager(cluster.urls[:1], *arguments)).code == 1  # Not confirmed.
        assert (await lock_manager(cluster.urls[:1], *arguments, "--yes")).code == 0
        cluster.kill(0)
        cluster.start(0)
        await cluster.ready(0)
        assert await keepalive(cluster, "cyd") == 409
        assert (await acquire(cluster, "b", "bob"))["fencing_token"] > last_token


async def test_recovery_checks_clock_against_entries_that_are_not_applied(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, size=2) as cluster:
        await cluster.leader()
        result = await lock_manager(cluster.urls, "raise-tokens", "--min_fencing_token", 1 << 60)
        assert str(1 << 60) in result.stdout
        assert (await acquire(cluster, "a"))["fencing_token"] == 1 << 60
        cluster.power_cut()
        cluster.start(0)
        await until(lambda: _responds(cluster, 0))
        for min_token in (None, 5):
            body = {"lost": ["node2"], "min_fencing_token": min_token}
            reply = await cluster.request(0, "/admin/recover", body)
            assert reply.json["error"] == "Clock is behind"
        await cluster.request(0, "/admin/recover", {**body, "min_fencing_token": 1 << 61})
        assert (await acquire(cluster, "b"))["fencing_token"] == 1 << 61


async def _responds(cluster: LockCluster, index: int) -> bool:
    return bool(await cluster.status(index))


async def roles(urls: list[str]) -> dict[str, str]:
    result = await lock_manager(urls, "members", "list", "--json")
    return {row["id"]: row["role"] for row in map(json.loads, result.stdout.splitlines())}


async def test_nodes_that_lost_their_disks_are_listed_as_rejected(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        for index in (0, 2):
            cluster.kill(index)
            shutil.rmtree(cluster.views[index].data_dir)
        for index in (0, 2):
            cluster.start(index)
            await until(partial(_responds, cluster, index))
        for urls in (cluster.urls[:2], cluster.urls[1:]):
            members = await roles(urls)
            assert (members["node1"], members["node3"]) == ("rejected", "rejected")


async def test_removal_that_would_lose_the_majority_is_refused(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        assert (await lock_manager(cluster.urls, "transfer", "node2")).code == 0
        table = (await lock_manager(cluster.urls, "members", "list")).stdout
        assert table.splitlines()[2].split()[:3] == ["node2", "2", "leader"]  # As in 0.4.0.
        cluster.kill(0)
        result = await lock_manager(cluster.urls, "members", "remove", "node3")
        assert (result.code, "--force" in result.stderr) == (1, True)
        reply = await cluster.request(1, "/admin/members", {"action": "remove", "id": "node3"})
        assert (reply.status, reply.json["nodes"]) == (409, ["node1"])
        assert (await lock_manager(cluster.urls, "members", "remove", "node1")).code == 0
        assert (await acquire(cluster, "a"))["status"] == "acquired"


async def test_forced_removal_completes_when_the_majority_returns(tmp_path: Path) -> None:
    async def is_proposed() -> bool:
        return len((await cluster.status(1))["peers"]) == 2

    async with make_cluster(tmp_path) as cluster:
        assert (await lock_manager(cluster.urls, "transfer", "node2")).code == 0
        cluster.kill(0)
        async with started(cluster.urls, "members", "remove", "node3", "--force"):
            await until(is_proposed)
        cluster.start(0)
        await cluster.ready(0)
        assert (await roles(cluster.urls[:2])).keys() == {"node1", "node2"}


@pytest.mark.skipif(os.name != "posix", reason="requires a named pipe")
async def test_backup_is_written_into_a_named_pipe(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    async with make_cluster(tmp_path, size=1) as cluster:
        await acquire(cluster, "a")
        with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
            assert (await lock_manager(cluster.urls, "backup", pipe)).code == 0
            assert len(json.load(reader)["holds"]) == 1
        result = await lock_manager(cluster.urls, "backup", "/dev/stdout")
        assert len(json.loads(result.stdout)["holds"]) == 1


async def test_transfer_and_removal_that_would_lose_majority(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        for _ in range(2):  # The second transfer has nothing to do.
            assert (await lock_manager(cluster.urls, "transfer", "node2")).code == 0
        result = await lock_manager(cluster.urls, "transfer", "node9")
        assert (result.code, "node9" in result.stderr) == (1, True)
        address = (await cluster.status(1))["peers"][2]["raft_addr"]
        addresses = ("--raft_addr", address, "--http_addr", address)
        result = await lock_manager(cluster.urls, "members", "add", "node4", *addresses)
        assert (result.code, "node3" in result.stderr) == (1, True)
        result = await lock_manager([address], "locks")
        assert (result.code, "--http_addr" in result.stderr) == (1, True)
        cluster.kill(0)
        assert await roles(cluster.urls) == {
            "node1": "unreachable",
            "node2": "leader",
            "node3": "follower",
        }
        result = await lock_manager(cluster.urls, "members", "remove", "node3")
        assert (result.code, "node1" in result.stderr) == (1, True)
        assert (await lock_manager(cluster.urls, "members", "remove", "node1")).code == 0
        assert await roles(cluster.urls) == {"node2": "leader", "node3": "follower"}


async def test_release_needs_hold_to_be_selected(tmp_path: Path) -> None:
    async with make_cluster(tmp_path, size=1) as cluster:
        token = (await acquire(cluster, "a/b", lock_type="shared"))["fencing_token"]
        await acquire(cluster, "a/b", "bob", lock_type="shared", min_hold_ms=600_000)
        for options, code in (
            ((), 2),
            (("--fencing_token", 99), 1),
            (("--client_id", "cyd"), 1),
            (("--fencing_token", token), 0),
            (("--client-id", "bob"), 0),
            (("--force",), 0),  # This ends bob's minimum hold time.
            (("--force",), 1),
        ):
            result = await lock_manager(cluster.urls, "release", "a/b", *options)
            assert result.code == code, (options, result)


async def test_keepalive_fails_only_if_someone_else_has_released_the_lock(tmp_path: Path) -> None:
    async with make_cluster(tmp_path) as cluster:
        clients = ("ann", "bob", "cyd")
        grants = [await acquire(cluster, name, name, ttl_ms=600_000) for name in clients]
        await lock_manager(cluster.urls, "release", "ann", "--client_id", "ann")
        token = grants[1]["fencing_token"]
        await lock_manager(cluster.urls, "release", "bob", "--fencing_token", token)
        body = {"lock_name": "cyd", "client_id": "cyd"}
        await cluster.request(await cluster.leader(), "/release", body)
        assert (await lock_manager(cluster.urls, "transfer")).code == 0
        assert [await keepalive(cluster, client) for client in clients] == [409, 409, 200]
