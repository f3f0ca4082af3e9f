"""Tests of peer identity checks and address updates (guarantee 10 in docs/guarantees.md).

A node's position is its Raft ID, and its store ID identifies its disk. The registry binds a peer's
name and store ID to its position. `validate` returns the reason for rejecting a handshake, or
`None` to accept it.
"""

import msgspec

from lock_manager.config import parse
from lock_manager.core.locks.commands import RULES_VERSION
from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello, PeerIdentity, PeerRegistry
from lock_manager.core.raft import Configuration, Member
from lock_manager.node.member_addresses import MemberDirectory

MEMBERS = Configuration(tuple(Member(node_id=position) for position in (1, 2, 3)))


def hello(position: int, **changes: object) -> Hello:
    default = Hello(
        protocol=PROTOCOL_VERSION,
        position=position,
        node_id=f"node{position}",
        store_id=f"store{position}",
    )
    return msgspec.structs.replace(default, **changes)


def test_wiped_node_is_rejected_until_added_again() -> None:
    stored: list[PeerIdentity] = []
    registry = PeerRegistry(hello(1), {}, stored.append)
    registry.update_configuration(MEMBERS)
    assert registry.validate(hello(2)) is None
    assert stored == [PeerIdentity(2, "node2", "store2")]
    assert registry.validate(hello(2)) is None
    assert len(stored) == 1
    wiped = hello(2, store_id="fresh")
    assert "its disk was lost" in (registry.validate(wiped) or "")
    # The rejection survives a restart. A node that knows the old store ID only from the
    # configuration also rejects the peer.
    restarted = PeerRegistry(hello(1), {2: stored[0]}, stored.append)
    restarted.update_configuration(MEMBERS)
    assert "its disk was lost" in (restarted.validate(wiped) or "")
    recorded = Configuration(
        (Member(node_id=1), Member(node_id=2, name="node2", store_id="store2"))
    )
    fresh_registry = PeerRegistry(hello(1), {}, stored.append)
    fresh_registry.update_configuration(recorded)
    assert "its disk was lost" in (fresh_registry.validate(wiped) or "")
    # Once the node is removed and added again, its new store is accepted and bound.
    fresh_registry.update_configuration(Configuration((Member(node_id=1),)))
    fresh_registry.update_configuration(
        Configuration((Member(node_id=1), Member(node_id=2, voter=False)))
    )
    assert fresh_registry.validate(wiped) is None
    assert "its disk was lost" in (fresh_registry.validate(hello(2)) or "")


def test_peer_that_cannot_read_the_log_is_rejected() -> None:
    registry = PeerRegistry(hello(1), {}, lambda _: None)
    registry.update_configuration(MEMBERS)
    assert "upgrade the node" in (registry.validate(hello(2, rules=RULES_VERSION - 1)) or "")
    assert registry.validate(hello(2, rules=RULES_VERSION + 1)) is None


def test_no_peer_is_bound_before_bootstrap() -> None:
    stored: list[PeerIdentity] = []
    registry = PeerRegistry(hello(1, initial_size=3), {}, stored.append)
    registry.update_configuration(Configuration())
    # This peer lists --peers in the wrong order, so it claims the wrong position.
    assert registry.validate(hello(2, node_id="node3", initial_size=3)) is None
    assert registry.validate(hello(3, node_id="node3", initial_size=3)) is None
    assert registry.validate(hello(2, initial_size=3)) is None
    assert "lists 2 nodes" in (registry.validate(hello(2, initial_size=2)) or "")
    assert stored == []


def test_removed_node_can_be_added_at_another_position() -> None:
    registry = PeerRegistry(hello(1), {}, lambda peer: None)
    members = [Member(node_id=i, name=f"node{i}", store_id=f"store{i}") for i in (1, 2, 3)]
    registry.update_configuration(Configuration(tuple(members)))
    registry.update_configuration(Configuration((members[0], members[2])))
    assert registry.former_position("node2") == 2
    registry.update_configuration(
        Configuration((members[0], members[2], Member(node_id=4, name="node2")))
    )
    assert registry.validate(hello(4, node_id="node2", store_id="fresh")) is None
    assert "not a member" in (registry.validate(hello(2)) or "")


def test_announced_address_is_proposed_for_configuration() -> None:
    registry = PeerRegistry(hello(1), {}, lambda peer: None)
    members = [Member(node_id=i, name=f"node{i}", store_id=f"store{i}") for i in (1, 2)]
    registry.update_configuration(Configuration(tuple(members)))
    assert registry.validate(hello(2)) is None
    assert registry.unrecorded_member() is None
    assert registry.validate(hello(2, raft_addr="b:1", http_addr="b:2")) is None
    moved = msgspec.structs.replace(members[1], raft_addr="b:1", http_addr="b:2")
    assert registry.unrecorded_member() == moved
    registry.update_configuration(Configuration((members[0], moved)))
    assert registry.unrecorded_member() is None


def test_announced_address_is_used_before_it_is_recorded() -> None:
    flags = ["--id=node1", "--raft_addr=a:1", "--http_addr=a:2", "--insecure"]
    config = parse([*flags, "--peers=a:1,b:1", "--peer_http_addrs=a:2,b:2"], {})
    members = Configuration((Member(node_id=1), Member(node_id=2)))
    registry = PeerRegistry(hello(1), {}, lambda peer: None)
    registry.update_configuration(members)
    assert registry.validate(hello(2, raft_addr="c:1", http_addr="c:2")) is None
    assert MemberDirectory(config, registry).raft_addresses(members) == {2: ("c:1", "b:1")}


def test_name_is_bound_to_one_position() -> None:
    registry = PeerRegistry(hello(1), {}, lambda peer: None)
    registry.update_configuration(MEMBERS)
    assert registry.validate(hello(2)) is None
    assert "is at position 2" in (registry.validate(hello(3, node_id="node2")) or "")
    assert "is node 'node2'" in (registry.validate(hello(2, node_id="nodeX")) or "")


def test_unrecorded_identities_are_reported() -> None:
    registry = PeerRegistry(hello(1), {}, lambda peer: None)
    registry.update_configuration(MEMBERS)
    assert registry.unrecorded_member() == Member(node_id=1, name="node1", store_id="store1")
    own_member = Member(node_id=1, name="node1", store_id="store1")
    registry.update_configuration(Configuration((own_member, *MEMBERS.members[1:])))
    assert registry.unrecorded_member() is None
    assert registry.validate(hello(3)) is None
    assert registry.unrecorded_member() == Member(node_id=3, name="node3", store_id="store3")


def test_invalid_handshakes_are_rejected() -> None:
    registry = PeerRegistry(hello(1), {}, lambda peer: None)
    registry.update_configuration(MEMBERS)
    for invalid in (
        hello(2, protocol=PROTOCOL_VERSION + 1),
        hello(1, node_id="node2"),  # This node's own position.
        hello(2, node_id="node1"),
        hello(2, node_id=""),
        hello(4),  # Not a member.
    ):
        assert registry.validate(invalid) is not None
