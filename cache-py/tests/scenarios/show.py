"""Recording of a scenario for the visualizer (`--step` and `--html`)."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from mesi_cache import explain
from testkit.sim.loading import load
from testkit.visualize import Identity, Message, Recording, Row

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))

# The steps that produce a frame. Deliveries get one frame per message, and assertions get none.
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


class WatchedNet(runner.LittleNet):
    """A network that calls `received` after each delivery."""

    received: Callable[[str, str, Any], None]

    def receive(self, source: str, target: str, message: Any) -> None:
        super().receive(source, target, message)
        self.received(source, target, message)


class RecordedPlayer(runner.Player):
    """A player that records a frame after each event."""

    def __init__(self, scenario: Any, recording: Recording) -> None:
        super().__init__(scenario, WatchedNet)
        self._net.received = self.received
        self.recording = recording
        self.called = {key: name for name, key in self._keys.items()}
        self.answered: set[str] = set()
        self.frame("the nodes start")

    def step(self, verb: str, *arguments: Any) -> None:
        super().step(verb, *arguments)
        if verb == "say":
            self.recording.add_caption(str(arguments[0]), self.rows())
        elif verb in EVENTS:
            self.frame(EVENTS[verb].format(*arguments))

    def shown(self, source: str, target: str, message: Any) -> Message:
        return view.described(source, target, message, self.called)

    def received(self, source: str, target: str, message: Any) -> None:
        shown = self.shown(source, target, message)
        self.recording.arrived((target, Identity(message)), shown)
        self.frame(str(shown), minor=True)

    def frame(self, event: str, *, minor: bool = False) -> None:
        net = self._net
        for node, notes in net.notes.items():
            for note in notes:
                renamed = msgspec.structs.replace(note, key=self.called[note.key])
                if line := explain.transition(renamed):
                    self.recording.note(f"{node}: {line}")
            notes.clear()
        for call, who in self._calls.items():
            if who in net.answers and call not in self.answered:
                self.answered.add(call)
                told = runner.in_words(net.answers[who])
                answer = json.dumps({name: x for name, x in told.items() if x is not None})
                self.recording.note(f"{who[0]} responds to its client: {answer}")
        flying = [(*link, message) for link, wire in net.wires.items() for message in wire]
        self.recording.in_flight({(b, Identity(m)): self.shown(a, b, m) for a, b, m in flying})
        self.recording.frame(event, self.rows(), minor=minor)

    def rows(self) -> dict[str, Row]:
        net = self._net
        return {name: view.row(net.machines[name], self.called, net.now_ms) for name in net.names}


def record(scenario: Any, recording: Recording) -> str:
    """Run `scenario` into `recording`. Return a description of any failure, or ""."""
    recording.legend = view.LEGEND
    return runner.play(scenario, lambda each: RecordedPlayer(each, recording))
