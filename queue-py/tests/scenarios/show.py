"""Recording of a scenario for `--step` and `--html` (testkit/visualize)."""

from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from message_queue.core.messages import (
    Ack,
    Append,
    AppendReply,
    Copies,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    PreVoteReply,
    Pull,
    Put,
    RequestVote,
    Seal,
    Vote,
    leader_of,
)
from message_queue.core.replication import Effects, PartitionState
from message_queue.core.sequence_sets import SequenceSet
from queue_support.peer_frame import Frame
from queue_support.scenarios.cluster import PARTITION, replay
from queue_support.scenarios.steps import Steps, node_name
from testkit.sim.loading import load
from testkit.visualize import Box, Identity, Message, Recording, Row, observer

HERE = Path(__file__).resolve().parent
runner = load(str(HERE / "run.py"))
view = load(str(HERE.parent / "sim" / "view.py"))

for function in (Steps.check, Steps.expect, Steps.summarize, Steps._held, replay):
    observer(function)

# Captions for steps. {0} and {1} are the nodes that the step names. The remaining steps only
# deliver frames or advance time.
CAPTIONS = {
    "sleep": "time passes while all nodes are paused",
    "duplicate": "the network duplicates a message from {0} to {1}",
    "drop": "the network drops the messages from {0} to {1}",
    "cut": "the link from {0} to {1} breaks",
    "heal": "the link from {0} to {1} is restored",
    "drop_one": "the network drops a message from {0} to {1}",
    "cut_both": "the link between {0} and {1} is cut",
    "heal_both": "the link between {0} and {1} is restored",
    "isolate": "{0} is cut off",
    "heal_all": "all links are restored",
    "crash": "{0} loses power",
    "restart": "{0} restarts from its disk",
    "wipe": "{0} loses its disk",
    "forget_ring": "{0} loses its copy of the ring",
    "corrupt": "a record on {0}'s disk is corrupted: {texts}",
    "damage": "{0} cannot read {texts}",
    "hold_sync": "{0}'s disk stalls",
    "sync": "{0}'s disk finishes an fsync",
    "release_sync": "{0}'s disk resumes syncing",
    "produce": "a producer sends {texts} to {0}",
    "ack": "a consumer acknowledges {texts} at {0}",
    "join": "{0} receives a request to add {1}",
    "leave": "{0} receives a request to remove {1}",
    "stop": "{0} shuts down and hands over its leadership",
}


