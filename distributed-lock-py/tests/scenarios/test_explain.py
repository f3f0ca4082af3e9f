"""Tests of the log lines that explain elections and replication.

The log lines identify an entry as `(term, index)`.
"""

from lock_manager.core.raft import ElectionStarted
from lock_manager.node import explain
from lock_manager.node.timer_trace import TimerTrace
from lock_support.scripted_cluster import ClusterSettings, InitialState, ScriptedCluster


def take_lines(cluster: ScriptedCluster, node_id: int) -> list[str]:
    """Return a node's log lines since the previous call for that node."""
    lines = [
        explain.describe_notification(notification, "node{}".format)
        for node, notification in cluster.notifications
        if node == node_id
    ]
    cluster.notifications = [
        (node, notification) for node, notification in cluster.notifications if node != node_id
    ]
    return [line for line in lines if line is not None]


def make_cluster(**config: bool) -> ScriptedCluster:
    """Return a cluster in which node 3 lacks entry 2."""
    logs = {1: [1, 1], 2: [1, 1], 3: [1]}
    init = {node: InitialState(term=1, log_terms=terms) for node, terms in logs.items()}
    return ScriptedCluster(ClusterSettings(nodes=[1, 2, 3], **config), init)


def campaign(cluster: ScriptedCluster, node_id: int) -> None:
    node = cluster.nodes[node_id]
    node.core.campaign(node.clock)
    cluster.settle(node_id)


def test_votes_are_logged_with_their_reason() -> None:
    cluster = make_cluster(pre_vote=False)
    campaign(cluster, 3)
    cluster.deliver(3, 1)
    assert take_lines(cluster, 1) == [
        "term 2: denied vote to node3: its log (1, 1) is older than mine (1, 2)"
    ]
    cluster.tick(2, 1)
    campaign(cluster, 2)
    cluster.link(3, 2).clear()
    take_lines(cluster, 3)
    cluster.deliver(2, 3)
    assert take_lines(cluster, 3) == ["term 2: denied vote to node2: already voted for node3"]
    cluster.deliver(2, 1)
    assert take_lines(cluster, 1) == [
        "term 2: voted for node2, its log (1, 2) is as up to date as mine"
    ]
    cluster.deliver(1, 2)
    assert take_lines(cluster, 2) == [
        "requesting votes for term 2",
        "term 2: node2 votes for itself: 1 of 3",
        "term 2: node1 votes for me: 2 of 3",
        "WON election for term 2 with 2 votes",
    ]


def test_replication_steps_are_logged() -> None:
    cluster = make_cluster()
    campaign(cluster, 1)
    cluster.stabilize()
    assert take_lines(cluster, 1)[-1] == "commit 3: stored on node1 and node2"
    assert take_lines(cluster, 3) == [
        "term 2: would vote for node1, its log (1, 2) is newer than mine (1, 1)",
        "term 2: voted for node1, its log (1, 2) is newer than mine (1, 1)",
        "term 2: following node1",
        "log: rejected entries from node1: no match for the previous entry (1, 2)",
        "log: rejected entries from node1: no match for the previous entry (1, 2)",
        "log: appended entries 2 to 3 from node1 after matching entry (1, 1)",
        "commit 3: reported by the leader",
    ]
    take_lines(cluster, 2)
    cluster.isolate(1)
    cluster.tick(2, 20)
    cluster.stabilize()
    assert take_lines(cluster, 2)[1:3] == [
        "requesting pre-votes for term 3: no heartbeat from node1 before the election timeout",
        "term 3: node3 would vote for me: 2 of 3",
    ]


def test_countdown_is_logged_only_when_heartbeat_is_late() -> None:
    cluster = make_cluster()
    campaign(cluster, 1)
    cluster.stabilize()
    core, lines = cluster.nodes[2].core, list[str]()
    trace = TimerTrace(core, 2_000, "node{}".format, lines.append)
    core.state.election_deadline = 7_000
    for now_ms in range(0, 6_500, 250):
        trace.poll(now_ms)
    assert lines == [
        "heartbeat from node1: election timer reset to 7 s",
        *(f"no heartbeat from node1: election in {remaining} s" for remaining in (4, 3, 2, 1)),
    ]


def test_transfer_election_is_not_attributed_to_silence() -> None:
    notification = ElectionStarted(3, False, leader_id=1, silent_ms=16, transfer=True)
    assert (
        explain.describe_notification(notification, "node{}".format)
        == "requesting votes for term 3: node1 is transferring leadership"
    )
