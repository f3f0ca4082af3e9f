"""Tracking of write requests from their arrival until their response.

A request waits in the inbox, is proposed as part of a batch, and may then wait in a lock's queue.
If its client disconnects, the request is abandoned:

* If it has not been proposed, it is dropped.
* If it is waiting for a lock, the wait is canceled with a `Cancel` command.
* If it has been granted, the lost grant is reported with an `Undelivered` command (guarantee 9).

The methods of `Proposals` return these follow-up commands for the node to propose.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Protocol

import msgspec

from lock_manager.core.locks.commands import Batch, Cancel, Command, Undelivered
from lock_manager.core.locks.replies import Acquired, Outcomes, Queued, Reply, Resolution
from lock_manager.vendor.nodekit.http.errors import ApiError

MAX_BATCH_COMMANDS = 1024
MAX_INBOX = 50_000  # Further requests are rejected.


class Telling:
    """A grant, and the number of connected clients to which it is being sent."""

    __slots__ = ("grant", "listeners")

    def __init__(self, grant: Acquired, listeners: int) -> None:
        self.grant = grant
        self.listeners = listeners


class Listener(Protocol):
    """The receiver of a command's result, such as an `asyncio.Future`.

    It receives one result or exception, and never during the call that submits the command.
    """

    def done(self) -> bool:
        """Return whether the listener is no longer interested in the result."""

    def set_result(self, reply: Reply, /) -> None:
        """Receive the reply to the command."""

    def set_exception(self, error: Exception, /) -> None:
        """Receive the error with which the command failed."""


class Pending:
    """One write request that has not been completed yet."""

    __slots__ = ("abandoned", "command", "listener", "telling", "ticket")

    def __init__(self, command: Command, listener: Listener | None) -> None:
        self.command = command
        self.listener = listener  # None for commands that the leader proposes itself.
        self.abandoned = False
        self.ticket = 0
        self.telling: Telling | None = None

    def fail(self, error: Exception) -> None:
        """Pass an error to the listener, if it is still waiting."""
        if self.listener is not None and not self.listener.done():
            self.listener.set_exception(error)


class Proposed(msgspec.Struct, frozen=True):
    """A batch that this leader has proposed but not applied yet."""

    term: int
    batch: Batch
    pendings: list[Pending]  # In the same order as the batch's commands.
    since_s: float  # From perf_counter, because uvloop's clock has only millisecond resolution.


class Proposals:
    """All write requests on this node that have not been completed yet."""

    def __init__(self) -> None:
        self._inbox: deque[Pending] = deque()
        self._proposed: dict[int, Proposed] = {}  # By log index.
        # Requests that are waiting for a lock, by ticket.
        self._queued: dict[int, list[Pending]] = {}

    @property
    def has_unproposed(self) -> bool:
        """Whether the inbox contains any requests."""
        return bool(self._inbox)

    @property
    def unproposed(self) -> int:
        """The number of requests in the inbox."""
        return len(self._inbox)

    @property
    def batches_under_way(self) -> int:
        """The number of batches that are proposed but not applied."""
        return len(self._proposed)

    @property
    def unanswered(self) -> int:
        """The number of inbox requests, proposed requests and awaited tickets."""
        return (
            len(self._inbox)
            + len(self._queued)
            + sum(len(proposed.pendings) for proposed in self._proposed.values())
        )

    # Proposing

    def submit(self, command: Command, listener: Listener | None) -> Pending:
        """Add a command to the inbox. Raise `ApiError` (503) if the inbox is full."""
        if len(self._inbox) >= MAX_INBOX and listener is not None:
            raise ApiError(503, "Too many requests are waiting", headers={"Retry-After": "1"})
        pending = Pending(command, listener)
        self._inbox.append(pending)
        return pending

    def take_batch(self) -> list[Pending]:
        """Remove and return the requests for the next batch, oldest first."""
        inbox = self._inbox
        taken: list[Pending] = []
        while inbox and len(taken) < MAX_BATCH_COMMANDS:
            pending = inbox.popleft()
            if not pending.abandoned:
                taken.append(pending)
        return taken

    def put_back(self, pendings: list[Pending]) -> None:
        """Return requests that could not be proposed to the front of the inbox."""
        self._inbox.extendleft(reversed(pendings))

    def proposed(self, index: int, proposed: Proposed) -> None:
        """Record that a batch was proposed at `index`."""
        self._proposed[index] = proposed

    # Completing

    def take_proposed(self, index: int, term: int) -> Proposed | None:
        """Return the batch committed at `index` in `term`, if this node proposed it.

        If this node proposed a batch at that index in another term, the batch was overwritten. Its
        requests fail with a definite error.
        """
        found = self._proposed.pop(index, None)
        if found is None or found.term == term:
            return found
        self._fail(found.pendings, not_leader_any_more(definite=True))
        return None

    def answer(self, pendings: Iterable[Pending], outcomes: Outcomes) -> list[Command]:
        """Deliver the replies of an applied batch, and return any follow-up commands."""
        follow_up: list[Command] = []
        for pending, answer in zip(pendings, outcomes.replies, strict=True):
            if isinstance(pending.command, Cancel):
                # A retry may have attached to the ticket just before it was canceled. Propose that
                # retry again as a new request.
                for other in self._queued.pop(pending.command.ticket, ()):
                    if not other.abandoned:
                        other.ticket = 0
                        self._inbox.append(other)
            elif isinstance(answer, Queued):
                pending.ticket = answer.ticket
                self._queued.setdefault(answer.ticket, []).append(pending)
                if pending.abandoned:
                    follow_up.extend(self._withdraw(pending))
            else:
                follow_up.extend(self._tell([pending], answer))
        return follow_up

    def resolve(self, resolutions: Iterable[Resolution]) -> list[Command]:
        """Deliver the replies to requests that were waiting, and return any follow-up commands."""
        follow_up: list[Command] = []
        for resolution in resolutions:
            waiting = [
                pending for ticket in resolution.tickets for pending in self._queued.pop(ticket, ())
            ]
            follow_up.extend(self._tell(waiting, resolution.reply))
        return follow_up

    def _tell(self, pendings: list[Pending], reply: Reply) -> list[Command]:
        listening = [
            p
            for p in pendings
            if not p.abandoned and p.listener is not None and not p.listener.done()
        ]
        telling = Telling(reply, len(listening)) if isinstance(reply, Acquired) else None
        for pending in listening:
            pending.telling = telling
            if pending.listener is not None:
                pending.listener.set_result(reply)
        if telling is not None and not listening and pendings:
            return [_undelivered(telling.grant)]
        return []

    # Failing

    def abandon(self, pending: Pending) -> list[Command]:
        """Handle the disconnection of a request's client, and return any follow-up commands."""
        if pending.abandoned:
            return []
        pending.abandoned = True
        if pending.telling is not None:
            pending.telling.listeners -= 1
            return [] if pending.telling.listeners else [_undelivered(pending.telling.grant)]
        return self._withdraw(pending) if pending.ticket else []

    def _withdraw(self, pending: Pending) -> list[Command]:
        """Cancel a wait, unless a retry of the request is still listening on the same ticket."""
        waiting = self._queued.get(pending.ticket, [])
        if all(other.abandoned for other in waiting) and waiting:
            return [Cancel(pending.ticket)]
        return []

    def leadership_lost(self) -> None:
        """Fail all proposed and waiting requests. Their outcome is unknown."""
        for proposed in self._proposed.values():
            self._fail(proposed.pendings, not_leader_any_more(definite=False))
        for pendings in self._queued.values():
            self._fail(pendings, not_leader_any_more(definite=False))
        self._proposed.clear()
        self._queued.clear()

    def refuse_unproposed(self, error: Exception) -> None:
        """Fail all requests in the inbox. They had no effect."""
        self._fail(self._inbox, error)
        self._inbox.clear()

    @staticmethod
    def _fail(pendings: Iterable[Pending], error: Exception) -> None:
        for pending in pendings:
            pending.fail(error)


def not_leader_any_more(*, definite: bool) -> ApiError:
    """Build the 503 error for a request that was interrupted by a leader change.

    If `definite` is true, the request had no effect. Otherwise it may still take effect. A retry
    with the same request ID is safe in both cases.
    """
    return ApiError(503, "Leadership lost", headers={"Retry-After": "1"}, definite=definite)


def _undelivered(grant: Acquired) -> Undelivered:
    tokens = {granted.lock_name: granted.fencing_token for granted in grant.locks}
    return Undelivered(grant.client_id, tokens)
