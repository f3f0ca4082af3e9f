"""The playground's controls for the store's pair and its witness. See `testkit.playground`."""

from pathlib import Path
from typing import Any

from testkit.playground.protocol import Network, Protocol, Step, next_number
from testkit.sim.loading import load
from testkit.visualize import Recording, Row

show = load(str(Path(__file__).with_name("show.py")))


def start(scenario: dict[str, Any], recording: Recording) -> Any:
    recording.legend = show.view.LEGEND
    return show.Player(recording, **scenario["config"])


def node_steps(node: str, row: Row, steps: list[Step]) -> dict[str, Step]:
    if node == show.WITNESS:
        return {}
    return {"Write": ["write", node, f"x = {next_number(steps, 'write')}"]}


PROTOCOL = Protocol(
    title="Secure store",
    tasks=(
        "Click [Write: A] and [Deliver all]. Isolate the primary with "
        "[Cut the link between A and B] and [Cut the link between A and W]. Click [Fire a timeout] "
        "and then [Run for 1 s]. Does A stop serving before the witness W lets B take over?",
    ),
    scenario={"config": {"manual": True}, "steps": [["wait", 2020]]},
    start=start,
    network=Network(
        nodes={node: node for node in ("A", "B", show.WITNESS)},
        link_verbs={"deliver": "deliver", "drop": "drop", "cut": "cut", "heal": "heal"},
        deliver_all=["flow"],
        time_steps={"Fire a timeout": ["timeout"], "Run for 1 s": ["wait", 1000]},
        node_steps=node_steps,
    ),
)
