"""Recording of a scenario for `--step` and `--html`. See `testkit.visualize`."""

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

# Captions for steps. Steps that deliver messages are described by the messages instead.
EVENTS = {
    "campaign": "node{}'s election timer fires",
    "tick": "node{}'s clock advances by {}",
    "propose": "a client sends node{} the command {!r}",
    "drop": "the network drops the messages from node{} to node{}",
    "duplicate": "the network duplicates a message from node{} to node{}",
    "cut": "the link between node{} and node{} is cut",
    "heal": "the link between node{} and node{} is restored",
    "isolate": "node{} is isolated",
    "heal_all": "all links are restored",
    "crash": "node{} crashes",
    "restart": "node{} restarts from its disk",
    "compact": "node{} replaces its log with a snapshot",
    "read": "a client sends node{} the read {!r}",
    "transfer": "node{} is asked to transfer leadership to node{}",
    "add": "node{} is asked to add node{}",
    "remove": "node{} is asked to remove node{}",
}


def shown(message: raft.Message) -> Message:
    return view.message(name(message.sender), name(message.to), message)


class RecordedCluster(ScriptedCluster):
    """A scripted cluster that records each message and the resulting state of the nodes."""

    def __init__(self, recording: Recording, *arguments: Any) -> None:
        self.recording = recording
        super().__init__(*arguments)

    def _post(self, message: raft.Message) -> None:
        # The message counts as lost unless frame() finds it on a link.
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
    """A player that records a frame for each step."""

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
                self.cluster.frame(f"the read {read!r} completes at entry {index}")


def record(scenario: Any, recording: Recording) -> str | None:
    """Run a scenario into `recording`. Return `None` if it passes, or else the failure."""
    recording.legend = view.LEGEND
    return runner.run_scenario(scenario, lambda parsed: RecordedPlayer(parsed, recording))
