"""Per-key, per-call and per-home state of the cache controller."""

from dataclasses import dataclass, field

import msgspec

from mesi_cache.core.cache.table import State
from mesi_cache.core.records import ABSENT, IdempotencyKey, Operation, Outcome, Record, WriteId
from mesi_cache.core.step import NEVER


@dataclass(slots=True, eq=False)
class ClientCall:
    """A client's read (`operation` is None) or write, from its submission until its response."""

    token: int  # Identifies the response. Tokens increase in order of submission.
    key: str
    operation: Operation | None
    operation_id: int  # Stays the same when the write is resubmitted.
    submitted_ms: float
    deadline_ms: float
    idempotency_key: IdempotencyKey | None = None  # If set, only the home can detect a retry.
    write_id: WriteId | None = None
    missed: bool = False  # The call had to wait for a message, so it counts as a miss.
    sent: bool = False  # The home may have received the write, so a timeout is not definite.
    done: bool = False  # The call has its response, and must not get another one.


@dataclass(slots=True, eq=False)
class HomeRequest:
    """A request to the home for a read (GetS) or a write (GetM). A line has at most one."""

    id: int
    call: ClientCall | None  # The write that a GetM carries.
    first_sent_ms: float  # The lease starts here, even if the request is resent.
    first_token: int  # Calls with lower tokens predate the request.
    invalidated_sequence: int = 0  # Grants up to this number are revoked. 0 for none.
    cutoff_token: float = NEVER  # Calls from this token on arrived after an Inv.


class PendingWrite(msgspec.Struct, eq=False):
    """An owner's write that the home has not acknowledged yet.

    The writes in `Line.pending_writes` have consecutive versions, starting at the line's version
    plus one.
    """

    call: ClientCall
    outcome: Outcome
    record: Record
    ttl_deadline_ms: float  # Copied to the line when the write commits.
    # Calls that had no effect because of `record`, such as a failed compare-and-set. Their
    # responses reveal this write, so they are delayed until it has been logged.
    dependents: list[tuple[ClientCall, Outcome]] = []


@dataclass(slots=True, eq=False)
class Session:
    """The lease shared by all copies from one home. A single `Renew` message extends it."""

    epoch: int  # The home's epoch. A restart of the home starts a new session.
    until_ms: float = 0.0  # The end of the renewed lease, or 0 before the first renewal.
    line_count: int = 0  # Number of cached lines that share this lease.
    renewals_in_flight: dict[int, float] = field(default_factory=dict)  # Request ID -> send time.
    renew_sent_ms: float = -NEVER  # When the latest `Renew` was sent, if there was one.
    # Keys whose calls are waiting for a renewal.
    waiting: dict[str, None] = field(default_factory=dict)


class Line:
    """The state of one key on one node.

    A line occupies a cache slot if and only if its state is in `table.READABLE`.
    """

    __slots__ = (
        "frequency",
        "home",
        "key",
        "last_used",
        "pending_writes",
        "put_until_ms",
        "record",
        "request",
        "sequence",
        "session",
        "state",
        "ttl_deadline_ms",
        "until_ms",
        "waiting",
    )

    def __init__(self, key: str, home: str, session: Session) -> None:
        self.key = key
        self.home = home
        self.session = session
        self.state = State.I
        self.record = ABSENT  # Logged by the home, and therefore safe to serve.
        self.sequence = 0  # From the grant, or from the fetch that downgraded the line.
        self.until_ms = 0.0  # End of the grant's lease. The session may extend it.
        self.ttl_deadline_ms = NEVER  # Reads stop at this time, just before the TTL ends.
        self.put_until_ms = 0.0  # An evicted line resends its Put until this time.
        self.last_used = 0  # Value of `slots.next_use()` at the last access.
        self.frequency = 0  # Access count for S3-FIFO.
        # These queues are lists because an empty deque takes 760 bytes, which is more than the rest
        # of the line.
        self.pending_writes: list[PendingWrite] = []  # The home logs these in order.
        self.request: HomeRequest | None = None  # The GetS or GetM in flight, if any.
        self.waiting: list[ClientCall] = []  # Calls that the current state cannot serve.

    def pending_calls(self) -> list[ClientCall]:
        """Return all calls that are attached to this line, oldest first."""
        request_calls = (
            [self.request.call] if self.request is not None and self.request.call else []
        )
        write_calls = [
            call
            for write in self.pending_writes
            for call in (write.call, *(dependent for dependent, _ in write.dependents))
        ]
        return [*request_calls, *write_calls, *self.waiting]

    def is_valid(self, now_ms: float) -> bool:
        """Return whether the lease and the TTL still hold. The line must be in a readable state."""
        return now_ms < self.ttl_deadline_ms and (
            now_ms < self.until_ms or now_ms < self.session.until_ms
        )

    def lease_left_ms(self, now_ms: float) -> float:
        """Return how long the copy can be served without a renewal, or 0 if it has expired."""
        until_ms = min(self.ttl_deadline_ms, max(self.until_ms, self.session.until_ms))
        return max(0.0, until_ms - now_ms)
