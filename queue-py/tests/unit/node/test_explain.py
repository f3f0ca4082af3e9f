"""Tests of the log lines that explain leader changes, elections and commits."""

import logging

import pytest

from message_queue.core.replication import Committed, CoreEvent
from message_queue.node.explain import ReplicationExplainer
from message_queue.vendor.nodekit.observability.explain import Explainer
from message_queue.vendor.nodekit.observability.logs import LECTURE

# Queue names by partition. Other partitions have no queues.
QUEUES = {11: ["nama-antrean"], 12: ["a", "b", "c", "d", "e"]}
NAMES = ("nodeA", "nodeB", "nodeC")


def make_explainer(connected: set[int]) -> ReplicationExplainer:
    """Return an explainer for nodeB.

    `connected` holds the reachable nodes as indexes of `NAMES`.
    """
    output = Explainer(logging.getLogger("queue"), lambda *_, **__: None)
    return ReplicationExplainer(
        output, 1, NAMES.__getitem__, lambda: connected, lambda partition: QUEUES.get(partition, [])
    )


def test_leader_change_is_logged_with_reason(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    connected = {0, 2}
    explainer = make_explainer(connected)
    for partition in (11, 12, 13):
        explainer.observe_leader(partition, 0)
    explainer.observe_leader(11, 0)
    assert not caplog.messages
    connected.discard(0)
    for partition in (11, 12, 13):
        explainer.observe_leader(partition, 2)
    explainer.observe_leader(11, 1)
    assert caplog.messages == [
        "nama-antrean: leader nodeA -> nodeC, nodeA is not responding",
        "a, b, c and 2 more: leader nodeA -> nodeC, nodeA is not responding",
        "nama-antrean: leader nodeC -> nodeB, nodeC handed over",
    ]


def test_election_steps_are_explained(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(LECTURE)
    explainer = make_explainer({0, 2})
    explainer.observe_leader(11, 0)
    explainer.observe_message(0, 100.0)
    for now_s in (101.0, 103.2, 103.4, 104.0):
        explainer.report_silent_leaders(now_s)
    for name in ("takeover_started", "owner_elected", "copied"):
        explainer.explain_election_step(CoreEvent(name, 11, 2049, ""))
        explainer.explain_election_step(CoreEvent(name, 13, 2049, ""))
    explainer.explain_commit(Committed(11, 2049, 4))
    suffix = "and will be replaced after 9 s"
    assert caplog.messages == [
        f"nama-antrean: nodeA, its leader, has been silent for 3 s {suffix}",
        f"nama-antrean: nodeA, its leader, has been silent for 4 s {suffix}",
        "nama-antrean: epoch 2049: nodeB requests votes from the other replicas",
        "nama-antrean: epoch 2049: a majority votes for nodeB",
        "nama-antrean: record 4 of epoch 2049 is on a majority of the replicas",
    ]


def test_silent_leader_is_reported_without_queue_names(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(LECTURE)
    explainer = make_explainer({2})
    for partition in (13, 14):
        explainer.observe_leader(partition, 0)
    explainer.observe_message(0, 100.0)
    explainer.report_silent_leaders(103.0)
    explainer.observe_leader(13, 2)
    assert caplog.messages == [
        "nodeA, leader of 2 partitions, has been silent for 3 s and will be replaced after 9 s",
        "partition 13: leader nodeA -> nodeC, nodeA is not responding",
    ]
