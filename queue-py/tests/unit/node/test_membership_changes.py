"""Tests of how a node stores changes to the ring (the versioned member list) and to addresses."""

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from message_queue.core.messages import Member, Membership
from message_queue.core.operations import Response
from message_queue.core.placement.membership import initial_ring
from message_queue.node.ring.bootstrap import JoinRequest, RingAssignment, save_ring
from message_queue.node.ring.membership import ClusterMembership
from message_queue.node.routing.peer_table import PeerTable
from message_queue.storage.ring_file import read_ring

INITIAL_RING = initial_ring(("a:1", "b:1", "c:1"), 8, 3)


class FakeNode(SimpleNamespace):
    """The parts of a node that `ClusterMembership` uses."""

    def __init__(self, ring: Membership) -> None:
        super().__init__(
            config=SimpleNamespace(
                position=0, scheme="http", addr="a:1", public_addr="a:1", node_id=""
            ),
            peers=PeerTable({}, {0: "a:1", 1: "b:1", 2: "c:1"}),
            replicator=SimpleNamespace(ring=ring),
            notify_change=lambda: None,
            tasks=[],
        )

    def spawn(self, coroutine: Any) -> None:
        self.tasks.append(asyncio.ensure_future(coroutine))

    def adopt(self, membership: ClusterMembership, version: int) -> None:
        """Simulate the commit of a ring with this version."""
        self.replicator.ring = replace(INITIAL_RING, version=version)
        membership.on_ring_committed(self.replicator.ring)


async def test_wait_for_ring_returns_when_version_arrives(tmp_path: Path) -> None:
    node = FakeNode(INITIAL_RING)
    polls = 0

    async def wait_for_change(_: float) -> None:
        nonlocal polls
        polls += 1
        if polls == 3:
            node.replicator.ring = replace(INITIAL_RING, version=4)

    node.wait_for_change = wait_for_change
    membership = ClusterMembership(node, RingAssignment(0, "c", INITIAL_RING), tmp_path)  # type: ignore[arg-type]  # partial fake
    assert await membership.wait_for_ring(Response(202, b'{"version":4}'))
    assert polls == 3
    assert not await membership.wait_for_ring(Response(202, b'{"version":5}'), timeout_s=0.0)


async def test_ring_writes_are_serialized_and_latest_wins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_lock = threading.Lock()
    written_versions: list[int] = []
    may_finish = threading.Event()

    def slow_save(data_dir: Path, ring: Membership) -> None:
        assert write_lock.acquire(blocking=False), "two threads are writing the file"
        released = may_finish.wait(10)
        written_versions.append(ring.version)
        save_ring(data_dir, ring)
        write_lock.release()
        assert released

    monkeypatch.setattr("message_queue.node.ring.membership.save_ring", slow_save)
    node = FakeNode(INITIAL_RING)
    membership = ClusterMembership(node, RingAssignment(0, "c", INITIAL_RING), tmp_path)  # type: ignore[arg-type]  # partial fake
    for version in (2, 3, 4):
        node.adopt(membership, version)
        await asyncio.sleep(0)
    may_finish.set()
    await asyncio.gather(*node.tasks)
    assert written_versions[-1] == 4
    stored = read_ring(tmp_path)
    assert stored is not None
    assert stored.version == 4


async def test_failed_ring_write_is_retried_on_next_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_save(data_dir: Path, ring: Membership) -> None:
        raise OSError(28, "No space left on device")

    node = FakeNode(INITIAL_RING)
    membership = ClusterMembership(node, RingAssignment(0, "c", INITIAL_RING), tmp_path)  # type: ignore[arg-type]  # partial fake
    with monkeypatch.context() as patched:
        patched.setattr("message_queue.node.ring.membership.save_ring", failing_save)
        node.adopt(membership, 2)
        await asyncio.gather(*node.tasks)
    assert read_ring(tmp_path) is None
    node.adopt(membership, 3)
    await asyncio.gather(*node.tasks)
    stored = read_ring(tmp_path)
    assert stored is not None
    assert stored.version == 3


async def test_moved_member_receives_addresses_of_others(tmp_path: Path) -> None:
    ring = replace(
        INITIAL_RING, version=4, members=((0, Member("a:1", "a")), (3, Member("d:1", "d")))
    )
    node = FakeNode(ring)
    node.config.peers = ()
    address_updates: list[tuple[int, str]] = []
    node.links = SimpleNamespace(
        connected=set(), add_urls=lambda *update: address_updates.append(update)
    )
    membership = ClusterMembership(node, RingAssignment(0, "c", ring), tmp_path)  # type: ignore[arg-type]  # partial fake
    assignment = await membership.admit(JoinRequest("d", "d:2", 3))
    assert isinstance(assignment, RingAssignment)
    assert dict(assignment.ring.members) == {0: Member("a:1"), 3: Member("d:2", "d")}
    assert address_updates == [(3, "http://d:2", "http://d:2")]
    for impostor in (JoinRequest("x", "x:1", 3), JoinRequest("b", "b:1", 1)):
        assert isinstance(await membership.admit(impostor), Response)
    node.links.connected = {3}
    await membership.admit(JoinRequest("d", "d:3", 3))
    assert len(address_updates) == 1, "a connected member keeps its address"


async def test_announced_addresses_are_stored(tmp_path: Path) -> None:
    ring = replace(INITIAL_RING, version=4)
    node = FakeNode(ring)
    membership = ClusterMembership(node, RingAssignment(0, "c", ring), tmp_path)  # type: ignore[arg-type]  # partial fake
    membership.record_announcement(2, "c:9", "c")
    await asyncio.gather(*node.tasks)
    stored = read_ring(tmp_path)
    assert stored is not None
    assert (stored.version, dict(stored.members)[2]) == (4, Member("c:9", "c"))