class RecordedSteps(Steps):
    """A step interpreter that records a frame of the visualization after every event."""

    def __init__(self, config: dict[str, Any], recording: Recording) -> None:
        self.recording = recording
        self.reported: dict[str, str] = {}
        self.batch_of: dict[str, str] = {}
        """For each message, the first message of its batch, which is the key in `outcomes`."""
        self.receiver_of: dict[str, int] = {}
        """For each produce or ack in `outcomes`, the node that received it."""
        self.inherited: set[str] = set()
        """The messages that a later leader has committed, even if their outcome was unknown."""
        self.stored_states: dict[int, tuple[list[Any], PartitionState]] = {}
        """For a node that is down, its log and the state that results from it."""
        super().__init__(config)
        self.frame("the nodes start")

    def play(self, step: list[Any]) -> None:
        self.step(*step)
        self.check()

    def after_action(self, verb: str, *arguments: Any) -> None:
        if verb in CAPTIONS:
            nodes = [node_name(item) for item in arguments if isinstance(item, int)]
            texts = ", ".join(repr(item) for item in arguments if isinstance(item, str))
            self.frame(CAPTIONS[verb].format(*nodes, texts=texts))

    def say(self, caption: str) -> None:
        self.recording.add_caption(str(caption), self.rows(), self.clock())

    def produce(self, i: int, *names: str) -> None:
        self.batch_of |= dict.fromkeys(names, names[0])
        self.receiver_of[names[0]] = i
        self.recording.request(node_name(i), f"produce {', '.join(names)}")
        super().produce(i, *names)

    def ack(self, i: int, name: str) -> None:
        self.receiver_of[f"ack {name}"] = i
        self.recording.request(node_name(i), f"ack {name}")
        super().ack(i, name)

    def tick(self, i: int) -> None:
        super().tick(i)
        if self.nodes[i].core is not None:
            self.frame(f"time passes at {node_name(i)}", minor=True)

    def run(self, i: int, effects: Effects) -> None:
        for to, message in effects.send:
            if (i, to) in self.cuts or self.nodes[to].core is None:
                self.recording.lost(object(), self.describe(i, to, Frame(i, 0, (message,))))
        if any(acquired.partition == PARTITION for acquired in effects.acquired):
            self.inherited.update(self._held(i))
        super().run(i, effects)

    def _arrive(self, sender: int, receiver: int, frame: Frame) -> None:
        self.recording.arrived(Identity(frame), self.describe(sender, receiver, frame))
        try:
            super()._arrive(sender, receiver, frame)
        finally:
            self.frame(str(self.describe(sender, receiver, frame)), minor=True)

    @observer
    def frame(self, event: str, *, minor: bool = False) -> None:
        for operation, outcome in self.outcomes.items():
            if self.reported.get(operation) != outcome:
                self.recording.note(f"the response to {operation!r}: {outcome}")
                if outcome == "ok" and operation in self.receiver_of:
                    self.recording.response(node_name(self.receiver_of[operation]), outcome)
        self.reported = dict(self.outcomes)
        self.recording.in_flight(
            {
                Identity(item): self.describe(sender, receiver, item)
                for (sender, receiver), link in self.links.items()
                for item in link
            }
        )
        self.recording.frame(event, self.rows(), self.clock(), minor=minor)

    @observer
    def describe(self, sender: int, receiver: int, frame: Frame) -> Message:
        message = view.message(node_name(sender), node_name(receiver), frame)
        return replace(message, label="\n".join(map(self.label, frame.messages)))

    def label(self, message: PeerMessage) -> str:
        """Describe a peer message for a sequence diagram, with names in place of LSNs."""
        match message:
            case Heartbeat() | HeartbeatReply():
                return ""
            case Append(entries=[Put(body=body)]):
                detail = f"put {body.decode()}"
            case Append(entries=[Ack(targets=targets)]):
                detail = f"ack {self.names(SequenceSet(targets))}"
            case AppendReply(upto=0):
                detail = "seal stored"
            case PreVoteReply(granted=granted):
                detail = "granted" if granted else "denied"
            case RequestVote(epoch=epoch):
                detail = f"epoch {epoch}"
            case Vote(summary=summary) | Seal(summary=summary):
                context, held = SequenceSet(summary.context), SequenceSet.from_chunks(summary.held)
                detail = f"context {self.names(context)}\nheld {self.names(held)}"
            case Pull(wanted=spans):
                detail = self.names(SequenceSet(spans))
            case Copies(copies=copies):
                detail = ", ".join(copy.body.decode() for copy in copies)
            case _:
                return type(message).__name__
        return f"{type(message).__name__}: {detail}"

    def names(self, lsns: SequenceSet) -> str:
        return ", ".join(name for name, lsn in self.lsns.items() if lsns.has(*lsn)) or "none"

    def clock(self) -> str:
        if self.now_ms < 60_000:
            return f"{self.now_ms} ms"
        return str(timedelta(seconds=self.now_ms // 1000))

    def _state(self, i: int) -> PartitionState:
        """Return a node's state, without replaying the log of a stopped node for every frame."""
        node = self.nodes[i]
        if node.core is not None:
            return super()._state(i)
        if i not in self.stored_states or self.stored_states[i][0] != node.log:
            self.stored_states[i] = (list(node.log), super()._state(i))
        return self.stored_states[i][1]

    def rows(self) -> dict[str, Row]:
        # The messages are numbered in the order of their production, which is their order here.
        colors = {text: color for color, text in enumerate(self.lsns, 1)}
        rows: dict[str, Row] = {}
        for i, node in enumerate(self.nodes):
            state = self._state(i)
            row = rows[node_name(i)] = {
                "state": "down"
                if node.core is None
                else (view.role(node.core, PARTITION, self.now_ms),),
                "epoch": str(state.current_epoch),
                "owner": node_name(leader_of(state.sealed)) if state.sealed else "-",
                "messages": tuple(
                    Box(
                        text,
                        colors.get(text, 0),
                        text in self.inherited
                        or self.outcomes.get(self.batch_of.get(text, "")) == "ok",
                    )
                    for text in sorted(self._held(i), key=lambda text: colors.get(text, 0))
                ),
            }
            if self.uses_ring:
                row["replicas"] = " ".join(map(node_name, sorted(state.replicas)))
            if unreachable_nodes := [
                receiver for sender, receiver in sorted(self.cuts) if sender == i
            ]:
                row["cannot reach"] = " ".join(map(node_name, unreachable_nodes))
        return rows


def record(scenario: dict[str, Any], recording: Recording) -> str | None:
    """Run a scenario into `recording`, and return the reason if it failed."""
    recording.legend = (
        "The table shows one partition. Each node's owner is the last leader that it knows "
        f"of. {view.LEGEND}"
    )
    return runner.play(scenario, lambda config: RecordedSteps(config, recording))
