"""Tests of how a node stores ring changes and address changes."""

from __future__ import annotations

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
from message_queue.node.bootstrap import JoinRequest, RingAssignment, read_ring, save_ring
from message_queue.node.membership import ClusterMembership

FOUNDING = initial_ring(("a:1", "b:1", "c:1"), 8, 3)


class Around(SimpleNamespace):
    """The parts of a node that `ClusterMembership` uses."""

    def __init__(self, ring: Membership) -> None:
        super().__init__(
            config=SimpleNamespace(
                position=0, scheme="http", addr="a:1", public_addr="a:1", node_id=""
            ),
            addresses={0: "a:1", 1: "b:1", 2: "c:1"},
            ids={},
            replicator=SimpleNamespace(ring=ring),
            notify_change=lambda: None,
            tasks=[],
        )

    def spawn(self, work: Any) -> None:
        self.tasks.append(asyncio.ensure_future(work))

    def adopt(self, membership: ClusterMembership, version: int) -> None:
        self.replicator.ring = replace(FOUNDING, version=version)
        membership.on_ring_committed(self.replicator.ring)


async def test_who_was_told_of_a_change_waits_until_its_ring_is_here(tmp_path: Path) -> None:
    around = Around(FOUNDING)
    looks = 0

    async def changes(_: float) -> None:
        nonlocal looks
        looks += 1
        if looks == 3:
            around.replicator.ring = replace(FOUNDING, version=4)

    around.wait_for_change = changes
    membership = ClusterMembership(around, RingAssignment(0, "c", FOUNDING), tmp_path)  # type: ignore[arg-type]  # a part
    assert await membership.wait_for_ring(Response(202, b'{"version":4}'))
    assert looks == 3
    assert not await membership.wait_for_ring(Response(202, b'{"version":5}'), timeout_s=0.0)


async def test_rings_that_come_while_one_is_written_wait_and_the_latest_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writing = threading.Lock()
    written: list[int] = []
    go_on = threading.Event()

    def slow(data_dir: Path, ring: Membership) -> None:
        assert writing.acquire(blocking=False), "two threads are writing the file"
        with_result = go_on.wait(10)
        written.append(ring.version)
        save_ring(data_dir, ring)
        writing.release()
        assert with_result

    monkeypatch.setattr("message_queue.node.membership.save_ring", slow)
    around = Around(FOUNDING)
    membership = ClusterMembership(around, RingAssignment(0, "c", FOUNDING), tmp_path)  # type: ignore[arg-type]  # a part
    for version in (2, 3, 4):
        around.adopt(membership, version)
        await asyncio.sleep(0)
    go_on.set()
    await asyncio.gather(*around.tasks)
    assert written[-1] == 4
    stored = read_ring(tmp_path)
    assert stored is not None
    assert stored.version == 4


async def test_a_ring_that_could_not_be_kept_is_kept_with_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(data_dir: Path, ring: Membership) -> None:
        raise OSError(28, "No space left on device")

    around = Around(FOUNDING)
    membership = ClusterMembership(around, RingAssignment(0, "c", FOUNDING), tmp_path)  # type: ignore[arg-type]  # a part
    with monkeypatch.context() as patched:
        patched.setattr("message_queue.node.membership.save_ring", full)
        around.adopt(membership, 2)
        await asyncio.gather(*around.tasks)
    assert read_ring(tmp_path) is None
    around.adopt(membership, 3)
    await asyncio.gather(*around.tasks)
    stored = read_ring(tmp_path)
    assert stored is not None
    assert stored.version == 3


async def test_a_member_that_moved_is_told_where_the_others_are(tmp_path: Path) -> None:
    ring = replace(FOUNDING, version=4, members=((0, Member("a:1", "a")), (3, Member("d:1", "d"))))
    around = Around(ring)
    around.config.peers = ()
    moves: list[tuple[int, str]] = []
    around.links = SimpleNamespace(connected=set(), add_urls=lambda *move: moves.append(move))
    membership = ClusterMembership(around, RingAssignment(0, "c", ring), tmp_path)  # type: ignore[arg-type]  # a part
    place = await membership.admit(JoinRequest("d", "d:2", 3))
    assert isinstance(place, RingAssignment)
    assert dict(place.ring.members) == {0: Member("a:1"), 3: Member("d:2", "d")}
    assert moves == [(3, "http://d:2", "http://d:2")]
    for stranger in (JoinRequest("x", "x:1", 3), JoinRequest("b", "b:1", 1)):
        assert isinstance(await membership.admit(stranger), Response)
    around.links.connected = {3}
    await membership.admit(JoinRequest("d", "d:3", 3))
    assert len(moves) == 1, "a connected member keeps its address"


async def test_where_peers_are_is_kept_for_the_next_start(tmp_path: Path) -> None:
    ring = replace(FOUNDING, version=4)
    around = Around(ring)
    membership = ClusterMembership(around, RingAssignment(0, "c", ring), tmp_path)  # type: ignore[arg-type]  # a part
    membership.record_announcement(2, "c:9", "c")
    await asyncio.gather(*around.tasks)
    stored = read_ring(tmp_path)
    assert stored is not None
    assert (stored.version, dict(stored.members)[2]) == (4, Member("c:9", "c"))
