"""A queue of steps whose effects must wait until the log is sufficiently durable."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from mesi_cache.core.messages import BackupAck, Grant, MembershipMessage, Message
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable

MOST = 20_000
PATIENCE_MS = 800  # Added to the core's 4 s timeout, this stays below the 5 s guarantee.
WHY = "Main memory is not responding"


class CommitQueue:
    """A bounded FIFO queue of steps, each waiting for a log position."""

    def __init__(self) -> None:
        self._steps: deque[tuple[int, float, Step]] = deque()
        self._keys: dict[str, int] = {}  # Key -> position of its latest uncommitted write.

    def __len__(self) -> int:
        return len(self._steps)

    @property
    def last(self) -> int:
        """The log position that the newest step is waiting for, or 0 if the queue is empty."""
        return self._steps[-1][0] if self._steps else 0

    def add(self, position: int, step: Step) -> bool:
        """Queue `step` until the log has reached `position`.

        Returns:
            False if the queue is full and the step has no log entries. Its messages are then
            dropped, as the network might drop them, and the caller must respond to its clients.
        """
        if len(self._steps) >= MOST and not step.log:
            return False
        self._steps.append((position, step.now_ms, step))
        for line in step.log:
            self._keys[line.key] = position
        return True

    def committed(self, position: int) -> Iterator[Step]:
        """Remove and yield the steps that were waiting for `position` or less, oldest first."""
        while self._steps and self._steps[0][0] <= position:
            at, _, step = self._steps.popleft()
            for line in step.log:
                if self._keys.get(line.key) == at:
                    del self._keys[line.key]
            yield step

    def overtaking(self, step: Step) -> Step:
        """Move the effects that reveal no uncommitted write from `step` into a new step.

        Sending them early is safe, because the protocol tolerates reordering. All client responses
        qualify, because a cache knows only what its home has already released.
        """
        logged = {line.key for line in step.log}

        def waits(message: Message) -> bool:
            if isinstance(message, Grant | BackupAck):
                return message.key in self._keys or message.key in logged
            return isinstance(message, MembershipMessage)

        ahead = Step(step.now_ms, step.wall_ms)
        ahead.send = [each for each in step.send if not waits(each[1])]
        step.send = [each for each in step.send if waits(each[1])]
        ahead.responses, ahead.load, ahead.transitions = step.responses, step.load, step.transitions
        step.responses, step.load, step.transitions = [], [], []
        return ahead

    def forget(self) -> None:
        """Drop the messages and loads of all queued steps, but keep their client responses."""
        for _, _, step in self._steps:
            step.send.clear()
            step.load.clear()

    def overdue(self, now_ms: float) -> list[tuple[int, Unavailable]]:
        """Return a failure for each call that has waited too long. Each is returned only once."""
        late: list[tuple[int, Unavailable]] = []
        for _, at_ms, step in self._steps:
            if at_ms > now_ms - PATIENCE_MS:
                break
            late.extend(instead(step))
        return late


def tellable(step: Step) -> list[tuple[int, Response]]:
    """Remove and return the `Unavailable` responses, which need not wait for the log."""
    tellable = [each for each in step.responses if isinstance(each[1], Unavailable)]
    if tellable:
        step.responses = [each for each in step.responses if not isinstance(each[1], Unavailable)]
    return tellable


def instead(step: Step) -> list[tuple[int, Unavailable]]:
    """Remove the responses from `step`, and return an `Unavailable` for each.

    The failure of a read is definite. The failure of a write is not, because it may still commit.
    """
    answers, step.responses = step.responses, []
    return [
        (token, Unavailable(isinstance(answer, Found | Missing), WHY)) for token, answer in answers
    ]
