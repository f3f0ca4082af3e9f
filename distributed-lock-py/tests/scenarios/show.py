"""Recording of a scenario for `--step` and `--html`. See `testkit.visualize`."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from lock_manager.core import raft
from lock_manager.node import explain
from lock_support.scripted_cluster import ScriptedCluster
from testkit.sim.loading import load
from testkit.visualize import Figure, Identity, Message, Recording, Row, observer

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))
node_name = "node{}".format
observer(runner.Timeline.find_next_due_ms)

# Captions for steps. Steps that deliver messages are described by the messages instead.
STEP_CAPTIONS = {
    "campaign": "node{}'s election timer fires",
    "tick": "node{}'s clock advances by {}",
    "heartbeat": "node{}'s heartbeat timer fires",
    "timeouts": "the election timeouts are now {}, and all election timers restart",
    "propose": "a client sends node{} the command {!r}",
    "drop": "the network drops the messages from node{} to node{}",
    "drop_one": "the network drops a message from node{} to node{}",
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


def describe(message: raft.Message) -> Message:
    description = view.message(node_name(message.sender), node_name(message.to), message)
    match message:
        case raft.AppendEntries(entries=[]):
            return description
        case raft.AppendEntries(entries=entries):
            detail = ", ".join(f"entry {entry.index}" for entry in entries)
        case raft.AppendReply(success=success, match_index=index):
            detail = f"stored up to {index}" if success else "rejected"
        case raft.VoteReply(granted=granted):
            detail = "granted" if granted else "denied"
        case _:
            detail = ""
    return replace(description, label=f"{description.kind}, term {message.term}\n{detail}")


class RecordedCluster(ScriptedCluster):
    """A scripted cluster that records each message and the resulting state of the nodes."""

    def __init__(self, recording: Recording, *args: Any) -> None:
        self.recording = recording
        self.proposals: list[tuple[int, int, int]] = []
        """The (node, term, index) of each command that its node has not committed yet."""
        self.is_delivering_heartbeat = False
        """Whether a node is handling a message without entries. Diagrams omit it and its reply."""
        self.timeline: Any = None
        """The player's timeline, which exists only after the cluster."""
        super().__init__(*args)

    def _post(self, message: raft.Message) -> None:
        description = describe(message)
        if self.is_delivering_heartbeat:
            description = replace(description, label="")
        # The message counts as lost unless frame() finds it on a link.
        self.recording.sent(Identity(message), description)
        super()._post(message)

    def deliver_message(self, message: raft.Message) -> None:
        self.recording.arrived(Identity(message), describe(message))
        self.is_delivering_heartbeat = (
            isinstance(message, raft.AppendEntries) and not message.entries
        )
        try:
            super().deliver_message(message)
        finally:
            self.is_delivering_heartbeat = False
            self.frame(str(describe(message)))

    @observer
    def frame(self, event: str) -> None:
        """Record one frame: the event, the new log lines, the messages in flight and all nodes."""
        for node_id, notification in self.notifications:
            if line := explain.describe_notification(notification, node_name):
                self.recording.note(f"{node_name(node_id)}: {line}")
        self.notifications.clear()
        for node_id, term, index in list(self.proposals):
            core = self.nodes[node_id].core
            if core.commit_index >= index and core.entry_term(index) == term:
                self.proposals.remove((node_id, term, index))
                self.recording.response(node_name(node_id), "committed")
                self.recording.note(
                    f"{node_name(node_id)} responds to its client: entry {index} is committed"
                )
        self.recording.in_flight(
            {
                Identity(message): describe(message)
                for link in self.links.values()
                for message in link
            }
        )
        self.recording.figure = self.describe_timers()
        self.recording.frame(event, self.rows(), self.clock())

    def clock(self) -> str:
        return f"{self.timeline.now_ms} ms" if self.timeline.now_ms else ""

    @observer
    def describe_timers(self) -> Figure:
        """Return the time that is left on each election timer. A leader has no such timer."""
        return {
            "kind": "timers",
            "now_ms": self.timeline.now_ms,
            "latency_ms": self.timeline.latency_ms,
            "longest_ms": 2 * self.settings.election_ticks,
            "left_ms": {
                node_name(node_id): node.core.state.campaign_deadline - node.clock
                for node_id, node in self.nodes.items()
                if node.running and not node.core.is_leader
            },
        }

    def rows(self) -> dict[str, Row]:
        rows: dict[str, Row] = {}
        for node_id, node in self.nodes.items():
            row = rows[node_name(node_id)] = dict(view.row(node.core, "node"))
            if not node.running:
                row["state"] = "down"
            if unreachable := [
                peer_id for peer_id in self.nodes if not self._connected(node_id, peer_id)
            ]:
                row["cannot reach"] = " ".join(map(node_name, unreachable))
        return rows


class RecordedPlayer(runner.Player):
    """A player that records a frame for each step."""

    def __init__(self, scenario: Any, recording: Recording) -> None:
        super().__init__(scenario, lambda *args: RecordedCluster(recording, *args))
        self.recording = recording
        self.completed_reads: set[str] = set()
        self.cluster.timeline = self.timeline
        self.cluster.frame("the nodes start")

    @observer
    def on_timer(self, node_id: int, was_leader: bool) -> None:
        self.cluster.frame(STEP_CAPTIONS["heartbeat" if was_leader else "campaign"].format(node_id))

    @observer
    def expect(self, expected: dict[str, Any]) -> None:
        super().expect(expected)

    def play(self, step: list[Any]) -> None:
        super().play(step)
        action, *args = step
        if action == "propose":
            node_id, command = args
            self.recording.request(node_name(node_id), str(command))
            node = self.cluster.nodes[node_id]
            if node.running and node.core.role is raft.Role.LEADER:
                self.cluster.proposals.append((node_id, node.core.term, node.core.last_index))
            elif node.running:
                self.recording.note(
                    f"{node_name(node_id)} is not the leader, so it appends nothing"
                )
        elif action == "crash":  # The node's clients lose their connections.
            self.cluster.proposals = [item for item in self.cluster.proposals if item[0] != args[0]]
        if action == "say":
            self.recording.add_caption(args[0], self.cluster.rows(), self.cluster.clock())
        elif action == "run":  # The timers have advanced since the last event.
            self.recording.figure = self.cluster.describe_timers()
        elif action in STEP_CAPTIONS:
            self.cluster.frame(STEP_CAPTIONS[action].format(*args))
        for read_name, read_id in self.read_ids.items():
            index = self.cluster.reads[read_id]
            if index is not None and read_name not in self.completed_reads:
                self.completed_reads.add(read_name)
                self.cluster.frame(f"the read {read_name!r} completes at entry {index}")


def record(scenario: Any, recording: Recording) -> str | None:
    """Run a scenario into `recording`. Return `None` if it passes, or else the failure."""
    recording.legend = view.LEGEND
    return runner.run_scenario(scenario, lambda parsed: RecordedPlayer(parsed, recording))
