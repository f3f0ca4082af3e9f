"""The playground's controls for Raft. See `testkit.playground`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from testkit.playground.protocol import Protocol, Step, next_number
from testkit.sim.loading import load
from testkit.visualize import Recording, Row

show = load(str(Path(__file__).with_name("show.py")))
NODES = [1, 2, 3, 4, 5]


def start(scenario: dict[str, Any], recording: Recording) -> Any:
    recording.legend = show.view.LEGEND
    return show.RecordedPlayer(msgspec.convert(scenario, show.runner.Scenario), recording)


def node_steps(node: int, row: Row, steps: list[Step]) -> dict[str, Step]:
    request = {"Request": ["propose", node, f"acquire lock-{next_number(steps, 'propose')}"]}
    if row["state"][0].text == "leader":
        return request | {"Heartbeat": ["tick", node, 1]}
    return request | {"Timeout": ["campaign", node]}


PROTOCOL = Protocol(
    title="Raft",
    hint=(
        "Click a node's Timeout to start an election, and deliver the messages. Send the leader a "
        "request, and crash it before a majority has the entry. Which nodes can still win?"
    ),
    scenario={"config": {"nodes": NODES, "pre_vote": False, "check_quorum": False}, "steps": []},
    start=start,
    nodes={show.node_name(node): node for node in NODES},
    link_verbs={"deliver": "deliver_one", "drop": "drop_one", "cut": "cut", "heal": "heal"},
    deliver_all=["stabilize"],
    time_steps={},  # Raft needs no common clock, so each node has its own timer.
    node_steps=node_steps,
)
