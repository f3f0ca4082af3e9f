"""The interface between the playground and a service's scenario runner."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from testkit.sim.loading import load
from testkit.visualize import Recording, Row, scenarios

type Step = list[Any]

# For each playground's name in the URL, its service and its file in that service's tests/scenarios.
# The menu has the same order.
PLAYGROUNDS: Final = {
    "lock": ("lock", "controls.py"),
    "deadlock": ("lock", "controls_deadlock.py"),
    "ring": ("queue", "controls_ring.py"),
    "queue": ("queue", "controls.py"),
    "cache": ("cache", "controls.py"),
    "secure": ("secure", "controls.py"),
}


@dataclass(slots=True)
class Control:
    """A button.

    Attributes:
        group: Determines its place on the page, together with `nodes` and `topic`.
        nodes: The names of the nodes that it concerns.
        label: The text on the button.
        step: The step that a click plays.
        topic: The name of a setting. For a node's button, the column that contains it, or an empty
            string for the end of the row.
        is_selected: Whether it is the current value of a setting.
        name: Identifies it to screen readers and in the tasks, as in "Crash: node1".
    """

    group: Literal["cluster", "setting", "node", "link", "message"]
    nodes: tuple[str, ...]
    label: str
    step: Step
    topic: str = ""
    is_selected: bool = False
    name: str = field(init=False)

    def __post_init__(self) -> None:
        match self.group:
            case "cluster":
                self.name = self.label
            case "setting":
                self.name = f"{self.topic}: {self.label}"
            case "link":
                self.name = f"{self.label} the link between {' and '.join(self.nodes)}"
            case "node" | "message":
                action = f"{self.label} {self.topic}".rstrip()
                self.name = f"{action}: {' to '.join(self.nodes)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The steps of a cluster whose nodes exchange messages and can crash.

    Attributes:
        nodes: For each node's name, the argument that refers to the node in a step.
        link_verbs: The runner's names of the steps "deliver", "drop", "cut" and "heal". Each takes
            two nodes. The first two act on the oldest message, and the others on both directions.
        deliver_all: The step that delivers messages until none is in flight.
        time_steps: The steps that advance the time of all nodes, by label.
        node_steps: Returns the requests and timers of a running node, by label. Receives the node,
            its row of the table, and the steps that have been clicked so far.
    """

    nodes: Mapping[str, int | str]
    link_verbs: Mapping[str, str]
    deliver_all: Step
    time_steps: Mapping[str, Step]
    node_steps: Callable[[Any, Row, list[Step]], Mapping[str, Step]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Protocol:
    """The `PROTOCOL` of one of the files in `PLAYGROUNDS`.

    Attributes:
        title: The name in the menu.
        tasks: The experiments to try, in order. Each click is the name of a button in brackets,
            and "3 times" may follow it. testkit/tests/test_playground_tasks.py makes those clicks.
        scenario: The configuration, and the steps that set it up.
        start: Returns the player for a scenario. Its `play(step)` plays one step and checks the
            invariants.
        network: The controls of the nodes, links and messages, or None if there is no network.
        list_controls: Returns any further controls for the current state of the player.
        can_play: Whether there is a Play button. The player must then have the step
            `["run", ms]`, and two such steps in a row must be equivalent to one with their sum.
        preferred_files: The source files whose functions the code panel shows first.
    """

    title: str
    tasks: tuple[str, ...]
    scenario: scenarios.Scenario
    start: Callable[[scenarios.Scenario, Recording], Any]
    network: Network | None = None
    list_controls: Callable[[Any], Iterable[Control]] = lambda player: ()
    can_play: bool = False
    preferred_files: tuple[str, ...] = ()


def load_protocol(name: str) -> Protocol:
    """Return a playground's protocol. A service's name, such as "lock", selects its cluster."""
    service, file = PLAYGROUNDS[name]
    protocol: Protocol = load(str(scenarios.runner_directory(service) / file)).PROTOCOL
    return protocol


def list_clicks(task: str) -> list[str]:
    """Return the name of the button for each click of a task, in order."""
    clicks = re.findall(r"\[(.+?)\](?: (\d+) times)?", task)
    return [name for name, count in clicks for _ in range(int(count or 1))]


def next_number(steps: list[Step], verb: str) -> int:
    """Return a number that distinguishes the next step of one kind from the earlier ones."""
    return 1 + [step[0] for step in steps].count(verb)
