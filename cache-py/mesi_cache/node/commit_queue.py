"""A queue of steps whose effects must wait until the log is sufficiently durable.

A `Step` holds the log entries, messages and client responses that the core produced for one input.
"""

from collections import deque
from collections.abc import Iterator

from mesi_cache.core.messages import (
    Grant,
    MembershipMessage,
    Message,
    OwnerWriteAck,
    Relay,
    Replicate,
)
from mesi_cache.core.replication.messages import (
    CopyOutcomes,
    Heartbeat,
    LeaseGrant,
    Replicated,
)
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable
from mesi_cache.vendor.nodekit.invariants import InvariantViolation

MAX_QUEUED_STEPS = 20_000
COMMIT_TIMEOUT_MS = 800  # Added to the core's 4 s timeout, this stays below the 5 s guarantee.
TIMEOUT_REASON = "Main memory is not responding"


class CommitQueue:
    """A bounded FIFO queue of steps, each waiting for a log position."""

    def __init__(self) -> None:
        # Each item is (log position, time in ms, step). The positions never decrease.
        self._steps: deque[tuple[int, float, Step]] = deque()
        self._keys: dict[str, int] = {}  # Key -> position of its latest uncommitted write.

    def __len__(self) -> int:
        return len(self._steps)

    @property
    def last_position(self) -> int:
        """The log position that the newest step is waiting for, or 0 if the queue is empty."""
        return self._steps[-1][0] if self._steps else 0

    def add(self, position: int, step: Step) -> bool:
        """Queue `step` until the log has reached `position`.

        Returns:
            False if the queue is full and the step has no log entries. Its messages are then
            dropped, as the network might drop them, and the caller must respond to its clients.
        """
        if position < self.last_position:
            raise InvariantViolation(
                f"steps are released in log order, but {position} follows {self.last_position}"
            )
        if len(self._steps) >= MAX_QUEUED_STEPS and not (step.log or step.has_background_work):
            return False
        self._steps.append((position, step.now_ms, step))
        for entry in step.log:
            self._keys[entry.key] = position
        return True

    def pop_committed(self, position: int) -> Iterator[Step]:
        """Remove and yield the steps that were waiting for `position` or less, oldest first."""
        while self._steps and self._steps[0][0] <= position:
            step_position, _, step = self._steps.popleft()
            for entry in step.log:
                if self._keys.get(entry.key) == step_position:
                    del self._keys[entry.key]
            yield step

    def split_independent(self, step: Step) -> Step:
        """Move the effects that reveal no uncommitted write from `step` into a new step.

        Sending them early is safe, because the protocol tolerates reordering. All client responses
        qualify, because a cache learns of a write only after the key's home has committed it.
        """
        logged_keys = {entry.key for entry in step.log}

        def must_wait(message: Message) -> bool:
            if isinstance(message, Relay):
                return must_wait(message.message)
            if isinstance(message, Replicate):
                return bool(message.responses)
            if isinstance(message, Grant | OwnerWriteAck):
                return message.key in self._keys or message.key in logged_keys
            return isinstance(message, MembershipMessage | Replicated | CopyOutcomes)

        independent = Step(step.now_ms, step.cluster_ms)
        independent.send = [item for item in step.send if not must_wait(item[1])]
        step.send = [item for item in step.send if must_wait(item[1])]
        independent.responses, step.responses = step.responses, []
        independent.load, step.load = step.load, []
        independent.save_view, step.save_view = step.save_view, None
        independent.transitions, step.transitions = step.transitions, []
        return independent

    def discard_messages(self) -> None:
        """Drop the messages and loads of all queued steps, but keep their client responses."""
        for _, _, step in self._steps:
            step.send.clear()
            step.load.clear()

    def take_overdue(self, now_ms: float) -> list[tuple[int, Unavailable]]:
        """Return a failure for each call that has waited too long. Each is returned only once."""
        failures: list[tuple[int, Unavailable]] = []
        for _, queued_ms, step in self._steps:
            if queued_ms > now_ms - COMMIT_TIMEOUT_MS:
                break
            failures.extend(fail_responses(step))
        return failures


def take_early_messages(step: Step) -> list[tuple[str, Message]]:
    """Remove and return the messages that need not wait for the log.

    A home and its backup can log a write at the same time, unless the backup would deliver the
    response. A heartbeat reveals no write, and a slow disk should not look like a failed node.
    """
    early = [item for item in step.send if _is_early(item[1])]
    if early:
        step.send = [item for item in step.send if not _is_early(item[1])]
    return early


def _is_early(message: Message) -> bool:
    if isinstance(message, Replicate):
        return not message.responses
    return isinstance(message, Heartbeat | LeaseGrant)


def take_failures(step: Step) -> list[tuple[int, Response]]:
    """Remove and return the `Unavailable` responses, which need not wait for the log."""
    failures = [item for item in step.responses if isinstance(item[1], Unavailable)]
    if failures:
        step.responses = [item for item in step.responses if not isinstance(item[1], Unavailable)]
    return failures


def fail_responses(step: Step) -> list[tuple[int, Unavailable]]:
    """Remove the responses from `step`, and return an `Unavailable` for each.

    A failed read is reported as `definite`, which means that it had no effect. A failed write is
    not, because the write may still commit.
    """
    responses, step.responses = step.responses, []
    return [
        (token, Unavailable(isinstance(response, Found | Missing), TIMEOUT_REASON))
        for token, response in responses
    ]
