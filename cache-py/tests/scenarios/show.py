"""Recording of a scenario for the visualizer (`--step` and `--html`)."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from mesi_cache import explain
from testkit.sim.loading import load
from testkit.visualize import Identity, Message, Recording, Row, observer

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))

# The description of each step that produces a frame. Deliveries get one frame per message, and
# assertions get none.
EVENTS = {
    "read": "a client of {} reads {}",
    "write": "a client of {} writes {} = {}",
    "cas": "a client of {0} writes {1} = {3} if its version is {2}",
    "incr": "a client of {0} adds {2} to {1}",
    "delete": "a client of {} deletes {}",
    "drop": "the network loses a message from {} to {}",
    "duplicate": "the network duplicates a message from {} to {}",
    "pass": "{} ms pass without any delivery",
    "evict": "{} evicts its least recently used line",
    "restart": "{} crashes and restarts",
}
# The label of each step that is a client's request.
REQUESTS = {
    "read": "read {1}",
    "write": "write {1} = {2}",
    "cas": "write {1} = {3} if version {2}",
    "incr": "add {2} to {1}",
    "delete": "delete {1}",
}


class ObservedNetwork(runner.ManualNetwork):
    """A network that calls `received` after each delivery."""

    received: Callable[[str, str, Any], None]

    def receive(self, source: str, target: str, message: Any) -> None:
        super().receive(source, target, message)
        self.received(source, target, message)


class RecordedPlayer(runner.Player):
    """A player that records a frame after each event."""

    def __init__(self, scenario: Any, recording: Recording) -> None:
        super().__init__(scenario, ObservedNetwork)
        self._net.received = self.received
        self.recording = recording
        self.key_labels = {key: name for name, key in self._keys.items()}
        self.reported_calls: set[str] = set()
        self.frame("the nodes start")

    def step(self, verb: str, *args: Any) -> None:
        super().step(verb, *args)
        if verb in REQUESTS:
            self.recording.request(args[0], REQUESTS[verb].format(*args))
        if verb == "say":
            self.recording.add_caption(str(args[0]), self.rows())
        elif verb in EVENTS:
            self.frame(EVENTS[verb].format(*args))

    def describe(self, source: str, target: str, message: Any) -> Message:
        return view.described(source, target, message, self.key_labels)

    def received(self, source: str, target: str, message: Any) -> None:
        """Record the arrival of a message as a minor frame."""
        described = self.describe(source, target, message)
        self.recording.arrived((target, Identity(message)), described)
        self.frame(str(described), minor=True)

    @observer
    def frame(self, event: str, *, minor: bool = False) -> None:
        """Record a frame for `event`, with any new transitions and responses."""
        net = self._net
        for node, transitions in net.transitions.items():
            for transition in transitions:
                renamed = msgspec.structs.replace(transition, key=self.key_labels[transition.key])
                if line := explain.describe_transition(renamed):
                    self.recording.note(f"{node}: {line}")
            transitions.clear()
        for call, handle in self._calls.items():
            if handle in net.responses and call not in self.reported_calls:
                self.reported_calls.add(call)
                fields = runner.response_fields(net.responses[handle])
                text = json.dumps(
                    {name: value for name, value in fields.items() if value is not None}
                )
                self.recording.note(f"{handle[0]} responds to its client: {text}")
                label = fields.get("status", fields.get("value", text))
                self.recording.response(handle[0], str(label))
        in_flight = [(*link, message) for link, queue in net.in_flight.items() for message in queue]
        self.recording.in_flight(
            {
                (target, Identity(message)): self.describe(source, target, message)
                for source, target, message in in_flight
            }
        )
        self.recording.frame(event, self.rows(), minor=minor)

    def rows(self) -> dict[str, Row]:
        """Render the current state of every node, by name."""
        net = self._net
        return {
            name: view.row(net.machines[name], self.key_labels, net.now_ms) for name in net.names
        }


def record(scenario: Any, recording: Recording) -> str:
    """Run `scenario` into `recording`. Return a description of any failure, or ""."""
    recording.legend = view.LEGEND
    return runner.play(scenario, lambda spec: RecordedPlayer(spec, recording))
