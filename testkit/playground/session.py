"""Play the clicked steps on a scenario runner, and list the steps that can follow them."""

import json
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from testkit.playground.network import list_network_controls
from testkit.playground.protocol import PLAYGROUNDS, Control, Step, load_protocol
from testkit.visualize.code_trace import Tracer
from testkit.visualize.recording import Arrow, Figure, Frame, Recording, Source
from testkit.visualize.scenarios import MAX_STORY_FRAMES, Scenario

MAX_STEPS: Final = 1_000
# The simulated time that Play can add to one run. It limits the page's memory, and the duration of
# the replay after a step has been removed.
MAX_PLAY_MS: Final = 30_000
CAPTION: Final = "These steps were recorded in the playground."


class StepError(ValueError):
    """A step is not one of those that the playground offers in the current state."""


@dataclass(frozen=True, slots=True)
class Update:
    """One step's additions to the recording, and the controls that are available after it.

    `figure` differs from that of the last frame if time has passed since the last event.
    """

    frames: list[Frame]
    ended_arrows: list[Arrow]
    in_flight: list[Arrow]
    sources: dict[str, Source]
    legend: str
    failure: str
    controls: list[Control]
    figure: Figure | None
    play_left_ms: int


def _find_duration_ms(step: Step) -> int:
    """Return the duration of a valid `run` step, or 0 for any other step."""
    match step:
        case ["run", int(duration_ms)] if duration_ms > 0:
            return duration_ms
        case _:
            return 0


def merge_runs(steps: list[Step]) -> list[Step]:
    """Replace consecutive `run` steps with one, so that a long Play is a single step."""
    merged: list[Step] = []
    for step in steps:
        if merged and _find_duration_ms(step) and _find_duration_ms(merged[-1]):
            merged[-1] = ["run", merged[-1][1] + step[1]]
        else:
            merged.append(step)
    return merged


def new_story(name: str) -> Scenario:
    """Return a story to which the clicked steps can be appended."""
    protocol = load_protocol(name)
    service, _ = PLAYGROUNDS[name]
    return {
        "id": f"{name}-playground",
        "title": f"{protocol.title}: a story from the playground",
        "service": service,
        **protocol.scenario,
        "steps": [*protocol.scenario["steps"], ["say", CAPTION]],
    }


class Session:
    """A running cluster, and the steps that have been clicked to reach its state."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.steps: list[Step] = []  # As returned by `merge_runs`.
        self.recording = Recording(name, max_frames=MAX_STORY_FRAMES)
        self._protocol = load_protocol(name)
        self._tracer = Tracer(self.recording, self._protocol.preferred_files)
        self._first_new_frame = 0  # The index of the latest step's first frame.
        story = new_story(name)
        self._player = self._protocol.start(story, self.recording)
        for step in story["steps"]:
            self._play_checked(step)

    def append(self, step: Step, *, traced: bool = False) -> None:
        """Play a step, or raise StepError if neither a button nor Play offers it."""
        is_played = 0 < _find_duration_ms(step) <= self.play_left_ms
        if not is_played and all(control.step != step for control in self.controls()):
            number = len(self.steps) + 1
            raise StepError(f"Step {number} is not possible here: {json.dumps(step)[:100]}")
        self._first_new_frame = len(self.recording.frames)
        self.steps[-1:] = merge_runs([*self.steps[-1:], step])
        if traced:
            with self._tracer.running():
                self.recording.skip_code()
                self._play_checked(step)
        else:
            self._play_checked(step)

    def _play_checked(self, step: Step) -> None:
        try:
            self._player.play(step)
        except Exception as error:  # noqa: BLE001 - students edit the cores, so show any failure
            place = "".join(traceback.format_tb(error.__traceback__, limit=-1))
            reason = f"at {json.dumps(step)}: {type(error).__name__}: {error}\n{place}"
            self.recording.failure = self.recording.failure or reason

    def update(self) -> Update:
        """Return the effects of the latest step."""
        recording, start = self.recording, self._first_new_frame
        frames = recording.frames[start:]
        keys = {item.source_key for frame in frames if frame.code for item in frame.code.executions}
        return Update(
            frames,
            [item for item in recording.arrows if item.ended is not None and item.ended >= start],
            recording.arrows_in_flight,
            {key: recording.sources[key] for key in keys},
            recording.legend,
            recording.failure,
            list(self.controls()),
            recording.figure,
            self.play_left_ms,
        )

    @property
    def _has_ended(self) -> bool:
        recording = self.recording
        return bool(recording.failure) or recording.is_truncated or len(self.steps) >= MAX_STEPS

    @property
    def play_left_ms(self) -> int:
        """The simulated time that Play can still add to this run."""
        if self._has_ended or not self._protocol.can_play:
            return 0
        return MAX_PLAY_MS - sum(map(_find_duration_ms, self.steps))

    def controls(self) -> Iterator[Control]:
        """Yield every button's step. There is none after a failure or at a limit."""
        if self._has_ended:
            return
        if network := self._protocol.network:
            yield from list_network_controls(network, self.recording, self.steps)
        yield from self._protocol.list_controls(self._player)


class SessionCache:
    """The most recent sessions, so that a click plays one step instead of the whole scenario."""

    CAPACITY: Final = 8

    def __init__(self) -> None:
        self._sessions: list[Session] = []  # The most recently used one is last.

    def play(self, name: str, steps: list[Step]) -> Update:
        """Return the effects of the last of `steps`, or the initial state if there are none."""
        session = self.prepare(name, steps[:-1])
        if steps:
            session.append(steps[-1], traced=True)
        return session.update()

    def prepare(self, name: str, steps: list[Step]) -> Session:
        """Return a session that has played exactly `steps`."""
        steps = merge_runs(steps)
        candidates = [
            session
            for session in self._sessions
            if session.name == name and session.steps == steps[: len(session.steps)]
        ]
        session = max(candidates, key=lambda item: len(item.steps), default=None) or Session(name)
        others = [other for other in self._sessions if other is not session]
        self._sessions = [*others, session][-self.CAPACITY :]
        for step in steps[len(session.steps) :]:
            session.append(step)
        return session
