"""Members that move, are replaced, lose their disks or are misconfigured.

These tests run complete nodes, with connections and files, on virtual time. See
`tests/cluster/test_members.py` for real processes under load, and `tests/sim` for crashes at every
step of a change.

A key's *home* is the member that stores it. When a home's data is lost, the versions of its keys
restart above 1,000,000, so that no version is reused.
"""

import asyncio
import shutil
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import msgspec
import pytest

from cache_support.simulated_workers import Worker, Workers, until
from mesi_cache import CacheNode, CacheUnavailable, ConfigError
from mesi_cache.node.failover import Failover
from mesi_cache.storage.records.transfer import KeyTransfer
from mesi_cache.vendor.nodekit.peers.connections import PeerLinks
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

KEYS = {f"k{number}": number for number in range(24)}  # Enough keys to cover every home.


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> Workers:
    return Workers(monkeypatch)


def node(root: Path, node_id: str, port: int, *peers: int, **flags: object) -> CacheNode:
    """Create a node on a loopback `port`, without starting it. `peers` are port numbers."""
    return CacheNode(
        addr=f"127.0.0.1:{port}",
        id=node_id,
        data_dir=root / node_id,
        peers=[f"http://127.0.0.1:{peer}" for peer in peers],
        **flags,
    )


async def start_cluster(
    workers: Workers, root: Path, count: int = 3, **flags: object
) -> list[Worker]:
    """Start nodes a, b, ... on ports 1, 2, ..., and write `KEYS`."""
    ports = range(1, count + 1)
    started = [
        await workers.start(
            node(root, "abcdef"[port - 1], port, *ports, **flags), "abcdef"[port - 1]
        )
        for port in ports
    ]
    await wait_connected(*started)
    await started[0].call(started[0].cache.set_many(KEYS))
    return started


async def wait_connected(*nodes: Worker) -> None:
    def is_connected(worker: Worker) -> bool:
        return len(_status(worker)["peers_connected"]) == len(nodes) - 1

    for member in nodes:
        await until(partial(is_connected, member), "the node is connected to all peers")


def _status(worker: Worker) -> Mapping[str, Any]:
    return worker.cache.status()


async def wait_settled(*nodes: Worker) -> None:
    """Wait until the nodes have the same member list and no change is in progress."""

    def agreed() -> bool:
        member_lists = {_member_summary(member) for member in nodes}
        return len(member_lists) == 1 and member_lists.pop()[1:] == (len(nodes), ())

    await until(agreed, "the change is complete")
    await wait_connected(*nodes)


def _member_summary(worker: Worker) -> tuple[int, int, tuple[str, ...]]:
    """Return the member list's version, its size, and the former members during a change."""
    assert worker.cache._member.node is not None
    members = worker.cache._member.node.machine.membership.members
    return members.version, len(members.names), members.previous


async def post_admin(worker: Worker, port: int, path: str, **body: object) -> tuple[int, Any]:
    """Send an operator's request from `worker`'s process."""

    async def call() -> tuple[int, Any]:
        url = f"http://127.0.0.1:{port}{path}"
        async with aiohttp.ClientSession() as session, session.post(url, json=body) as response:
            return response.status, await response.json()

    return await worker.call(call())


async def assert_all_keys_present(worker: Worker) -> None:
    assert await worker.call(worker.cache.get_many(KEYS)) == KEYS


