"""Decisions whose effects wait until the log holds them as the flags demand, in order."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from mesi_cache.core.messages import BackupAck, Grant, MembershipMessage, Message
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable

MOST = 20_000
PATIENCE_MS = 800  # the core gives a call 4 s; a client must have heard after 5
WHY = "Main memory does not answer"


class CommitQueue:
    """A bounded queue of steps. What does not get through in time is answered all the same."""

    def __init__(self) -> None:
        self._steps: deque[tuple[int, float, Step]] = deque()
        self._keys: dict[str, int] = {}  # whose changes wait, and for which position

    def __len__(self) -> int:
        return len(self._steps)

    @property
    def last(self) -> int:
        """The log position that the newest step waits for; 0 if none waits."""
        return self._steps[-1][0] if self._steps else 0

    def add(self, position: int, step: Step) -> bool:
        """Keep `step` until the log has reached `position`. False: there is no room for what is
        not logged (which is as if the network had lost it; the caller answers its clients)."""
        if len(self._steps) >= MOST and not step.log:
            return False
        self._steps.append((position, step.now_ms, step))
        for line in step.log:
            self._keys[line.key] = position
        return True

    def committed(self, position: int) -> Iterator[Step]:
        """Those that need wait no longer, oldest first."""
        while self._steps and self._steps[0][0] <= position:
            at, _, step = self._steps.popleft()
            for line in step.log:
                if self._keys.get(line.key) == at:
                    del self._keys[line.key]
            yield step

    def overtaking(self, step: Step) -> Step:
        """What tells of no change that waits, taken out of `step`: any network may reorder. That
        includes all answers, since a cache knows only what its home has let out."""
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
        """What has been decided stays logged and is answered, but nothing more is sent of it."""
        for _, _, step in self._steps:
            step.send.clear()
            step.load.clear()

    def overdue(self, now_ms: float) -> list[tuple[int, Unavailable]]:
        """Answers to calls that cannot wait for theirs any longer; each is given once."""
        late: list[tuple[int, Unavailable]] = []
        for _, at_ms, step in self._steps:
            if at_ms > now_ms - PATIENCE_MS:
                break
            late.extend(instead(step))
        return late


def tellable(step: Step) -> list[tuple[int, Response]]:
    """Answers that say nothing of what is being logged, taken out of `step`."""
    tellable = [each for each in step.responses if isinstance(each[1], Unavailable)]
    if tellable:
        step.responses = [each for each in step.responses if not isinstance(each[1], Unavailable)]
    return tellable


def instead(step: Step) -> list[tuple[int, Unavailable]]:
    """What to tell clients whose answers stand in `step` and must not be told; they are taken out
    of it. A read did nothing; a change may come to be after all."""
    answers, step.responses = step.responses, []
    return [
        (token, Unavailable(isinstance(answer, Found | Missing), WHY)) for token, answer in answers
    ]
