"""What a node's log says of elections and entries: the paper's words, with the reason."""

from __future__ import annotations

from lock_manager.api import explain
from lock_manager.api.timer_trace import TimerTrace
from lock_manager.core.raft import ElectionStarted
from lock_support.scripted_cluster import ClusterSettings, InitialState, ScriptedCluster


def said(cluster: ScriptedCluster, node_id: int) -> list[str]:
    """The lines of one node since the last look at it."""
    lines = [
        explain.describe_notification(note, "node{}".format)
        for node, note in cluster.notifications
        if node == node_id
    ]
    cluster.notifications = [
        (node, note) for node, note in cluster.notifications if node != node_id
    ]
    return [line for line in lines if line is not None]


def cluster_of(**config: bool) -> ScriptedCluster:
    """Node 3 was away while entry 2 was written."""
    logs = {1: [1, 1], 2: [1, 1], 3: [1]}
    init = {node: InitialState(term=1, log_terms=terms) for node, terms in logs.items()}
    return ScriptedCluster(ClusterSettings(nodes=[1, 2, 3], **config), init)


def stand(cluster: ScriptedCluster, node_id: int) -> None:
    node = cluster.nodes[node_id]
    node.core.campaign(node.clock)
    cluster.settle(node_id)


def test_votes_are_told_with_their_reason() -> None:
    cluster = cluster_of(pre_vote=False)
    stand(cluster, 3)
    cluster.deliver(3, 1)
    assert said(cluster, 1) == ["term 2: refused node3: its log (1, 1) is older than mine (1, 2)"]
    cluster.tick(2, 1)
    stand(cluster, 2)
    cluster.link(3, 2).clear()
    said(cluster, 3)
    cluster.deliver(2, 3)
    assert said(cluster, 3) == ["term 2: refused node2: already voted for node3"]
    cluster.deliver(2, 1)
    assert said(cluster, 1) == ["term 2: voted for node2, its log (1, 2) is as new as mine"]
    cluster.deliver(1, 2)
    assert said(cluster, 2) == [
        "asking for votes in term 2",
        "term 2: node2 votes for itself: 1 of 3",
        "term 2: node1 votes for me: 2 of 3",
        "term 2: following node2",
        "WON election for term 2 with 2 votes",
    ]


def test_entries_are_told_where_they_are() -> None:
    cluster = cluster_of()
    stand(cluster, 1)
    cluster.stabilize()
    assert said(cluster, 1)[-1] == "commit 3: on node1 and node2"
    assert said(cluster, 3) == [
        "term 2: would vote for node1, its log (1, 2) is newer than mine (1, 1)",
        "term 2: voted for node1, its log (1, 2) is newer than mine (1, 1)",
        "term 2: following node1",
        "log: refused node1's entries: (1, 2), before them, is not here",
        "log: refused node1's entries: (1, 2), before them, is not here",
        "log: entries 2 to 3 from node1, after (1, 1) as in its log",
        "commit 3: the leader says so",
    ]
    said(cluster, 2)
    cluster.isolate(1)
    cluster.tick(2, 20)
    cluster.stabilize()
    assert said(cluster, 2)[1:3] == [
        "asking for pre-votes in term 3: the connection with node1 broke",
        "term 3: node3 would vote for me: 2 of 3",
    ]


def test_a_countdown_speaks_only_of_a_leader_that_is_late() -> None:
    cluster = cluster_of()
    stand(cluster, 1)
    cluster.stabilize()
    core, lines = cluster.nodes[2].core, list[str]()
    countdown = TimerTrace(core, 2_000, "node{}".format, lines.append)
    core.state.election_deadline = 7_000
    for now_ms in range(0, 6_500, 250):
        countdown.poll(now_ms)
    assert lines == [
        "heartbeat from node1: the election timer starts anew at 7 s",
        *(f"no heartbeat from node1: election in {left} s" for left in (4, 3, 2, 1)),
    ]


def test_a_planned_election_does_not_blame_silence() -> None:
    note = ElectionStarted(3, False, leader_id=1, silent_ms=16, transfer=True)
    assert (
        explain.describe_notification(note, "node{}".format)
        == "asking for votes in term 3: node1 hands over"
    )
