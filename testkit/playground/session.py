"""Play the clicked steps on a scenario runner, and list the steps that can follow them."""

from __future__ import annotations

import itertools
import json
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from testkit.playground.protocol import Step, load_protocol
from testkit.visualize.code_trace import Tracer
from testkit.visualize.recording import Arrow, Frame, Recording, Source
from testkit.visualize.scenarios import MAX_STORY_FRAMES, Scenario

MAX_STEPS: Final = 1_000
CAPTION: Final = "These steps were recorded in the playground."


class StepError(ValueError):
    """A step is not one of those that the playground offers in the current state."""


@dataclass(frozen=True, slots=True)
class Control:
    """A button. `group` and `nodes` determine its place on the page."""

    group: Literal["cluster", "node", "link", "message"]
    nodes: tuple[str, ...]
    label: str
    step: Step


@dataclass(frozen=True, slots=True)
class Update:
    """One step's additions to the recording, and the controls that are available after it."""

    frames: list[Frame]
    ended_arrows: list[Arrow]
    in_flight: list[Arrow]
    sources: dict[str, Source]
    legend: str
    failure: str
    controls: list[Control]


def new_story(service: str) -> Scenario:
    """Return a story to which the clicked steps can be appended."""
    protocol = load_protocol(service)
    return {
        "id": f"{service}-playground",
        "title": f"{protocol.title}: a story from the playground",
        "service": service,
        **protocol.scenario,
        "steps": [*protocol.scenario["steps"], ["say", CAPTION]],
    }


class Session:
    """A running cluster, and the steps that have been clicked to reach its state."""

    def __init__(self, service: str) -> None:
        self.service = service
        self.steps: list[Step] = []
        self.recording = Recording(service, max_frames=MAX_STORY_FRAMES)
        self._protocol = load_protocol(service)
        self._tracer = Tracer(self.recording)
        self._first_new_frame = 0  # The index of the latest step's first frame.
        story = new_story(service)
        self._play = self._protocol.start(story, self.recording).play
        for step in story["steps"]:
            self._play_checked(step)

    def append(self, step: Step, *, traced: bool = False) -> None:
        """Play a step, or raise StepError if no control offers it."""
        offered = next((control for control in self.controls() if control.step == step), None)
        if offered is None:
            number = len(self.steps) + 1
            raise StepError(f"Step {number} is not possible here: {json.dumps(step)[:100]}")
        self._first_new_frame = len(self.recording.frames)
        self.steps.append(offered.step)
        if traced:
            with self._tracer.running():
                self.recording.skip_code()
                self._play_checked(offered.step)
        else:
            self._play_checked(offered.step)

    def _play_checked(self, step: Step) -> None:
        try:
            self._play(step)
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
        )

    def controls(self) -> Iterator[Control]:
        """Yield every step that can follow. There is none after a failure or at a limit."""
        recording, protocol = self.recording, self._protocol
        if recording.failure or recording.is_truncated or len(self.steps) >= MAX_STEPS:
            return
        rows = recording.frames[-1].rows
        for name, node in protocol.nodes.items():
            if next(iter(rows[name].values())) == "down":
                steps = {"Restart": ["restart", node]}
            else:
                steps = {
                    **protocol.node_steps(node, rows[name], self.steps),
                    "Crash": ["crash", node],
                }
            for label, step in steps.items():
                yield Control("node", (name,), label, step)
        for link in itertools.combinations(protocol.nodes, 2):
            is_cut = link[1] in str(rows[link[0]].get("cannot reach", "")).split()
            yield self._link_control("link", link, "heal" if is_cut else "cut")
        messages = [arrow.message for arrow in recording.arrows_in_flight]
        for link in dict.fromkeys((message.source, message.target) for message in messages):
            yield self._link_control("message", link, "deliver")
            yield self._link_control("message", link, "drop")
        if messages:
            yield Control("cluster", (), "Deliver all", protocol.deliver_all)
        for label, step in protocol.time_steps.items():
            yield Control("cluster", (), label, step)

    def _link_control(
        self, group: Literal["link", "message"], link: tuple[str, str], action: str
    ) -> Control:
        step = [self._protocol.link_verbs[action], *(self._protocol.nodes[name] for name in link)]
        return Control(group, link, action.capitalize(), step)


class SessionCache:
    """The most recent sessions, so that a click plays one step instead of the whole scenario."""

    CAPACITY: Final = 8

    def __init__(self) -> None:
        self._sessions: list[Session] = []  # The most recently used one is last.

    def play(self, service: str, steps: list[Step]) -> Update:
        """Return the effects of the last of `steps`, or the initial state if there are none."""
        session = self._prepare(service, steps[:-1])
        if steps:
            session.append(steps[-1], traced=True)
        return session.update()

    def _prepare(self, service: str, steps: list[Step]) -> Session:
        """Return a session that has played exactly `steps`."""
        candidates = [
            session
            for session in self._sessions
            if session.service == service and session.steps == steps[: len(session.steps)]
        ]
        session = max(candidates, key=lambda item: len(item.steps), default=None) or Session(
            service
        )
        others = [other for other in self._sessions if other is not session]
        self._sessions = [*others, session][-self.CAPACITY :]
        for step in steps[len(session.steps) :]:
            session.append(step)
        return session
