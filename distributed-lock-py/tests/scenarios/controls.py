"""The playground's controls for Raft. See `testkit.playground`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from testkit.playground.protocol import Control, Network, Protocol, Step, next_number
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
        return request | {"Heartbeat": ["heartbeat", node]}
    return request | {"Timeout": ["campaign", node]}


def list_controls(player: Any) -> Iterator[Control]:
    selected = "equal" if player.timeline.has_equal_timeouts else "random"
    for kind in ("random", "equal"):
        yield Control("setting", (), kind, ["timeouts", kind], "Timeouts", kind == selected)


PROTOCOL = Protocol(
    title="Raft",
    tasks=(
        "The arc around each node is its election timer. Click [Play]. Why does node1 become "
        "the leader, and what keeps the other timers from running out? Then click "
        "[Crash: node1], and watch the next election.",
        "Why are the timeouts random? Click [Start over], [Timeouts: equal] and [Play], and watch "
        "the terms and the votes. Does any node win? Then click [Timeouts: random].",
        "Click [Start over], [Timeout: node1], [Deliver all], [Request: node1] and [Deliver next]. "
        "Only node2 has received the entry. Click [Crash: node1], and drop its messages with "
        "[Drop next] 3 times. Can node3 win without the entry? Try [Timeout: node3] and "
        "[Deliver all], and watch node2's log.",
    ),
    scenario={
        # A tick is a millisecond, so the timeouts are the paper's 150 to 300 ms. With this seed,
        # node1 has the shortest first timeout, as the first task assumes.
        "config": {
            "nodes": NODES,
            "pre_vote": False,
            "check_quorum": False,
            "election_ticks": 150,
            "heartbeat_ticks": 75,
            "seed": 11,
        },
        "steps": [],
    },
    start=start,
    network=Network(
        nodes={show.node_name(node): node for node in NODES},
        link_verbs={"deliver": "deliver_one", "drop": "drop_one", "cut": "cut", "heal": "heal"},
        deliver_all=["stabilize"],
        time_steps={},  # Raft needs no common clock, so each node has its own timer.
        node_steps=node_steps,
    ),
    list_controls=list_controls,
    can_play=True,
)
