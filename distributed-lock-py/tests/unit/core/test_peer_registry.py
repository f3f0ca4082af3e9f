"""Tests of peer identity checks and address updates (guarantee 10)."""

from __future__ import annotations

import msgspec

from lock_manager.api.member_addresses import MemberDirectory
from lock_manager.config import parse
from lock_manager.core.peer_registry import PROTOCOL, Hello, PeerIdentity, PeerRegistry
from lock_manager.core.raft import Configuration, Member

MEMBERS = Configuration(tuple(Member(node_id=position) for position in (1, 2, 3)))


def hello(position: int, **changes: object) -> Hello:
    usual = Hello(
        protocol=PROTOCOL, position=position, node_id=f"node{position}", store_id=f"store{position}"
    )
    return msgspec.structs.replace(usual, **changes)


def test_a_node_that_lost_its_disk_is_refused_until_it_was_added_again() -> None:
    stored: list[PeerIdentity] = []
    book = PeerRegistry(hello(1), {}, stored.append)
    book.update_configuration(MEMBERS)
    assert book.validate(hello(2)) is None
    assert stored == [PeerIdentity(2, "node2", "store2")]
    assert book.validate(hello(2)) is None
    assert len(stored) == 1
    wiped = hello(2, store_id="fresh")
    assert "its disk was lost" in (book.validate(wiped) or "")
    # The rejection survives a restart. It also applies on a node that knows the old store only from
    # the configuration.
    again = PeerRegistry(hello(1), {2: stored[0]}, stored.append)
    again.update_configuration(MEMBERS)
    assert "its disk was lost" in (again.validate(wiped) or "")
    agreed = Configuration((Member(node_id=1), Member(node_id=2, name="node2", store_id="store2")))
    late = PeerRegistry(hello(1), {}, stored.append)
    late.update_configuration(agreed)
    assert "its disk was lost" in (late.validate(wiped) or "")
    # Once the node is removed and added again, its new store is accepted and bound.
    late.update_configuration(Configuration((Member(node_id=1),)))
    late.update_configuration(Configuration((Member(node_id=1), Member(node_id=2, voter=False))))
    assert late.validate(wiped) is None
    assert "its disk was lost" in (late.validate(hello(2)) or "")


def test_before_there_is_a_cluster_everybody_is_heard_and_nobody_bound() -> None:
    stored: list[PeerIdentity] = []
    book = PeerRegistry(hello(1, founders=3), {}, stored.append)
    book.update_configuration(Configuration())
    # Its --peers is in the wrong order.
    assert book.validate(hello(2, node_id="node3", founders=3)) is None
    assert book.validate(hello(3, node_id="node3", founders=3)) is None
    assert book.validate(hello(2, founders=3)) is None
    assert "lists 2 nodes" in (book.validate(hello(2, founders=2)) or "")
    assert stored == []


def test_who_was_removed_may_be_added_under_its_old_name_anywhere() -> None:
    book = PeerRegistry(hello(1), {}, lambda peer: None)
    named = [Member(node_id=i, name=f"node{i}", store_id=f"store{i}") for i in (1, 2, 3)]
    book.update_configuration(Configuration(tuple(named)))
    book.update_configuration(Configuration((named[0], named[2])))
    assert book.former_position("node2") == 2
    book.update_configuration(Configuration((named[0], named[2], Member(node_id=4, name="node2"))))
    assert book.validate(hello(4, node_id="node2", store_id="fresh")) is None
    assert "not a member" in (book.validate(hello(2)) or "")


def test_the_leader_writes_down_where_a_node_moved_to() -> None:
    book = PeerRegistry(hello(1), {}, lambda peer: None)
    named = [Member(node_id=i, name=f"node{i}", store_id=f"store{i}") for i in (1, 2)]
    book.update_configuration(Configuration(tuple(named)))
    assert book.validate(hello(2)) is None
    assert book.unrecorded_member() is None
    assert book.validate(hello(2, raft_addr="b:1", http_addr="b:2")) is None
    moved = msgspec.structs.replace(named[1], raft_addr="b:1", http_addr="b:2")
    assert book.unrecorded_member() == moved
    book.update_configuration(Configuration((named[0], moved)))
    assert book.unrecorded_member() is None


def test_a_node_that_moved_is_dialled_there_before_any_leader_has_written_it_down() -> None:
    flags = ["--id=node1", "--raft_addr=a:1", "--http_addr=a:2", "--insecure"]
    config = parse([*flags, "--peers=a:1,b:1", "--peer_http_addrs=a:2,b:2"], {})
    members = Configuration((Member(node_id=1), Member(node_id=2)))
    book = PeerRegistry(hello(1), {}, lambda peer: None)
    book.update_configuration(members)
    assert book.validate(hello(2, raft_addr="c:1", http_addr="c:2")) is None
    assert MemberDirectory(config, book).raft_addresses(members) == {2: ("c:1", "b:1")}


def test_a_name_belongs_to_one_position() -> None:
    book = PeerRegistry(hello(1), {}, lambda peer: None)
    book.update_configuration(MEMBERS)
    assert book.validate(hello(2)) is None
    assert "is at position 2" in (book.validate(hello(3, node_id="node2")) or "")
    assert "is node 'node2'" in (book.validate(hello(2, node_id="nodeX")) or "")


def test_the_leader_learns_what_the_configuration_does_not_say_yet() -> None:
    book = PeerRegistry(hello(1), {}, lambda peer: None)
    book.update_configuration(MEMBERS)
    assert book.unrecorded_member() == Member(node_id=1, name="node1", store_id="store1")
    named = Member(node_id=1, name="node1", store_id="store1")
    book.update_configuration(Configuration((named, *MEMBERS.members[1:])))
    assert book.unrecorded_member() is None
    assert book.validate(hello(3)) is None
    assert book.unrecorded_member() == Member(node_id=3, name="node3", store_id="store3")


def test_a_stranger_is_refused() -> None:
    book = PeerRegistry(hello(1), {}, lambda peer: None)
    book.update_configuration(MEMBERS)
    for stranger in (
        hello(2, protocol=PROTOCOL + 1),
        hello(1, node_id="node2"),  # This node's own position.
        hello(2, node_id="node1"),
        hello(2, node_id=""),
        hello(4),  # Not a member.
    ):
        assert book.validate(stranger) is not None
