"""Record a simulation. Recording does not affect the run, so a seed produces the same events."""

from collections.abc import Hashable
from pathlib import Path
from typing import Any, Protocol

from testkit.sim.driver import Scenario, SimFailure, run
from testkit.sim.loading import load
from testkit.sim.network import TransitEvent
from testkit.sim.trace import Event
from testkit.sim.world import World
from testkit.visualize.recording import Cell, Message, Recording, Row, format_fields


class View(Protocol):
    """The interface of the `view.py` module next to a simulation harness."""

    LEGEND: str

    def node_row(self, node: Any) -> Row:
        """Return the table row that shows the state of a running node."""

    def message(self, source: str, target: str, payload: Any) -> Message:
        """Describe a message that a node passed to `host.send()`."""


class PlainView:
    """The default view for a harness without a view.py. It shows only messages and faults."""

    LEGEND = ""

    def node_row(self, node: Any) -> Row:
        """Return an empty row."""
        return {}

    def message(self, source: str, target: str, payload: Any) -> Message:
        """Describe a message by its type and fields."""
        return Message(
            source, target, type(payload).__name__, format_fields(payload) or repr(payload)
        )


def load_view(target: str) -> View:
    """Return the view for `target`, which has the same meaning as in `loading.load()`."""
    file = Path(load(target).__file__ or target).with_name("view.py")
    return load(str(file)) if file.is_file() else PlainView()


class Recorder:
    """A `Watcher` that turns network and trace events into the frames of a recording."""

    def __init__(self, recording: Recording, view: View, from_ms: float) -> None:
        self._recording = recording
        self._view = view
        self._from_ms = from_ms
        self._events: list[str] = []
        self._had_fault = False
        self._world: World[Any]

    @property
    def now_ms(self) -> float:
        """The current virtual time."""
        return self._world.clock.now_ms

    @property
    def _is_recording(self) -> bool:
        return self.now_ms >= self._from_ms and not self._recording.is_truncated

    def begin(self, world: World[Any]) -> None:
        """Start observing the network and the trace of `world`."""
        self._world = world
        world.network.tap = self._on_network_event
        world.trace.tap = self._on_trace_event

    def _on_network_event(
        self, event: TransitEvent, source: str, target: str, sequence_number: int, payload: Any
    ) -> None:
        if not self._is_recording:
            return
        key: Hashable = (source, target, sequence_number)
        message = self._view.message(source, target, payload)
        if event == "sent":
            self._recording.sent(key, message)
        elif event == "lost" or not self._world.is_up(target):
            self._recording.lost(key, message)
        else:
            self._recording.arrived(key, message)
            pause_note = f" (unread: {target} is paused)" if self._world.is_paused(target) else ""
            self._events.append(f"{message}{pause_note}")

    def _on_trace_event(self, event: Event) -> None:
        _, kind, details = event
        if not self._is_recording or kind == "send" or (kind == "deliver" and len(details) > 1):
            return  # _on_network_event() records sent and delivered messages.
        text = " ".join(map(str, details))
        if kind == "log":
            self._recording.note(text)
        elif kind.isupper():  # The trace uses uppercase kinds for faults, such as CRASH.
            self._had_fault = True
            self._events.append(f"{kind} {text}".rstrip())
        else:
            self._events.append(f"{text}: {kind}")

    def after_step(self, description: str = "") -> None:
        """Record a frame for the events since the last call, which `description` can summarize."""
        if self._is_recording:
            event = description or "; ".join(self._events) or "time passes"
            is_minor = not (description or self._had_fault)
            self._recording.frame(event, self.rows(), self.clock(), minor=is_minor)
            self._events, self._had_fault = [], False
        else:
            self._recording.skip_code()

    def rows(self) -> dict[str, Row]:
        """Return the current state of every node, by name."""
        return {name: self._build_row(name) for name in self._world.names}

    def clock(self) -> str:
        """Return the current virtual time as text."""
        return f"{self.now_ms:.1f} ms"

    def _build_row(self, name: str) -> Row:
        world = self._world
        node = world.node(name)
        row: dict[str, Cell] = {"state": "down"}
        if node is not None:
            row = {"state": "up", **self._view.node_row(node)}
        if world.is_paused(name):
            row["state"] = "paused"
        if unreachable := [peer for peer in world.names if world.network.is_cut(name, peer)]:
            row["cannot reach"] = " ".join(unreachable)
        return row


def record(
    scenario: Scenario[Any], seed: int, recording: Recording, view: View, from_ms: float = 0
) -> int | None:
    """Run a simulation and add its events from `from_ms` onward to `recording`.

    Returns:
        The fingerprint of the run, or None if the run failed.
    """
    recording.legend = view.LEGEND
    try:
        watcher = Recorder(recording, view, from_ms)
        return run(scenario, seed, fingerprint=True, watcher=watcher).fingerprint
    except SimFailure as failure:
        recording.failure = failure.reason
        return None
