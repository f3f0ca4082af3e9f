"""The playground's controls for one key of the cache. See `testkit.playground`."""

from pathlib import Path
from typing import Any

from testkit.playground.protocol import Network, Protocol, Step, next_number
from testkit.sim.loading import load
from testkit.visualize import Recording, Row

show = load(str(Path(__file__).with_name("show.py")))
NODES = ["nodeA", "home", "nodeB"]


def start(scenario: dict[str, Any], recording: Recording) -> Any:
    recording.legend = show.view.LEGEND
    return show.RecordedPlayer(scenario, recording)


def node_steps(node: str, row: Row, steps: list[Step]) -> dict[str, Step]:
    value = next_number(steps, "write")
    return {
        "Read": ["read", node, "x", f"r{next_number(steps, 'read')}"],
        "Write": ["write", node, "x", value, f"w{value}"],
    }


PROTOCOL = Protocol(
    title="Cache",
    tasks=(
        "Click [Read: nodeA] and [Deliver all], and then [Read: nodeB] and [Deliver all]. Which "
        "states does nodeA's copy pass through? Now click [Write: nodeA] and [Deliver all]. What "
        "happens to nodeB's copy before nodeA reaches M?",
        "Click [Start over], [Read: nodeA], [Read: nodeB], [Deliver all], "
        "[Cut the link between home and nodeB], [Write: nodeA] and [Run for 1 s]. What did the "
        "write have to wait for? Why does nodeA end in I instead of M? Hint: a grant's lease "
        "starts with the request.",
    ),
    scenario={
        "config": {"nodes": NODES, "auto_heartbeats": True},
        "keys": {"x": "home"},
        "steps": [["write", "home", "x", 0, "w0"], ["evict", "home"], ["flow"]],
    },
    start=start,
    network=Network(
        nodes={node: node for node in NODES},
        link_verbs={"deliver": "deliver", "drop": "drop", "cut": "cut", "heal": "heal"},
        deliver_all=["flow"],
        time_steps={"Fire a timeout": ["timeout"], "Run for 1 s": ["wait", 1000]},
        node_steps=node_steps,
    ),
)
