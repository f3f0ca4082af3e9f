"""The recording of a run as plain data: one frame per event and one arrow per message."""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from testkit.visualize.code_trace import Tracer

MAX_FRAMES: Final = 2_000
MAX_FIELD_LENGTH: Final = 40
CLIENT: Final = "client"  # The source of every request and the target of every response.


@dataclass(frozen=True, slots=True)
class Box:
    """A colored box in a table cell, representing a log entry, a message or a state.

    Attributes:
        text: The label.
        tone: Boxes with the same tone have the same color. Tone 0 is neutral.
        solid: Whether the box has a solid border. A dashed border marks something provisional, such
            as an uncommitted entry.
    """

    text: str
    tone: int = 0
    solid: bool = True


type Cell = str | tuple[Box, ...]  # A table cell contains either plain text or a row of boxes.
type Row = Mapping[str, Cell]
"""The state of one node, by column. The first column also labels the node's lane in the diagram."""
type Figure = Mapping[str, object]
"""The data of a drawing. Its "kind" selects the script that draws it, such as ring.js."""


@dataclass(frozen=True, slots=True)
class Message:
    """The description of a message between two nodes.

    A `routine` message, such as a heartbeat, is shown only with `--heartbeats`. `label` is the
    short text for a sequence diagram, which omits a message without one.
    """

    source: str
    target: str
    kind: str
    detail: str = ""
    routine: bool = False
    label: str = ""

    def __str__(self) -> str:
        return f"{self.source} -> {self.target}  {self.kind} {self.detail}".rstrip()


@dataclass(frozen=True, slots=True, eq=False)
class Identity:
    """A dictionary key that compares by identity, so that equal messages remain distinct."""

    target: object

    def __hash__(self) -> int:
        return id(self.target)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identity) and other.target is self.target


@dataclass(slots=True)
class Arrow:
    """An arrow in the diagram, which represents one message from sender to receiver.

    `sent` is the index of the frame in which the message was sent, and `ended` is the index of the
    frame in which it arrived or was lost. `ended` is None if the message is still in flight at the
    end of the run.
    """

    message: Message
    sent: int
    ended: int | None = None
    lost: bool = False


@dataclass(frozen=True, slots=True)
class Source:
    """The source text of a function, or of a row of a transition table."""

    name: str
    path: str
    first_line: int
    text: str


class Execution(NamedTuple):
    """The lines that one function executed during an event."""

    source_key: str  # A key of `Recording.sources`.
    lines: tuple[int, ...]
    depth: int  # The nesting level of the function's first call.


@dataclass(frozen=True, slots=True)
class Code:
    """The protocol code that ran during an event. See code_trace.py."""

    executions: tuple[Execution, ...]  # In the order of the first calls.
    deciding_index: int  # The execution to show first.
    table_rows: tuple[Source, ...]


@dataclass(frozen=True, slots=True)
class Frame:
    """The state of the cluster after one event.

    `caption` is the heading of the part of the run that the frame belongs to. The first frame under
    each caption has an empty `event`.
    """

    caption: str
    event: str
    clock: str
    notes: tuple[str, ...]
    rows: Mapping[str, Row]
    code: Code | None = None
    figure: Figure | None = None


