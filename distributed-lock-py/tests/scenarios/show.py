"""Records a scenario for `--step` and `--html` (testkit/show)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lock_manager.api import explain
from lock_manager.core import raft
from lock_support.scripted_cluster import ScriptedCluster
from testkit.sim.loading import load
from testkit.visualize import Identity, Message, Recording, Row

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))
name = "node{}".format

# The other steps deliver, and each message tells of itself.
EVENTS = {
    "campaign": "node{}'s election timer fires",
    "tick": "node{}'s clock advances by {}",
    "propose": "a client gives node{} the command {!r}",
    "drop": "the network loses what node{} sent to node{}",
    "duplicate": "the network doubles a message from node{} to node{}",
    "cut": "the link between node{} and node{} is cut",
    "heal": "the link between node{} and node{} is back",
    "isolate": "node{} is cut off",
    "heal_all": "the network is whole again",
    "crash": "node{} crashes",
    "restart": "node{} restarts from its disk",
    "compact": "node{} replaces its log by a snapshot",
    "read": "a client asks node{} for the read {!r}",
    "transfer": "node{} is asked to hand over to node{}",
    "add": "node{} is asked to add node{}",
    "remove": "node{} is asked to remove node{}",
}


def shown(message: raft.Message) -> Message:
    return view.message(name(message.sender), name(message.to), message)


class RecordedCluster(ScriptedCluster):
    def __init__(self, recording: Recording, *arguments: Any) -> None:
        self.recording = recording
        super().__init__(*arguments)

    def _post(self, message: raft.Message) -> None:
        # Lost, unless `frame` finds it on a link.
        self.recording.sent(Identity(message), shown(message))
        super()._post(message)

    def hand_over(self, message: raft.Message) -> None:
        self.recording.arrived(Identity(message), shown(message))
        try:
            super().hand_over(message)
        finally:
            self.frame(str(shown(message)))

    def frame(self, event: str) -> None:
        for node_id, note in self.notifications:
            if line := explain.describe_notification(note, name):
                self.recording.note(f"{name(node_id)}: {line}")
        self.notifications.clear()
        self.recording.in_flight(
            {Identity(m): shown(m) for link in self.links.values() for m in link}
        )
        self.recording.frame(event, self.rows())

    def rows(self) -> dict[str, Row]:
        rows: dict[str, Row] = {}
        for node_id, node in self.nodes.items():
            row = rows[name(node_id)] = dict(view.row(node.core, "node"))
            if not node.running:
                row["state"] = "down"
            if cut := [other for other in self.nodes if not self._connected(node_id, other)]:
                row["cannot reach"] = " ".join(map(name, cut))
        return rows


class RecordedPlayer(runner.Player):
    def __init__(self, scenario: Any, recording: Recording) -> None:
        super().__init__(scenario, lambda *arguments: RecordedCluster(recording, *arguments))
        self.recording = recording
        self.answered: set[str] = set()
        self.cluster.frame("the nodes start")

    def play(self, step: list[Any]) -> None:
        super().play(step)
        verb, *arguments = step
        if verb == "say":
            self.recording.add_caption(arguments[0], self.cluster.rows())
        elif verb in EVENTS:
            self.cluster.frame(EVENTS[verb].format(*arguments))
        for read, read_id in self.read_ids.items():
            index = self.cluster.reads[read_id]
            if index is not None and read not in self.answered:
                self.answered.add(read)
                self.cluster.frame(f"the read {read!r} is answered, as of entry {index}")


def record(scenario: Any, recording: Recording) -> str | None:
    recording.legend = view.LEGEND
    return runner.verdict(scenario, lambda parsed: RecordedPlayer(parsed, recording))
