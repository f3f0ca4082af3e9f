"""Tests of the plain-language explanations that a node logs in classroom mode."""

import logging

import pytest

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.records import Write
from mesi_cache.core.step import Transition
from mesi_cache.node import explain
from mesi_cache.node.transition_log import TransitionLogger
from mesi_cache.vendor.nodekit.observability.logs import LECTURE


def explanations(net: ManualNetwork, name: str) -> list[str]:
    """Return the explanations of the transitions on node `name` since the previous call."""
    transitions, net.transitions[name] = net.transitions[name], []
    return [
        text
        for transition in transitions
        if (text := explain.describe_transition(transition)) is not None
    ]


def test_transitions_are_explained_with_mesi_letters() -> None:
    net = ManualNetwork("nodeA", "nodeB", "nodeC")
    for machine in net.machines.values():
        machine.names.update({name: name for name in net.names})
    key = net.key_with_home("nodeC")
    net.submit("nodeA", key, Write(b"Balikpapan"))
    net.deliver_all()
    assert explanations(net, "nodeA") == [f"{key}: I -> M, written locally"]
    net.submit("nodeB", key)
    net.deliver_all()
    assert explanations(net, "nodeA") == [f"{key}: M -> S, nodeB reads"]
    assert explanations(net, "nodeB") == [
        f"{key}: I -> S, read locally, and other nodes may share it"
    ]
    net.submit("nodeA", key, Write(b"Samarinda"))
    net.deliver_all()
    assert explanations(net, "nodeB") == [f"{key}: S -> I, nodeA writes"]
    assert explanations(net, "nodeA") == [f"{key}: S -> M, written locally"]
    step = net.step()
    net.machines["nodeA"].cache.evict_lines(step, 1)
    net.execute("nodeA", step)
    net.deliver_all()
    assert explanations(net, "nodeA") == [f"{key}: M -> I, evicted to free a slot or at shutdown"]
    net.submit("nodeB", key)
    net.deliver_all()
    net.submit("nodeB", key, Write(b"Bontang"))
    net.deliver_all()
    assert explanations(net, "nodeB") == [
        f"{key}: I -> E, read locally, and no other node has a copy",
        f"{key}: E -> M, written locally",
    ]


def test_lease_expiry_is_explained() -> None:
    net = ManualNetwork("nodeA", "nodeB")
    key = net.key_with_home("nodeA")
    net.submit("nodeB", key, Write(b"1"))
    net.deliver_all()
    net.submit("nodeA", key, Write(b"2"))
    net.advance(LEASE_MS + 100)
    last_message = net.in_flight["nodeA", "nodeB"][-1]
    sentence = explain.describe_message("nodeB", last_message, str)
    assert (
        sentence
        == f"{key}: the lease of nodeB expired without a response, so its copy is invalid (Inv)"
    )


def test_explanation_includes_searchable_label(caplog: pytest.LogCaptureFixture) -> None:
    transition = Transition("nama-kota", "S", "I", "inv", "nodeA")
    caplog.set_level(logging.INFO)
    TransitionLogger(lambda *_, **__: None).log_transition(transition)
    caplog.set_level(LECTURE)
    TransitionLogger(lambda *_, **__: None).log_transition(transition)
    assert caplog.messages == [
        "INVALIDATE key=nama-kota S->I from=nodeA",
        "nama-kota: S -> I, nodeA writes (INVALIDATE)",
    ]
