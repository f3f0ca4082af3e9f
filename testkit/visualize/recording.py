"""What happened in a run, as plain data: a frame for each event, an arrow for each message."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

MAX_FRAMES: Final = 2_000
MAX_FIELD: Final = 40


@dataclass(frozen=True, slots=True)
class Box:
    """A log entry, a message or a state. Equal tones get one colour, 0 none; `firm`: committed."""

    text: str
    tone: int = 0
    firm: bool = True


Cell = str | tuple[Box, ...]
Row = Mapping[str, Cell]
"""What one node knows, by column. The first column also labels the node's line in the diagram."""


@dataclass(frozen=True, slots=True)
class Message:
    """`routine`: it says only that its sender lives, and is shown if that is asked for."""

    source: str
    target: str
    kind: str
    detail: str = ""
    routine: bool = False

    def __str__(self) -> str:
        return f"{self.source} -> {self.target}  {self.kind} {self.detail}".rstrip()


@dataclass(frozen=True, slots=True, eq=False)
class Identity:
    """A key for this very object: two equal messages are still two."""

    of: object

    def __hash__(self) -> int:
        return id(self.of)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identity) and other.of is self.of


@dataclass(slots=True)
class Arrow:
    """A message's way, from frame to frame; `ended` is None if it never ends."""

    message: Message
    sent: int
    ended: int | None = None
    lost: bool = False


@dataclass(frozen=True, slots=True)
class Frame:
    """The cluster after one event. A frame without an event begins a new `caption`."""

    caption: str
    event: str
    clock: str
    notes: tuple[str, ...]
    rows: Mapping[str, Row]


@dataclass(slots=True)
class Recording:
    """Tell it what is sent, lost and noted, then close each event with `frame`.

    A key names a message while it is on its way. failure: why the run failed, if it did.
    """

    title: str
    source: str = ""
    legend: str = ""
    heartbeats: bool = False
    max_frames: int = MAX_FRAMES
    failure: str = ""
    cut_short: bool = False
    frames: list[Frame] = field(default_factory=list)
    arrows: list[Arrow] = field(default_factory=list)
    _flying: dict[Hashable, Arrow] = field(default_factory=dict)
    _notes: list[str] = field(default_factory=list)
    _caption: str = ""
    _traffic: bool = False

    def sent(self, key: Hashable, message: Message) -> None:
        """It is on its way; nothing if that is known."""
        if key not in self._flying and not self.cut_short and self.shows(message):
            self._flying[key] = Arrow(message, len(self.frames))
            self.arrows.append(self._flying[key])
            self._traffic = True

    def arrived(self, key: Hashable, message: Message) -> None:
        """Also one that was not seen leaving: a duplicate, or one that a script made up."""
        self.sent(key, message)
        self._end(key, lost=False)

    def lost(self, key: Hashable, message: Message) -> None:
        """It never arrives."""
        self.sent(key, message)
        self._end(key, lost=True)

    def in_flight(self, messages: Mapping[Any, Message]) -> None:
        """Exactly these are on their way: the new ones were sent, the missing ones are lost."""
        for key in [key for key in self._flying if key not in messages]:
            self._end(key, lost=True)
        for key, message in messages.items():
            self.sent(key, message)

    def _end(self, key: Hashable, *, lost: bool) -> None:
        if arrow := self._flying.pop(key, None):
            arrow.ended, arrow.lost = len(self.frames), lost
            self._traffic = True

    def shows(self, message: Message) -> bool:
        """Whether it gets an arrow."""
        return self.heartbeats or not message.routine

    def note(self, text: str) -> None:
        """What a node decided, or a client was told."""
        if not self.cut_short:
            self._notes.append(text)

    def say(self, caption: str, rows: Mapping[str, Row], clock: str = "") -> None:
        """A story's next sentence. What comes before the first is its set-up, and is not shown."""
        if not self._caption:
            self.frames, self.arrows, self.cut_short = [], list(self._flying.values()), False
            for arrow in self.arrows:
                arrow.sent = 0
        self._caption = caption
        self.frame("", rows, clock)

    def frame(
        self, event: str, rows: Mapping[str, Row], clock: str = "", *, minor: bool = False
    ) -> None:
        """Close an event. A `minor` one is left out if nothing came of it."""
        notes, traffic = tuple(self._notes), self._traffic
        self._notes, self._traffic = [], False
        if minor and not notes and not traffic and self.frames and rows == self.frames[-1].rows:
            return
        if len(self.frames) >= self.max_frames:
            self.cut_short = True
            return
        self.frames.append(Frame(self._caption, event, clock, notes, rows))

    @property
    def columns(self) -> list[str]:
        """Of all frames, so that the table keeps its shape."""
        rows = (row for frame in self.frames for row in frame.rows.values())
        return list(dict.fromkeys(column for row in rows for column in row))

    @property
    def verdict(self) -> str:
        """How it ended."""
        end = f"FAILED {self.failure}" if self.failure else "Every invariant and expectation held."
        if self.cut_short:
            return f"The run goes on beyond these {len(self.frames)} steps (--frames). {end}"
        return end


def fields(value: object, *left_out: str) -> str:
    """A struct's or dataclass's fields that are set, briefly: `term=2 granted=True`."""
    shown = []
    for name in getattr(value, "__struct_fields__", getattr(value, "__match_args__", ())):
        if name not in left_out and (found := getattr(value, name)):
            text = str(found)
            shown.append(f"{name}={text if len(text) <= MAX_FIELD else text[:MAX_FIELD] + '...'}")
    return " ".join(shown)
