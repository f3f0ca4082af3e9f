"""Tests of the pacing of followers that a commit does not need."""

import pytest
from msgspec.structs import replace

from lock_support.scripted_cluster import ClusterSettings, ScriptedCluster

INTERVAL_MS = 25
STALL_MS = 5


def start_cluster(size: int) -> ScriptedCluster:
    """Return a cluster in which node 1 leads, and has just sent entries to all followers."""
    settings = ClusterSettings(nodes=[*range(1, size + 1)], election_ticks=300, heartbeat_ticks=50)
    cluster = ScriptedCluster(settings, {})
    core = cluster.nodes[1].core
    core.state.config = replace(
        core.state.config, spare_interval_ms=INTERVAL_MS, commit_stall_ms=STALL_MS
    )
    core.campaign(0)
    cluster.settle(1)
    cluster.stabilize()
    return cluster


def propose(cluster: ScriptedCluster) -> bool:
    """Propose an entry, and return whether it is committed without any time passing."""
    core = cluster.nodes[1].core
    core.propose([b"entry"])
    cluster.settle(1)
    cluster.stabilize()
    return core.commit_index == core.last_index


def up_to_date_nodes(cluster: ScriptedCluster) -> list[int]:
    last_index = cluster.nodes[1].core.last_index
    return [number for number, node in cluster.nodes.items() if node.core.last_index == last_index]


def wait_for_deadline(cluster: ScriptedCluster, delay_ms: int) -> None:
    leader = cluster.nodes[1]
    assert leader.core.next_deadline_ms == leader.clock + delay_ms
    cluster.tick(1, delay_ms)
    cluster.stabilize()


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_majority_commits_immediately_and_others_follow_after_interval(size: int) -> None:
    cluster = start_cluster(size)
    for _ in range(3):
        assert propose(cluster)
        assert len(up_to_date_nodes(cluster)) == size // 2 + 1
    if size > 2:
        wait_for_deadline(cluster, INTERVAL_MS)
    assert len(up_to_date_nodes(cluster)) == size
    assert cluster.nodes[1].core.next_deadline_ms == 50


def test_spare_follower_replaces_silent_follower_when_commit_stalls() -> None:
    cluster = start_cluster(3)
    propose(cluster)
    _, needed_follower = up_to_date_nodes(cluster)
    cluster.cuts.add(frozenset((1, needed_follower)))
    assert not propose(cluster)
    wait_for_deadline(cluster, STALL_MS)
    assert propose(cluster)


def test_infrequent_entries_go_to_all_followers() -> None:
    cluster = start_cluster(3)
    cluster.tick(1, INTERVAL_MS)
    propose(cluster)
    assert up_to_date_nodes(cluster) == [1, 2, 3]


def test_election_does_not_wait_for_turn_of_outdated_spare_follower() -> None:
    cluster = start_cluster(3)
    propose(cluster)
    _, needed = up_to_date_nodes(cluster)
    (spare,) = {2, 3} - {needed}
    core = cluster.nodes[needed].core
    core.state.config = replace(core.state.config, reset_campaign_ms=40)
    cluster.crash(1)
    core.state.election_deadline = 40  # As if the spare follower had the lower ID.
    cluster.nodes[spare].core.campaign(0)
    cluster.settle(spare)
    cluster.stabilize()
    cluster.tick(needed, 1)
    cluster.stabilize()
    assert core.leader_id == needed
