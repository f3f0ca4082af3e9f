"""Records a scenario for `--step` and `--html` (testkit/show)."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any

from message_queue.core.messages import Frame, leader_of
from message_queue.core.replication import Effects
from queue_support.scenarios.cluster import P
from queue_support.scenarios.steps import Steps
from testkit.sim.loading import load
from testkit.visualize import Box, Identity, Message, Recording, Row

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))

# {0} and {1}: the nodes that the step names. The other steps deliver, or let time pass.
EVENTS = {
    "sleep": "time passes, and no node runs",
    "duplicate": "the network doubles a message from {0} to {1}",
    "drop": "the network loses what {0} sent to {1}",
    "cut": "nothing passes from {0} to {1} any more",
    "heal": "the link from {0} to {1} is back",
    "isolate": "{0} is cut off",
    "heal_all": "the network is whole again",
    "crash": "{0} loses power",
    "restart": "{0} restarts from its disk",
    "wipe": "{0} loses its disk",
    "forget_ring": "{0} loses its copy of the ring",
    "corrupt": "a record on {0}'s disk rots: {texts}",
    "damage": "{0} cannot read {texts}",
    "hold_sync": "{0}'s disk stalls",
    "sync": "{0}'s disk finishes an fsync",
    "release_sync": "{0}'s disk is quick again",
    "produce": "a producer gives {0} {texts}",
    "ack": "a consumer acknowledges {texts} at {0}",
    "join": "{0} is asked to let {1} join",
    "leave": "{0} is asked to let {1} leave",
    "stop": "{0} is asked to stop, and hands over",
}


def name(position: int) -> str:
    return f"node{chr(ord('A') + position)}" if 0 <= position < 26 else f"node{position}"


def shown(a: int, b: int, frame: Frame) -> Message:
    return view.message(name(a), name(b), frame)


class RecordedSteps(Steps):
    def __init__(self, config: dict[str, Any], recording: Recording) -> None:
        self.recording = recording
        self.told: dict[str, str] = {}
        self.batch_of: dict[str, str] = {}  # a batch has its outcome under its first name
        super().__init__(config)
        self.frame("the nodes start")

    def step(self, verb: str, *arguments: Any) -> None:
        super().step(verb, *arguments)
        if verb in EVENTS:
            nodes = [name(each) for each in arguments if isinstance(each, int)]
            texts = ", ".join(repr(each) for each in arguments if isinstance(each, str))
            self.frame(EVENTS[verb].format(*nodes, texts=texts))

    def say(self, caption: str) -> None:
        self.recording.add_caption(str(caption), self.rows(), self.clock())

    def produce(self, i: int, *names: str) -> None:
        self.batch_of |= dict.fromkeys(names, names[0])
        super().produce(i, *names)

    def tick(self, i: int) -> None:
        super().tick(i)
        self.frame(f"time passes at {name(i)}", minor=True)

    def run(self, i: int, fx: Effects) -> None:
        for to, message in fx.send:
            if (i, to) in self.cuts or self.nodes[to].core is None:
                self.recording.lost(object(), shown(i, to, Frame(i, 0, (message,))))
        super().run(i, fx)

    def _arrive(self, a: int, b: int, frame: Frame) -> None:
        self.recording.arrived(Identity(frame), shown(a, b, frame))
        try:
            super()._arrive(a, b, frame)
        finally:
            self.frame(str(shown(a, b, frame)), minor=True)

    def frame(self, event: str, *, minor: bool = False) -> None:
        for what, outcome in self.outcome.items():
            if self.told.get(what) != outcome:
                self.recording.note(f"the answer to {what!r}: {outcome}")
        self.told = dict(self.outcome)
        self.recording.in_flight(
            {
                Identity(each): shown(a, b, each)
                for (a, b), link in self.links.items()
                for each in link
            }
        )
        self.recording.frame(event, self.rows(), self.clock(), minor=minor)

    def clock(self) -> str:
        if self.now_ms < 60_000:
            return f"{self.now_ms} ms"
        return str(timedelta(seconds=self.now_ms // 1000))

    def rows(self) -> dict[str, Row]:
        tones = {text: tone for tone, text in enumerate(self.lsns, 1)}
        rows: dict[str, Row] = {}
        for i, node in enumerate(self.nodes):
            state = self._state(i)
            row = rows[name(i)] = {
                "state": "down" if node.core is None else (view.role(node.core, P, self.now_ms),),
                "epoch": str(state.current_epoch),
                "owner": name(leader_of(state.sealed)) if state.sealed else "-",
                "messages": tuple(
                    Box(
                        text,
                        tones.get(text, 0),
                        self.outcome.get(self.batch_of.get(text, "")) == "ok",
                    )
                    for text in self._held(i)
                ),
            }
            if self.ring:
                row["replicas"] = " ".join(map(name, sorted(state.replicas)))
            if cut := [b for a, b in sorted(self.cuts) if a == i]:
                row["cannot reach"] = " ".join(map(name, cut))
        return rows


def record(scenario: dict[str, Any], recording: Recording) -> str | None:
    recording.legend = f"One partition; the owner is the last that a node knows of. {view.LEGEND}"
    return runner.play(scenario, lambda config: RecordedSteps(config, recording))
