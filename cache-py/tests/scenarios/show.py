"""Recording of a scenario for the visualizer (`--step` and `--html`)."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from mesi_cache.node import explain
from testkit.sim.loading import load
from testkit.visualize import Identity, Message, Recording, Row, observer

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))
observer(runner.Player.summarize)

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
    "restart": "{} restarts from its log",
    "crash": "{} crashes",
    "cut": "the link between {} and {} is cut",
    "heal": "the link between {} and {} is restored",
}
# The label of each step that is a client's request.
REQUESTS = {
    "read": "read {1}",
    "write": "write {1} = {2}",
    "cas": "write {1} = {3} if version {2}",
    "incr": "add {2} to {1}",
    "delete": "delete {1}",
}


class ObservedNetwork(runner.ScriptedNetwork):
    """A network that calls `received` after each delivery, and `lost` for each loss."""

    received: Callable[[str, str, Any], None]
    lost: Callable[[str, str, Any], None]

    def post(self, source: str, target: str, message: Any) -> None:
        if not self.can_reach(source, target):
            self.lost(source, target, message)
        super().post(source, target, message)

    def receive(self, source: str, target: str, message: Any) -> None:
        super().receive(source, target, message)
        self.received(source, target, message)


class RecordedPlayer(runner.Player):
    """A player that records a frame after each event."""

    def __init__(self, scenario: Any, recording: Recording) -> None:
        super().__init__(scenario, ObservedNetwork)
        self._net.received = self.received
        self._net.lost = self.lost
        self.recording = recording
        self.key_labels = {key: name for name, key in self._keys.items()}
        self.reported_calls: set[str] = set()
        self.frame("the nodes start")

    def play(self, step: list[Any]) -> None:
        self.step(*step)

    def after_action(self, verb: str, *args: Any) -> None:
        if verb in REQUESTS:
            self.recording.request(args[0], REQUESTS[verb].format(*args))
        if verb == "say":
            self.recording.add_caption(str(args[0]), self.rows(), self.clock())
        elif verb in EVENTS:
            self.frame(EVENTS[verb].format(*args))

    def tick(self) -> None:
        super().tick()
        self.frame("time passes", minor=True)

    def lost(self, source: str, target: str, message: Any) -> None:
        self.recording.lost(object(), self.describe(source, target, message))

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
        self.recording.frame(event, self.rows(), self.clock(), minor=minor)

    def rows(self) -> dict[str, Row]:
        """Render the current state of every node, by name."""
        return {name: self.row(name) for name in self._net.names}

    def row(self, name: str) -> Row:
        net = self._net
        machine = net.machines.get(name)
        first_key, first_label = next(iter(self.key_labels.items()))
        if machine is None:
            row = {"state" if net.copies > 1 else f"line {first_label}": "down"}
        else:
            row = view.row(machine, self.key_labels, net.now_ms)
            if net.copies > 1:
                row = view.replication_row(machine, first_key, net.memory[name], net.now_ms) | row
        if unreachable := [peer for peer in net.names if frozenset((name, peer)) in net.cuts]:
            row["cannot reach"] = " ".join(unreachable)
        return row

    def clock(self) -> str:
        return f"{self._net.now_ms:.0f} ms"


def record(scenario: Any, recording: Recording) -> str:
    """Run `scenario` into `recording`. Return a description of any failure, or ""."""
    recording.legend = view.LEGEND
    return runner.play(scenario, lambda spec: RecordedPlayer(spec, recording))
