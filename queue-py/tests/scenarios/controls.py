"""The playground's controls for one partition of the queue. See `testkit.playground`."""

from pathlib import Path
from typing import Any

from testkit.playground.protocol import Network, Protocol, Step, next_number
from testkit.sim.loading import load
from testkit.visualize import Recording, Row

show = load(str(Path(__file__).with_name("show.py")))


def start(scenario: dict[str, Any], recording: Recording) -> Any:
    recording.legend = show.view.LEGEND
    return show.RecordedSteps(scenario.get("config", {}), recording)


def node_steps(node: int, row: Row, steps: list[Step]) -> dict[str, Step]:
    produce = {"Produce": ["produce", node, f"m{next_number(steps, 'produce')}"]}
    # A consumer receives only committed messages, and only from the leader.
    committed = [box.text for box in row["messages"] if box.solid]
    if committed and row["state"][0].text == "leader":
        return {f"Ack {committed[0]}": ["ack", node, committed[0]]} | produce
    return produce


PROTOCOL = Protocol(
    title="Queue",
    tasks=(
        "Click [Produce: nodeA] and [Deliver all], so that the producer has its response. Then "
        "click [Crash: nodeA], [Fire a timeout] and [Deliver all]. Which node is the new leader, "
        "and does it have the message?",
    ),
    scenario={"config": {"auto_heartbeats": True}, "steps": [["wait", 500]]},
    start=start,
    network=Network(
        nodes={show.node_name(node): node for node in range(3)},
        link_verbs={
            "deliver": "deliver_one",
            "drop": "drop_one",
            "cut": "cut_both",
            "heal": "heal_both",
        },
        deliver_all=["settle"],
        time_steps={"Fire a timeout": ["timeout"], "Run for 1 s": ["wait", 1000]},
        node_steps=node_steps,
    ),
)
