"""A queue of the effects that must wait until the log is sufficiently durable.

A `Step` holds the log entries, messages and client responses that the core produced for one input.
Only the effects that could reveal an uncommitted write wait here. The others overtake them, which
is safe because the protocol tolerates reordering:

* A home sends a write to its backup immediately, so that both sync at the same time.
* Requests for other keys do not wait for a slow, hung or full disk.
* Heartbeats continue, so that a slow disk does not look like a failed node.
* No client response waits, because a cache learns of a write only from a message that has waited
  at the key's home.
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
from mesi_cache.core.replication_messages import CopyOutcomes, Replicated
from mesi_cache.core.step import Step
from mesi_cache.vendor.nodekit.invariants import InvariantViolation

MAX_QUEUED_STEPS = 20_000


class CommitQueue:
    """A bounded FIFO queue of steps, each waiting for a log position."""

    def __init__(self) -> None:
        # Each item is (log position, step). The positions never decrease.
        self._steps: deque[tuple[int, Step]] = deque()
        self._keys: dict[str, int] = {}  # Key -> position of its latest uncommitted write.

    @property
    def last_position(self) -> int:
        """The log position that the newest step is waiting for, or 0 if the queue is empty."""
        return self._steps[-1][0] if self._steps else 0

    def hold(self, position: int, step: Step) -> Step:
        """Queue `step` until the log has reached `position`, and return what need not wait.

        If the queue is full, a step that has only messages is dropped, as the network might drop
        them.
        """
        if position < self.last_position:
            raise InvariantViolation(
                f"steps are released in log order, but {position} follows {self.last_position}"
            )
        for entry in step.log:
            self._keys[entry.key] = position
        independent = Step(step.now_ms, step.cluster_ms)
        messages, step.send = step.send, []
        for item in messages:
            (step if self._must_wait(item[1]) else independent).send.append(item)
        independent.responses, step.responses = step.responses, []
        independent.load, step.load = step.load, []
        independent.save_view, step.save_view = step.save_view, None
        independent.transitions, step.transitions = step.transitions, []
        has_room = len(self._steps) < MAX_QUEUED_STEPS
        if step.log or (step.send and has_room) or step.has_background_work:
            self._steps.append((position, step))
        return independent

    def _must_wait(self, message: Message) -> bool:
        if isinstance(message, Grant | OwnerWriteAck):
            return message.key in self._keys
        if isinstance(message, Replicate):  # The backup would deliver these responses.
            return bool(message.responses)
        if isinstance(message, Relay):
            return self._must_wait(message.message)
        return isinstance(message, Replicated | CopyOutcomes | MembershipMessage)

    def pop_committed(self, position: int) -> Iterator[Step]:
        """Remove and yield the steps that were waiting for `position` or less, oldest first."""
        while self._steps and self._steps[0][0] <= position:
            step_position, step = self._steps.popleft()
            for entry in step.log:
                if self._keys.get(entry.key) == step_position:
                    del self._keys[entry.key]
            yield step

    def discard_messages(self) -> None:
        """Drop the messages of all queued steps."""
        for _, step in self._steps:
            step.send.clear()
