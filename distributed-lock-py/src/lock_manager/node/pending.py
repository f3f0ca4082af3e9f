"""Tracking of write requests from their arrival until their response.

A request first waits in the inbox, the queue of requests that have not been proposed to Raft. It is
then proposed as part of a batch. If it has to wait for a lock, the state machine issues a ticket, a
number that identifies the wait.

If its client disconnects, the request is abandoned:

* If it has not been proposed, it is dropped.
* If it is waiting for a lock, the wait is canceled with a `Cancel` command.
* If it has been granted but the response has not been written, an `Undelivered` command reports
  that (guarantee 9 in docs/guarantees.md).

A request whose response has been written is never abandoned.

The methods of `Proposals` return these follow-up commands for the node to propose.

When the node loses leadership, the proposed requests fail with 503 and `"definite":false`. The
requests in the inbox are redirected.
"""

from collections import deque
from collections.abc import Iterable

import msgspec

from lock_manager.core.locks.commands import Batch, Cancel, Command, Undelivered
from lock_manager.core.locks.replies import Acquired, Outcomes, Queued, Reply, Resolution
from lock_manager.node.results import Listener
from lock_manager.vendor.nodekit.http.errors import ApiError

MAX_BATCH_COMMANDS = 1024
MAX_INBOX_REQUESTS = 50_000  # Further requests are rejected.


class GrantNotification(msgspec.Struct, eq=False):
    """A grant that is being sent, and the number of its requests whose client is still connected.

    Retries of one request can share a grant. The grant is undelivered once the count drops to 0.
    """

    grant: Acquired
    listener_count: int


class PendingRequest(msgspec.Struct, eq=False):
    """One write request that has not been completed yet."""

    command: Command
    listener: Listener | None  # None after the reply, and for the leader's own commands.
    abandoned: bool = False
    ticket: int = 0  # Nonzero once the request has been queued for a lock.
    notification: GrantNotification | None = None


class ProposedBatch(msgspec.Struct, frozen=True):
    """A batch that this leader has proposed but not applied yet."""

    term: int
    batch: Batch
    requests: list[PendingRequest]  # In the same order as the batch's commands.
    # From perf_counter, because uvloop's clock has only millisecond resolution.
    proposed_at_s: float


