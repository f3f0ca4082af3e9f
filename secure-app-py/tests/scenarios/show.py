"""Recording of a story on the simulated nodes A and B and the witness W (testkit/visualize).

The invariants of the simulation are checked after every event. A story has these steps:

    say TEXT          Show a caption.
    wait MS           Run the simulation, and deliver all messages.
    write NODE TEXT   Send a write to a node.
    crash NODE        Cut the node's power.
    restart NODE      Start the node from its disk.
    cut NODE NODE     Cut a link in both directions. It loses its messages.
    heal NODE NODE    Restore a link.
    expect OBJECT     Check `serving`, the list of nodes that serve as the primary, and `writes`,
                      the visible writes of each named node.

With `"config": {"manual": true}`, a message stays in flight until a step delivers it. Heartbeats
arrive by themselves, unless they are queued behind another message. Each step except `say` and
`expect` then takes a few milliseconds, in which the disks finish their syncs. These steps control
the messages:

    deliver FROM TO   Deliver the oldest message.
    drop FROM TO      Drop the oldest message. Between A and B, the gap blocks the connection until
                      the receiver resets it.
    flow              Deliver messages until none is in flight.
    timeout           Advance the time until a timer has an effect, for at most 5 s.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

from secure_store.core.replication.messages import (
    Ack,
    Hello,
    LeaseGrant,
    LeaseRequest,
    Ping,
    PrimaryDurable,
    Records,
    SnapshotBegin,
    Welcome,
)
from secure_store.core.replication.witness import Claim, Inquire, Outcome, Renew, Verdict
from store_support.sim_failover import WitnessHarness
from store_support.sim_gate import Gate
from store_support.sim_node import TICK_MS, SimNode
from store_support.sim_streams import Reset, Segment, Syn, wire
from store_support.sim_witness import WITNESS
from testkit.sim import PERFECT, DiskSettings, World
from testkit.sim.loading import load
from testkit.visualize import Box, Message, Recording, Row, observer
from testkit.visualize.simulation import Recorder

view = load(str(Path(__file__).resolve().parents[1] / "sim" / "view.py"))
STEADY_DISK = DiskSettings(sync_ms=(1.0, 1.0), slow=0.0, atomic=True)
SETTLE_MS = 5  # Enough for several syncs in a row.
MAX_TIMEOUT_MS = 5_000  # Longer than a lease.


class StoryView:
    """A view that labels the messages, and treats leases and connection setup as routine."""

    LEGEND = view.LEGEND

    def __init__(self, harness: WitnessHarness) -> None:
        self.harness = harness

    @observer
    def node_row(self, node: Any) -> Row:
        row = view.node_row(node)
        if (
            isinstance(node, SimNode)
            and node.state.is_primary
            and not self.harness.is_serving(node)
        ):
            row["state"] = (Box("primary, not serving", 6, solid=False),)
        return row

    def message(self, source: str, target: str, packet: Any) -> Message:
        message = view.message(source, target, packet)
        match getattr(packet, "message", packet):
            case Syn() | Reset() | Ping() | LeaseRequest() | LeaseGrant() | Inquire() | Renew():
                return replace(message, routine=True)
            case Verdict(outcome=Outcome.INFORMED | Outcome.LEASED):
                return replace(message, routine=True)
            case Verdict(outcome=outcome, record=witness_record):
                detail = f"{outcome.value}, epoch {witness_record.epoch}"
            case Claim(epoch=epoch):
                detail = f"epoch {epoch + 1}"
            case Hello(epoch=epoch, last=last) | Welcome(epoch=epoch, last=last):
                detail = f"epoch {epoch}, my log ends at record {last.seq}"
            case SnapshotBegin(position=position):
                detail = f"up to record {position.seq}"
            case Records(records=records):
                detail = ", ".join(f"record {item.seq}" for item in records)
            case PrimaryDurable(seq=seq):
                detail = f"up to record {seq}"
            case Ack(durable_seq=durable_seq, visible_seq=visible_seq):
                detail = f"stored {durable_seq}, visible {visible_seq}"
            case _:
                detail = ""
        return replace(message, detail=detail or message.detail, label=f"{message.kind}\n{detail}")


class RecordedHarness(WitnessHarness):
    """A harness that records the response to each acknowledged write."""

    def __init__(self, world: World[SimNode], recording: Recording) -> None:
        super().__init__(world)
        self.recording = recording

    @observer
    def check(self, name: str) -> None:
        super().check(name)

    def on_acknowledged(self, node: SimNode, payload: bytes, decided: Any) -> None:
        super().on_acknowledged(node, payload, decided)
        outcome = "ok, degraded" if decided.degraded else "ok"
        self.recording.note(f"the response to {payload.decode()!r}: {outcome}")
        self.recording.response(node.host.name, outcome)


class Player:
    """A simulation with constant delays, whose only faults and writes are those of the story."""

    def __init__(self, recording: Recording, *, manual: bool = False) -> None:
        self.is_manual = manual
        self.response_count = 0
        self.recording = recording
        self.world: World[SimNode] = World(
            0,
            ("A", "B", WITNESS),
            lambda host: self.harness.build(host),
            check=lambda name: self.harness.check(name),
            link=PERFECT,
            disk=STEADY_DISK,
            wire=wire,
        )
        self.harness = RecordedHarness(self.world, recording)
        self.view = StoryView(self.harness)
        self.recorder = Recorder(recording, self.view, from_ms=0)
        self.gate = Gate(self.world, lambda *sent: self.view.message(*sent).routine)
        self.recorder.begin(self.world)
        self.world.start_all()
        if manual:
            self.run(SETTLE_MS)  # The start counts as a step. Saved stories rely on this timing.

    def play(self, step: list[Any]) -> None:
        """Play one step. Captions and expectations take no time, so they never change a run."""
        match step:
            case ["say", caption]:
                self.recording.add_caption(caption, self.recorder.rows(), self.recorder.clock())
            case ["expect", expected]:
                self.expect(**expected)
            case ["flow"]:
                self.deliver_all()
            case _:
                self.act(step)

    def deliver_all(self) -> None:
        while self.gate.count_messages():
            self.gate.open()
            self.settle()
            if not self.gate.count_messages():
                self.settle()  # Every step ends like this, and a timer can send another message.

    def act(self, step: list[Any]) -> None:
        """Play a step that affects the cluster, and let the disks finish."""
        world = self.world
        match step:
            case ["wait", duration_ms]:
                self.gate.open()
                self.run(duration_ms)
            case ["timeout"]:
                self.run_until_timeout()
            case ["deliver", source, target]:
                message = self.view.message(source, target, self.gate.oldest(source, target))
                self.gate.deliver(source, target)
                self.frame(str(message))
            case ["drop", source, target]:
                if isinstance(self.gate.oldest(source, target), Segment):
                    self.recording.note(
                        f"{target} cannot read past the gap, and will reset the connection"
                    )
                self.gate.drop(source, target)
                self.frame(f"the network drops a message from {source} to {target}")
            case ["cut", first, second]:
                world.network.cut(first, second)
                self.gate.drop_undeliverable()
                self.frame(f"the link between {first} and {second} is cut")
            case ["heal", first, second]:
                world.network.heal(first, second)
                self.frame(f"the link between {first} and {second} is restored")
            case ["write", name, text]:
                self.recording.request(name, f"write {text}")
                reply = world.promise()
                reply.on_done(lambda response: self.on_response(text, response[0]))
                world.submit(name, lambda node: node.submit(text.encode(), reply))
                if self.is_manual:
                    self.frame(f"a client sends {name} the write {text!r}")
            case ["crash", name]:
                world.crash(name, power=True, silent=True)
                self.gate.drop_undeliverable()
                self.frame(f"{name} loses power")
            case ["restart", name]:
                world.start(name)
                self.frame(f"{name} restarts from its disk")
            case _:
                raise ValueError(f"unknown step {step}")
        if self.is_manual:
            self.settle()

    def on_response(self, text: str, outcome: str) -> None:
        self.response_count += 1
        if outcome != "ok":  # The harness records the acknowledged writes.
            self.recording.note(f"the response to {text!r}: {outcome.replace('_', ' ')}")

    def frame(self, event: str) -> None:
        """Record one frame for a step. With manual delivery, it includes the step's disk syncs."""
        if self.is_manual:
            until_us = self.world.clock.now_us + SETTLE_MS * 1000
            while self.world.clock.step(until_us):
                pass
        self.recorder.after_step(event)

    def run(self, duration_ms: int) -> None:
        until_us = self.world.clock.now_us + duration_ms * 1000
        while self.world.clock.step(until_us):
            self.recorder.after_step()

    def settle(self) -> None:
        """Let the disks and the released messages finish, and keep new messages in flight."""
        self.gate.is_open = False
        self.run(SETTLE_MS)

    def run_until_timeout(self) -> None:
        def summarize() -> object:
            return self.gate.count_messages(), self.response_count, self.recorder.rows()

        before = summarize()
        for _ in range(0, MAX_TIMEOUT_MS, TICK_MS):
            self.run(TICK_MS)
            if summarize() != before:
                return

    @observer
    def expect(
        self, serving: list[str] | None = None, writes: dict[str, list[str]] | None = None
    ) -> None:
        nodes = self.harness.pair()
        primaries = [name for name, node in nodes.items() if self.harness.is_serving(node)]
        assert serving in (None, primaries), f"the serving nodes are {primaries}"
        for name, expected in (writes or {}).items():
            # The first record bootstraps the cluster.
            actual = [payload.decode() for payload in nodes[name].contents()[1:]]
            assert actual == expected, f"{name} has the writes {actual}"


def record(scenario: dict[str, Any], recording: Recording) -> str | None:
    """Run a story into `recording`, and return the reason if it failed."""
    recording.legend = StoryView.LEGEND
    player = Player(recording, **scenario.get("config", {}))
    for number, step in enumerate(scenario["steps"], 1):
        try:
            player.play(step)
        except AssertionError as error:
            return f"at step {number} {step}: {error}"
    return None
