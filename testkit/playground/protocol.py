"""The interface between the playground and a service's scenario runner."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from testkit.sim.loading import load
from testkit.visualize import Recording, Row, scenarios

Step = list[Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Protocol:
    """The `PROTOCOL` of a service's tests/scenarios/controls.py.

    Attributes:
        title: The name in the menu.
        hint: A first experiment to try.
        scenario: The cluster's configuration, and the steps that set it up.
        start: Creates the cluster of a scenario. Returns the service's player, whose `play(step)`
            plays one step and checks the invariants.
        nodes: For each node's name, the argument that refers to the node in a step.
        link_verbs: The runner's names of the steps "deliver", "drop", "cut" and "heal". Each takes
            two nodes. The first two act on the oldest message, and the others on both directions.
        deliver_all: The step that delivers messages until none is in flight.
        time_steps: The steps that advance the time of all nodes, by label.
        node_steps: Returns the requests and timers of a running node, by label. Receives the node,
            its row of the table, and the steps that have been clicked so far.
    """

    title: str
    hint: str
    scenario: scenarios.Scenario
    start: Callable[[scenarios.Scenario, Recording], Any]
    nodes: Mapping[str, int | str]
    link_verbs: Mapping[str, str]
    deliver_all: Step
    time_steps: Mapping[str, Step]
    node_steps: Callable[[Any, Row, list[Step]], Mapping[str, Step]]


def load_protocol(service: str) -> Protocol:
    """Return the protocol of a service, such as "lock"."""
    protocol: Protocol = load(str(scenarios.runner_directory(service) / "controls.py")).PROTOCOL
    return protocol


def next_number(steps: list[Step], verb: str) -> int:
    """Return a number that distinguishes the next step of one kind from the earlier ones."""
    return 1 + [step[0] for step in steps].count(verb)