@dataclass(slots=True)
class Recording:
    """A recorded run.

    For each event, report the messages and notes that it caused, and then call `frame()`. The `key`
    argument identifies a message while it is in flight. If the run fails, store the reason in
    `failure`.
    """

    title: str
    source: str = ""
    legend: str = ""
    heartbeats: bool = False
    max_frames: int = MAX_FRAMES
    failure: str = ""
    is_truncated: bool = False
    name: str = ""  # Selects the recording in the URL of a page, as in stories.html#figure-8.
    frames: list[Frame] = field(default_factory=list)
    arrows: list[Arrow] = field(default_factory=list)
    # The requests and responses for a sequence diagram, each with the index of its frame.
    client_messages: list[tuple[int, Message]] = field(default_factory=list)
    sources: dict[str, Source] = field(default_factory=dict)  # The functions that frames refer to.
    tracer: Tracer | None = None  # Set while the code is traced.
    figure: Figure | None = None  # The drawing of the current state, which each new frame receives.
    _in_flight_arrows: dict[Hashable, Arrow] = field(default_factory=dict)
    _notes: list[str] = field(default_factory=list)
    _caption: str = ""
    _had_traffic: bool = False  # Whether an arrow started or ended since the last frame.
    _delivered_kind: str = ""  # The kind of the message that has arrived since the last frame.

    def sent(self, key: Hashable, message: Message) -> None:
        """Record that a message was sent, unless it is already known to be in flight."""
        if key not in self._in_flight_arrows and not self.is_truncated and self.shows(message):
            self._in_flight_arrows[key] = Arrow(message, len(self.frames))
            self.arrows.append(self._in_flight_arrows[key])
            self._had_traffic = True

    def arrived(self, key: Hashable, message: Message) -> None:
        """Record that a message arrived.

        The message need not have been recorded as sent. It may be a duplicate, or injected by a
        script.
        """
        self.sent(key, message)
        self._end_arrow(key, lost=False)
        if self.shows(message) or not self._delivered_kind:
            self._delivered_kind = message.kind

    def lost(self, key: Hashable, message: Message) -> None:
        """Record that a message was lost."""
        self.sent(key, message)
        self._end_arrow(key, lost=True)

    def in_flight(self, messages: Mapping[Any, Message]) -> None:
        """Update the set of messages in flight.

        A message that was not in flight before is recorded as sent. A message that was in flight
        but is absent from `messages` is recorded as lost.
        """
        for key in [key for key in self._in_flight_arrows if key not in messages]:
            self._end_arrow(key, lost=True)
        for key, message in messages.items():
            self.sent(key, message)

    def _end_arrow(self, key: Hashable, *, lost: bool) -> None:
        if arrow := self._in_flight_arrows.pop(key, None):
            arrow.ended, arrow.lost = len(self.frames), lost
            self._had_traffic = True

    def shows(self, message: Message) -> bool:
        """Return whether `message` is displayed."""
        return self.heartbeats or not message.routine

    def note(self, text: str) -> None:
        """Add a note, such as a node's decision or a client's response, to the next frame."""
        if not self.is_truncated:
            self._notes.append(text)

    def request(self, node: str, label: str) -> None:
        """Add a client's request to the next frame."""
        message = Message(CLIENT, node, "request", label=label)
        self.client_messages.append((len(self.frames), message))

    def response(self, node: str, label: str) -> None:
        """Add a node's response to the next frame."""
        message = Message(node, CLIENT, "response", label=label)
        self.client_messages.append((len(self.frames), message))

    def add_caption(self, caption: str, rows: Mapping[str, Row], clock: str = "") -> None:
        """Start a new caption. Frames before the first caption are setup and are discarded."""
        if not self._caption:
            self.frames = []
            self.client_messages = []
            self.arrows = self.arrows_in_flight
            self.is_truncated = False
            for arrow in self.arrows:
                arrow.sent = 0
        self._caption = caption
        self.skip_code()
        self.frame("", rows, clock)

    def skip_code(self, *, is_routine: bool = False) -> None:
        """Leave the code that has run since the last frame out of the next frame."""
        if self.tracer:
            self.tracer.skip_step(is_routine=is_routine)

    def frame(
        self, event: str, rows: Mapping[str, Row], clock: str = "", *, minor: bool = False
    ) -> None:
        """Finish the current event. A `minor` event is omitted if it had no visible effect."""
        notes, had_traffic, kind = tuple(self._notes), self._had_traffic, self._delivered_kind
        self._notes, self._had_traffic, self._delivered_kind = [], False, ""
        if minor and not notes and not had_traffic and self.frames and rows == self.frames[-1].rows:
            self.skip_code(is_routine=True)
            return
        if len(self.frames) >= self.max_frames:
            self.is_truncated = True
            return
        code = self.tracer.finish_step(kind) if self.tracer else None
        self.frames.append(Frame(self._caption, event, clock, notes, rows, code, self.figure))

    @property
    def arrows_in_flight(self) -> list[Arrow]:
        """The arrows of the messages that are in flight now, oldest first."""
        return list(self._in_flight_arrows.values())

    @property
    def columns(self) -> list[str]:
        """The columns of all frames combined, so that the table's layout stays constant."""
        rows = (row for frame in self.frames for row in frame.rows.values())
        return list(dict.fromkeys(column for row in rows for column in row))

    @property
    def verdict(self) -> str:
        """A sentence that describes the outcome of the run."""
        outcome = (
            f"FAILED {self.failure}" if self.failure else "All invariants and expectations held."
        )
        if self.is_truncated:
            return (
                f"The run continues beyond these {len(self.frames)} steps (see --frames). {outcome}"
            )
        return outcome


def format_fields(value: object, *excluded: str) -> str:
    """Describe the truthy fields of a struct or dataclass, as in `term 2, granted, last (seq 3)`.

    The `excluded` fields are left out of nested values too.
    """
    parts = []
    for name in _list_fields(value):
        if name not in excluded and (field_value := getattr(value, name)):
            text = "" if field_value is True else _format_value(field_value, excluded)
            if len(text) > MAX_FIELD_LENGTH:
                text = text[:MAX_FIELD_LENGTH] + "..."
            parts.append(f"{name.replace('_', ' ')} {text}".rstrip())
    return ", ".join(parts)


def _list_fields(value: object) -> tuple[str, ...]:
    return getattr(value, "__struct_fields__", getattr(value, "__match_args__", ()))


def _format_value(value: object, excluded: tuple[str, ...]) -> str:
    match value:
        case Enum():
            return value.name.lower().replace("_", " ")
        case bytes():
            return f"({len(value)} bytes)"
        case _ if _list_fields(value):
            return f"({format_fields(value, *excluded)})"
        case Mapping():
            return _format_value(list(value.items()), excluded)
        case tuple() | list() | set() | frozenset():
            return f"({', '.join(_format_value(item, excluded) for item in value)})"
        case _:
            return str(value)
