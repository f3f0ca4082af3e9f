"""Tests of the checks that keep a replaced store from deciding anything (guarantee 10)."""

from msgspec.structs import replace

from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello, PeerRegistry
from lock_manager.core.raft import (
    Configuration,
    Member,
    RaftConfig,
    RaftCore,
    RestoredState,
    Role,
    Snapshot,
)

MEMBERS = tuple(Member(node_id=i, name=f"node{i}", store_id=f"old{i}") for i in (1, 2, 3))


def hello(position: int, store_id: str) -> Hello:
    return Hello(
        protocol=PROTOCOL_VERSION, position=position, node_id=f"node{position}", store_id=store_id
    )


def test_new_store_does_not_campaign_in_place_of_the_old_one() -> None:
    """A node that replays the log may reach a configuration in which it was the only voter."""
    config = RaftConfig(
        node_id=1, bootstrap=Configuration(), me=replace(MEMBERS[0], store_id="new")
    )
    restored = RestoredState(snapshot=Snapshot(5, 1, Configuration(MEMBERS[:1])))
    core = RaftCore(config, restored, lambda limit: 0, 0)
    core.campaign(1)
    assert core.role is Role.FOLLOWER


def test_link_between_two_new_stores_is_revoked_when_one_starts_to_vote() -> None:
    registry, peer = PeerRegistry(hello(1, "new1"), {}, lambda peer: None), hello(2, "new2")
    registry.update_configuration(Configuration(MEMBERS))
    assert registry.validate(peer) is None
    assert registry.is_link_valid(peer)
    registry.update_configuration(
        Configuration((replace(MEMBERS[0], store_id="new1"), *MEMBERS[1:]))
    )
    assert not registry.is_link_valid(peer)
    assert registry.is_link_valid(hello(3, "old3"))
