"""Recording of a story on the simulated nodes A and B and the witness W (testkit/visualize).

The invariants of the simulation are checked after every event. A story has these steps:

    say TEXT          Show a caption.
    wait MS           Run the simulation. No other step advances the time.
    write NODE TEXT   Send a write to a node.
    crash NODE        Cut the node's power.
    restart NODE      Start the node from its disk.
    expect OBJECT     Check `serving`, the list of nodes that serve as the primary, and `writes`,
                      the visible writes of each named node.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from secure_store.core.replication.messages import (
    Ack,
    LeaseGrant,
    LeaseRequest,
    Ping,
    PrimaryDurable,
    Records,
)
from secure_store.core.replication.witness import Claim, Inquire, Outcome, Renew, Verdict
from store_support.sim_failover import WitnessHarness
from store_support.sim_node import SimNode
from store_support.sim_streams import Reset, Syn, wire
from store_support.sim_witness import WITNESS
from testkit.sim import PERFECT, DiskSettings, World
from testkit.sim.loading import load
from testkit.visualize import Message, Recording, observer
from testkit.visualize.simulation import Recorder

view = load(str(Path(__file__).resolve().parents[1] / "sim" / "view.py"))
STEADY_DISK = DiskSettings(sync_ms=(1.0, 1.0), slow=0.0, atomic=True)


class StoryView:
    """A view that labels the messages, and treats leases and connection setup as routine."""

    LEGEND = view.LEGEND
    node_row = staticmethod(view.node_row)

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
            case Records(records=records):
                detail = ", ".join(f"record {item.seq}" for item in records)
            case PrimaryDurable(seq=seq):
                detail = f"up to record {seq}"
            case Ack(durable_seq=durable_seq, visible_seq=visible_seq):
                detail = f"stored {durable_seq}, visible {visible_seq}"
            case _:
                detail = ""
        return replace(message, label=f"{message.kind}\n{detail}")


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

    def __init__(self, recording: Recording) -> None:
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
        self.recorder = Recorder(recording, StoryView(), from_ms=0)
        self.recorder.begin(self.world)
        self.world.start_all()

    def play(self, step: list[Any]) -> None:
        world = self.world
        match step:
            case ["say", caption]:
                self.recording.add_caption(caption, self.recorder.rows(), self.recorder.clock())
            case ["wait", duration_ms]:
                until_us = world.clock.now_us + duration_ms * 1000
                while world.clock.step(until_us):
                    self.recorder.after_step()
            case ["write", name, text]:
                self.recording.request(name, f"write {text}")
                world.submit(name, lambda node: node.submit(text.encode(), world.promise()))
            case ["crash", name]:
                world.crash(name, power=True, silent=True)
                self.recorder.after_step()
            case ["restart", name]:
                world.start(name)
                self.recorder.after_step()
            case ["expect", expected]:
                self.expect(**expected)
            case _:
                raise ValueError(f"unknown step {step}")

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
    player = Player(recording)
    for number, step in enumerate(scenario["steps"], 1):
        try:
            player.play(step)
        except AssertionError as error:
            return f"at step {number} {step}: {error}"
    return None
