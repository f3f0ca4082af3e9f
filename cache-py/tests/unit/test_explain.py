"""Tests of the classroom explanations of transitions and messages."""

from __future__ import annotations

import logging

import pytest

from cache_support.manual_network import LEASE_MS, LittleNet
from mesi_cache import explain
from mesi_cache.core.records import Write
from mesi_cache.core.step import Transition
from mesi_cache.node.transition_log import TransitionLogger
from mesi_cache.vendor.nodekit.observability.logs import LECTURE


def told(net: LittleNet, name: str) -> list[str]:
    notes, net.notes[name] = net.notes[name], []
    return [text for note in notes if (text := explain.transition(note)) is not None]


def test_every_state_is_told_in_the_textbooks_letters() -> None:
    net = LittleNet("nodeA", "nodeB", "nodeC")
    for machine in net.machines.values():
        machine.names.update({name: name for name in net.names})
    key = net.key_of("nodeC")
    net.ask("nodeA", key, Write(b"Balikpapan"))
    net.flow()
    assert told(net, "nodeA") == [f"{key}: I -> M, written locally"]
    net.ask("nodeB", key)
    net.flow()
    assert told(net, "nodeA") == [f"{key}: M -> S, nodeB reads"]
    assert told(net, "nodeB") == [f"{key}: I -> S, read locally, and other nodes may share it"]
    net.ask("nodeA", key, Write(b"Samarinda"))
    net.flow()
    assert told(net, "nodeB") == [f"{key}: S -> I, nodeA writes"]
    assert told(net, "nodeA") == [f"{key}: S -> M, written locally"]
    step = net.step()
    net.machines["nodeA"].cache.evict_lines(step, 1)
    net.execute("nodeA", step)
    net.flow()
    assert told(net, "nodeA") == [f"{key}: M -> I, evicted to free a slot or at shutdown"]
    net.ask("nodeB", key)
    net.flow()
    net.ask("nodeB", key, Write(b"Bontang"))
    net.flow()
    assert told(net, "nodeB") == [
        f"{key}: I -> E, read locally, and no other node has a copy",
        f"{key}: E -> M, written locally",
    ]


def test_a_copy_that_nobody_could_take_back_ends_with_its_lease() -> None:
    net = LittleNet("nodeA", "nodeB")
    key = net.key_of("nodeA")
    net.ask("nodeB", key, Write(b"1"))
    net.flow()
    net.ask("nodeA", key, Write(b"2"))
    net.pass_time(LEASE_MS + 100)
    last = net.wires["nodeA", "nodeB"][-1]
    sentence = explain.message("nodeB", last, str)
    assert (
        sentence
        == f"{key}: the lease of nodeB expired without a response, so its copy is invalid (Inv)"
    )


def test_a_lecture_keeps_the_word_that_people_grep_for(caplog: pytest.LogCaptureFixture) -> None:
    note = Transition("nama-kota", "S", "I", "inv", "nodeA")
    caplog.set_level(logging.INFO)
    TransitionLogger(lambda *_, **__: None).log_transition(note)
    caplog.set_level(LECTURE)
    TransitionLogger(lambda *_, **__: None).log_transition(note)
    assert caplog.messages == [
        "INVALIDATE key=nama-kota S->I from=nodeA",
        "nama-kota: S -> I, nodeA writes (INVALIDATE)",
    ]