def test_members_can_move_singly_and_together(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await start_cluster(workers, tmp_path)
        await b.call(b.cache.stop())
        b = await workers.start(node(tmp_path, "b", 12, 1, 3), "b")
        await wait_connected(a, b, c)
        await assert_all_keys_present(b)
        await assert_all_keys_present(a)
        workers.kill(a)  # a must find b's new address in members.json, not in its flags.
        a = await workers.start(node(tmp_path, "a", 1, 2, 3), "a")
        await wait_connected(a, b, c)
        for member in (a, b, c):
            workers.kill(member)
        a, b, c = [
            await workers.start(node(tmp_path, node_id, port, 21, 22, 23), node_id)
            for node_id, port in (("a", 21), ("b", 22), ("c", 23))
        ]
        await wait_connected(a, b, c)
        for member in (a, b, c):
            await assert_all_keys_present(member)
        assert _member_summary(a)[0] == 1  # The member list is unchanged.

    workers.run(main, seed=1)


def test_members_that_joined_find_each_other_after_moving_together(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        (a,) = await start_cluster(workers, tmp_path, 1)
        b = await workers.start(node(tmp_path, "b", 2, join=a.cache.url), "b")
        await wait_settled(a, b)
        c = await workers.start(node(tmp_path, "c", 3, join=a.cache.url), "c")
        await wait_settled(a, b, c)
        for member in (a, b, c):
            workers.kill(member)
        urls = ",".join(f"http://127.0.0.1:{port}" for port in (21, 22, 23))
        a = await workers.start(node(tmp_path, "a", 21, 22, 23), "a")
        b = await workers.start(node(tmp_path, "b", 22, join=urls), "b")
        c = await workers.start(node(tmp_path, "c", 23, join=urls), "c")
        await wait_connected(a, b, c)
        await assert_all_keys_present(c)

    workers.run(main, seed=1)


@pytest.mark.parametrize("has_reports", [True, False])
def test_copied_data_directory_is_rejected(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_reports: bool
) -> None:
    """The reports identify a node by its ID. Without them, the member name reveals the copy."""
    reason = "A copy of a data directory" if has_reports else "this is a copy of its data"
    if not has_reports:
        monkeypatch.setattr(
            "mesi_cache.transport.peers.PeerLinks",
            lambda *args, **options: PeerLinks(*args, **{**options, "lifecycle": None}),
        )

    async def main(loop: StreamLoop) -> None:
        a, b = await start_cluster(workers, tmp_path, 2)
        await b.call(b.cache.set("k0", "newer"))
        shutil.copytree(tmp_path / "b", tmp_path / "copy" / "b")
        copy = await workers.start(node(tmp_path / "copy", "b", 9, 1), "copy")
        copy_node = copy.cache._member.node
        assert copy_node is not None
        await until(
            lambda: reason in str(copy_node.not_ready_reason()),
            "the node is rejected",
        )
        own_key = next(key for key in KEYS if _home(copy, key) == b.cache.url)
        with pytest.raises(CacheUnavailable, match=reason):
            await copy.call(copy.cache.get(own_key))
        assert _status(a)["peers_connected"] == ["http://127.0.0.1:2"]
        assert await a.call(a.cache.get("k0")) == "newer"

    workers.run(main, seed=2)


def test_lost_member_is_removed_and_replaced(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await start_cluster(workers, tmp_path)
        assert c.cache._member.node is not None
        home = c.cache._member.node.machine.placement.home
        lost_keys = {key for key in KEYS if home(key) == c.cache.url}
        workers.kill(c)
        await until(lambda: len(_status(a)["peers_connected"]) == 1, "c is disconnected")
        status, body = await post_admin(a, 1, "/admin/leave", addr="127.0.0.1:3")
        assert (status, body["error"]) == (409, "A member is absent")
        status, body = await post_admin(a, 2, "/admin/leave", addr="c", lost=True)
        assert (status, body["status"]) == (202, "leaving")
        await wait_settled(a, b)
        d = await workers.start(node(tmp_path, "d", 3, join="http://127.0.0.1:2"), "d")
        await wait_settled(a, b, d)
        remaining = {key: value for key, value in KEYS.items() if key not in lost_keys}
        assert lost_keys
        assert await d.call(d.cache.get_many(KEYS)) == remaining
        assert await a.call(a.cache.set(min(lost_keys), 1)) > 1_000_000  # No version is reused.

    workers.run(main, seed=3)


@pytest.mark.parametrize("slow_member", range(4))
def test_leave_is_reported_as_accepted_if_a_member_stores_the_view_late(
    slow_member: int, workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow coordinator receives the new member list before it has installed the last view."""
    save_view = Failover._save_view

    async def main(loop: StreamLoop) -> None:
        members = await start_cluster(workers, tmp_path, 4)
        await until(
            lambda: all(_status(member)["backups"]["state"] == "in_sync" for member in members),
            "the backups are in sync",
        )
        slow_node = members[slow_member].cache._member.require_node()

        async def save_view_slowly(failover, replication, state):
            is_last_view = state.view is not None and state.view.successor is not None
            if is_last_view and replication is slow_node.machine.replication:
                await asyncio.sleep(1)
            await save_view(failover, replication, state)

        monkeypatch.setattr(Failover, "_save_view", save_view_slowly)
        status, body = await post_admin(members[0], 1, "/admin/leave", addr="d")
        assert (status, body.get("status")) == (202, "leaving")
        await wait_settled(*members[:3])
        await assert_all_keys_present(members[0])

    workers.run(main, seed=17)


def test_change_is_listed_while_a_member_deletes_its_backups(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_only = KeyTransfer.keep_only

    async def delete_slowly(*args: Any) -> None:
        await asyncio.sleep(6)
        await keep_only(*args)

    async def main(loop: StreamLoop) -> None:
        a, b, _ = await start_cluster(workers, tmp_path)
        driver = b.cache._member.require_node()
        await until(
            lambda: driver.membership.describe().backups.state == "in_sync", "backups exist"
        )
        await asyncio.sleep(1)
        monkeypatch.setattr(KeyTransfer, "keep_only", delete_slowly)
        status, _ = await post_admin(b, 2, "/admin/leave", addr="127.0.0.1:3")
        assert status == 202
        assert driver.membership.describe().change.leaving == ["http://127.0.0.1:3"]
        await wait_settled(a, b)
        assert driver.membership.describe().change is None

    workers.run(main, seed=1)


def test_versions_are_not_reused_after_disk_loss(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await start_cluster(workers, tmp_path)
        workers.kill(b)
        shutil.rmtree(tmp_path / "b")
        b = await workers.start(node(tmp_path, "b", 2, 1, 3), "b")
        await wait_connected(a, b, c)
        versions = {await a.call(a.cache.set(key, 0)) for key in KEYS}
        assert min(versions) == 2
        assert all(version == 2 or version > 1_000_000 for version in versions)

    workers.run(main, seed=4)


@pytest.mark.parametrize("leases_expired", [False, True])
def test_stop_cancels_timers_of_restarted_node(
    leases_expired: bool, workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(loop: StreamLoop) -> None:
        _, b, c = await start_cluster(workers, tmp_path)
        if not leases_expired:
            # Node b cannot revoke its old leases without c, so it must wait for them.
            workers.kill(c)
        workers.kill(b)
        b = await workers.start(node(tmp_path, "b", 2, 1, 3), "b")
        stopped = b.cache._member.require_node()
        if leases_expired:
            await until(lambda: not _not_ready_reason(b), "the old leases have expired")
            await b.call(b.cache.get_many(KEYS))
        await b.call(b.cache.stop())
        callback = Mock()
        monkeypatch.setattr(stopped.machine, "tick", callback)
        await asyncio.sleep(10)
        callback.assert_not_called()

    workers.run(main, seed=4)


async def assert_no_version_reused(worker: Worker) -> None:
    """Assert that lost keys restart at a high version.

    All `KEYS` must have been written exactly once, so the surviving keys reach version 2.
    """
    versions = {await worker.call(worker.cache.set(key, 0)) for key in KEYS}
    assert min(versions) == 2
    assert max(versions) > 1_000_000


def _not_ready_reason(worker: Worker) -> str:
    """Return the reason why the node is not ready, or "" if it is ready."""
    assert worker.cache._member.node is not None
    return worker.cache._member.node.not_ready_reason() or ""


@pytest.mark.parametrize("wiped_nodes", ["b", "bc"])
def test_disk_loss_is_detected_when_empty_node_starts_first(
    workers: Workers, tmp_path: Path, wiped_nodes: str
) -> None:
    async def main(loop: StreamLoop) -> None:
        # With backups, the empty nodes would wait for a proof instead of continuing.
        for member in await start_cluster(workers, tmp_path, copies=1):
            await member.call(member.cache.stop())
        for node_id in wiped_nodes:
            shutil.rmtree(tmp_path / node_id)
        restarted: list[Worker] = []
        for node_id, port in (("b", 2), ("c", 3), ("a", 1)):
            restarted.append(await workers.start(node(tmp_path, node_id, port, 1, 2, 3), node_id))
            await until(lambda: not _not_ready_reason(restarted[-1]), "the node is ready")
        await assert_no_version_reused(restarted[-1])

    workers.run(main, seed=9)


def test_empty_node_with_slow_clock_is_rejected(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await start_cluster(workers, tmp_path, 2)
        workers.kill(b)
        shutil.rmtree(tmp_path / "b")
        workers.clock_behind_s = 7 * 3600
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await until(lambda: "set the clock" in _not_ready_reason(b), "the node is rejected")
        assert not _not_ready_reason(a)
        await b.call(b.cache.stop())
        workers.clock_behind_s = 0
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await assert_no_version_reused(b)

    workers.run(main, seed=10)


def test_epoch_increases_after_immediate_disk_loss(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        epochs = set()
        for _ in range(3):
            a = await workers.start(node(tmp_path, "a", 1, 2), "a")
            epochs.add(_status(a)["epoch"])
            workers.kill(a)
            shutil.rmtree(tmp_path / "a")
        assert len(epochs) == 3

    workers.run(main, seed=11)


def test_sole_initial_member_relearns_members_after_disk_loss(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        (a,) = await start_cluster(workers, tmp_path, 1)
        b = await workers.start(node(tmp_path, "b", 2, join="http://127.0.0.1:1"), "b")
        await wait_settled(a, b)
        workers.kill(a)
        shutil.rmtree(tmp_path / "a")
        a = await workers.start(node(tmp_path, "a", 1), "a")
        await wait_settled(a, b)
        await assert_no_version_reused(b)

    workers.run(main, seed=12)


@pytest.mark.parametrize(("node_id", "port", "other"), [("a", 1, 2), ("b", 2, 1)])
def test_moved_member_is_found_by_joiner_and_can_leave(
    workers: Workers, tmp_path: Path, node_id: str, port: int, other: int
) -> None:
    """`port` belongs to the member that moves, and `other` is the port of the member that stays."""

    async def main(loop: StreamLoop) -> None:
        members = await start_cluster(workers, tmp_path, 2)
        other_member = members[other - 1]
        workers.kill(members[port - 1])
        moved = await workers.start(node(tmp_path, node_id, 12, other), node_id)
        await wait_connected(other_member, moved)
        c = await workers.start(node(tmp_path, "c", 3, join=other_member.cache.url), "c")
        await wait_settled(other_member, moved, c)
        assert (await post_admin(c, 3, "/admin/leave", addr=node_id))[0] == 202
        await wait_settled(other_member, c)
        await assert_all_keys_present(c)

    workers.run(main, seed=13)


def test_two_lost_members_are_removed_together(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await start_cluster(workers, tmp_path)
        workers.kill(b)
        workers.kill(c)
        assert (await post_admin(a, 1, "/admin/leave", addr="b, 127.0.0.1:3", lost=True))[0] == 202
        await wait_settled(a)
        await assert_no_version_reused(a)
        status, body = await post_admin(a, 1, "/admin/leave", addr="a", lost=True)
        assert (status, body["error"]) == (409, "The last member cannot leave")

    workers.run(main, seed=14)


@pytest.mark.parametrize("nodes_with_data", ["b", "ab"])
def test_nodes_started_without_peers_can_be_merged(
    workers: Workers, tmp_path: Path, nodes_with_data: str
) -> None:
    async def main(loop: StreamLoop) -> None:
        ports = {"a": 1, "b": 2}
        for node_id, port in ports.items():
            alone = await workers.start(node(tmp_path, node_id, port), node_id)
            if node_id in nodes_with_data:
                await alone.call(alone.cache.set_many(KEYS))
            await alone.call(alone.cache.stop())
        a, b = [
            await workers.start(node(tmp_path, node_id, ports[node_id], 1, 2), node_id)
            for node_id in ports
        ]
        if nodes_with_data == "ab":
            await until(
                lambda: all("except one" in _not_ready_reason(worker) for worker in (a, b)),
                "both nodes report the conflict",
            )
            workers.kill(a)
            shutil.rmtree(tmp_path / "a")
            a = await workers.start(node(tmp_path, "a", 1, 2), "a")
        await wait_settled(a, b)
        await assert_all_keys_present(a)

    workers.run(main, seed=15)


def test_graceful_stop_keeps_lease_wait_of_previous_run(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await start_cluster(workers, tmp_path, 2)
        workers.kill(a)  # To b, this looks like a partition in which a keeps its copies.
        workers.kill(b)
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await b.call(b.cache.stop())
        started = msgspec.json.decode((tmp_path / "b" / "started.json").read_bytes())
        assert started["longest_lease_ms"] == 2_000

    workers.run(main, seed=16)


def test_node_started_without_peers_hands_over_its_keys(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        alone = await workers.start(node(tmp_path, "a", 1), "alone")
        await alone.call(alone.cache.set_many(KEYS))
        await alone.call(alone.cache.stop())
        a = await workers.start(node(tmp_path, "a", 1, 2), "a")
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await wait_settled(a, b)
        await assert_all_keys_present(b)
        homes = {_home(b, key) for key in KEYS}
        assert homes == {a.cache.url, b.cache.url}

    workers.run(main, seed=5)


@pytest.mark.parametrize("copies", [1, 2])
def test_keys_returning_to_old_home_are_current(
    workers: Workers, tmp_path: Path, copies: int
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await start_cluster(workers, tmp_path, 2)
        joining = node(tmp_path, "c", 3, join="http://127.0.0.1:1", copies=copies)
        c = await workers.start(joining, "c")
        await wait_settled(a, b, c)
        newer = {key: value + 100 for key, value in KEYS.items() if value % 2}
        await b.call(b.cache.set_many(newer))
        for key in sorted(KEYS.keys() - newer.keys()):
            assert await c.call(c.cache.delete(key))
        assert (await post_admin(a, 1, "/admin/leave", addr="c"))[0] == 202
        await wait_settled(a, b)
        assert await a.call(a.cache.get_many(KEYS)) == newer
        assert await b.call(b.cache.get_many(KEYS)) == newer
        await c.call(c.cache.stop())
        with pytest.raises(ConfigError, match="has left the cluster"):
            await workers.start(node(tmp_path, "c", 3, 1, 2), "c")

    workers.run(main, seed=7)


def _home(worker: Worker, key: str) -> str:
    assert worker.cache._member.node is not None
    return worker.cache._member.node.machine.placement.home(key)


def test_graceful_stop_without_copies_skips_lease_wait(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await start_cluster(workers, tmp_path, 2)
        await b.call(b.cache.get_many(KEYS))
        waits = []
        for member in (b, a):
            await member.call(member.cache.stop())
        for node_id in "ab":
            started = msgspec.json.decode((tmp_path / node_id / "started.json").read_bytes())
            waits.append(started["longest_lease_ms"])
        # Node b stopped while a still held copies of b's keys, so only b must wait after a restart.
        assert waits == [0, 2_000]

    workers.run(main, seed=8)


def test_coordinator_can_leave_but_last_member_cannot(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        nodes = {member.cache.url: member for member in await start_cluster(workers, tmp_path)}
        while len(nodes) > 1:
            any_member = next(iter(nodes.values()))
            assert any_member.cache._member.node is not None
            coordinator = any_member.cache._member.node.machine.membership.members.coordinator
            port = int(coordinator.rpartition(":")[2])
            status, body = await post_admin(any_member, port, "/admin/leave", addr=coordinator)
            assert (status, body["status"]) == (202, "leaving")
            departed = nodes.pop(coordinator)
            await wait_settled(*nodes.values())
            with pytest.raises(CacheUnavailable, match="has left the cluster"):
                await departed.call(departed.cache.get("k0"))
            await departed.call(departed.cache.stop())
        (last,) = nodes.values()
        await assert_all_keys_present(last)
        status, body = await post_admin(
            last, int(last.cache.url[-1]), "/admin/leave", addr=last.cache.url
        )
        assert (status, body["error"]) == (409, "The last member cannot leave")

    workers.run(main, seed=6)


def test_only_worker_repairs_its_own_slot_from_its_stand_ins(
    workers: Workers, tmp_path: Path
) -> None:
    async def start_pool() -> Worker:
        addresses = [f"127.0.0.1:{port}" for port in (1, 2, 3)]
        return await workers.start(CacheNode(addr=addresses, data_dir=tmp_path))

    async def main(loop: StreamLoop) -> None:
        worker = await start_pool()
        await until(lambda: _status(worker)["backups"]["state"] == "in_sync", "backups exist")
        await worker.call(worker.cache.set_many(KEYS))
        await worker.call(worker.cache.stop())
        (tmp_path / "127.0.0.1-1" / "memory.db").write_bytes(b"damaged")
        worker = await start_pool()
        await worker.call(worker.cache.stop())  # This ends the wait for the other members.
        await assert_all_keys_present(await start_pool())

    workers.run(main, seed=1)