class Proposals:
    """All write requests on this node that have not been completed yet."""

    def __init__(self) -> None:
        self._inbox: deque[PendingRequest] = deque()
        self._proposed: dict[int, ProposedBatch] = {}  # By log index.
        # Requests that are waiting for a lock, by ticket.
        self._queued: dict[int, list[PendingRequest]] = {}

    @property
    def unproposed_count(self) -> int:
        """The number of requests in the inbox."""
        return len(self._inbox)

    @property
    def batches_in_flight(self) -> int:
        """The number of batches that are proposed but not applied."""
        return len(self._proposed)

    @property
    def is_busy(self) -> bool:
        """Whether more than one request is proposed or waiting to be proposed."""
        count = len(self._inbox)
        for proposed in self._proposed.values():
            count += len(proposed.requests)
        return count > 1

    # Proposing

    def submit(self, command: Command, listener: Listener | None) -> PendingRequest:
        """Add a command to the inbox. Raise `ApiError` (503) if the inbox is full."""
        if len(self._inbox) >= MAX_INBOX_REQUESTS and listener is not None:
            raise ApiError(503, "Too many requests are waiting", headers={"Retry-After": "1"})
        request = PendingRequest(command, listener)
        self._inbox.append(request)
        return request

    def take_batch(self) -> list[PendingRequest]:
        """Remove and return the requests for the next batch, oldest first."""
        inbox = self._inbox
        batch: list[PendingRequest] = []
        while inbox and len(batch) < MAX_BATCH_COMMANDS:
            request = inbox.popleft()
            if not request.abandoned:
                batch.append(request)
        return batch

    def put_back(self, requests: list[PendingRequest]) -> None:
        """Return requests that could not be proposed to the front of the inbox."""
        self._inbox.extendleft(reversed(requests))

    def add_proposed(self, index: int, proposed: ProposedBatch) -> None:
        """Record that a batch was proposed at `index`."""
        self._proposed[index] = proposed

    # Completing

    def take_proposed(self, index: int, term: int) -> ProposedBatch | None:
        """Return the batch committed at `index` in `term`, if this node proposed it.

        If this node proposed a batch at that index in another term, the batch was overwritten. Its
        requests fail with a definite error.
        """
        proposed = self._proposed.pop(index, None)
        if proposed is None or proposed.term == term:
            return proposed
        self._fail(proposed.requests, leadership_lost_error(definite=True))
        return None

    def complete(self, requests: Iterable[PendingRequest], outcomes: Outcomes) -> list[Command]:
        """Deliver the replies of an applied batch, and return any follow-up commands."""
        follow_up: list[Command] = []
        # A `Cancel` has no effect on these tickets, and `resolve` needs their requests.
        ended_tickets = {ticket for each in outcomes.resolutions for ticket in each.tickets}
        for request, reply in zip(requests, outcomes.replies, strict=True):
            if isinstance(request.command, Cancel) and request.command.ticket not in ended_tickets:
                # A retry may have attached to the ticket just before it was canceled. Propose that
                # retry again as a new request.
                for retry in self._queued.pop(request.command.ticket, ()):
                    if not retry.abandoned:
                        retry.ticket = 0
                        self._inbox.append(retry)
            elif isinstance(reply, Queued):
                request.ticket = reply.ticket
                self._queued.setdefault(reply.ticket, []).append(request)
                if request.abandoned:
                    follow_up.extend(self._cancel_wait_if_abandoned(request))
            else:
                follow_up.extend(self._deliver([request], reply))
        return follow_up

    def resolve(self, resolutions: Iterable[Resolution]) -> list[Command]:
        """Deliver the replies to requests that were waiting, and return any follow-up commands."""
        follow_up: list[Command] = []
        for resolution in resolutions:
            requests = [
                request for ticket in resolution.tickets for request in self._queued.pop(ticket, ())
            ]
            follow_up.extend(self._deliver(requests, resolution.reply))
        return follow_up

    def _deliver(self, requests: list[PendingRequest], reply: Reply) -> list[Command]:
        """Send a reply to the requests whose clients are still connected.

        If the reply is a grant and all its clients have disconnected, return an `Undelivered`
        command.
        """
        connected_requests = [
            request
            for request in requests
            if not request.abandoned
            and request.listener is not None
            and not request.listener.done()
        ]
        notification = (
            GrantNotification(reply, len(connected_requests))
            if isinstance(reply, Acquired)
            else None
        )
        for request in connected_requests:
            request.notification = notification
            if request.listener is not None:
                request.listener.set_result(reply)
                request.listener = None  # It refers to the request, which would form a cycle.
        if notification is not None and not connected_requests and requests:
            return [_undelivered_command(notification.grant)]
        return []

    # Failing

    def abandon(self, request: PendingRequest) -> list[Command]:
        """Handle the disconnection of a request's client, and return any follow-up commands."""
        if request.abandoned:
            return []
        request.abandoned = True
        if request.notification is not None:
            request.notification.listener_count -= 1
            return (
                []
                if request.notification.listener_count
                else [_undelivered_command(request.notification.grant)]
            )
        return self._cancel_wait_if_abandoned(request) if request.ticket else []

    def _cancel_wait_if_abandoned(self, request: PendingRequest) -> list[Command]:
        """Cancel a wait, unless a retry of the request is still listening on the same ticket."""
        requests = self._queued.get(request.ticket, [])
        if all(ticket_request.abandoned for ticket_request in requests) and requests:
            return [Cancel(request.ticket)]
        return []

    def on_leadership_lost(self) -> None:
        """Fail all proposed and waiting requests. Their outcome is unknown."""
        for proposed in self._proposed.values():
            self._fail(proposed.requests, leadership_lost_error(definite=False))
        for requests in self._queued.values():
            self._fail(requests, leadership_lost_error(definite=False))
        self._proposed.clear()
        self._queued.clear()

    def reject_unproposed(self, error: Exception) -> None:
        """Fail all requests in the inbox. They had no effect."""
        self._fail(self._inbox, error)
        self._inbox.clear()

    @staticmethod
    def _fail(requests: Iterable[PendingRequest], error: Exception) -> None:
        for request in requests:
            if request.listener is not None and not request.listener.done():
                request.listener.set_exception(error)


def leadership_lost_error(*, definite: bool) -> ApiError:
    """Build the 503 error for a request that was interrupted by a leader change.

    If `definite` is true, the request had no effect. Otherwise it may still take effect. A retry
    with the same request ID is safe in both cases.
    """
    return ApiError(503, "Leadership lost", headers={"Retry-After": "1"}, definite=definite)


def _undelivered_command(grant: Acquired) -> Undelivered:
    tokens = {granted.lock_name: granted.fencing_token for granted in grant.locks}
    return Undelivered(grant.client_id, tokens)
