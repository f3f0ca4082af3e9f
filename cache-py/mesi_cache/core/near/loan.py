"""The lender's state for each session and each key."""

from enum import Enum, auto

from mesi_cache.core.records import ABSENT, Record


class ClientSession:
    """The home's record of one client's connection. It outlives a connection that breaks."""

    __slots__ = ("account", "id", "keys", "renewed_ms", "revoked", "until_ms")

    def __init__(self, id: int, account: str, until_ms: float) -> None:
        self.id = id
        self.account = account  # See `delay_budget.py`.
        self.until_ms = until_ms  # The client serves no copy after this time. It never decreases.
        self.renewed_ms = 0.0  # When the latest `Lease` was sent. A client requests one first.
        self.keys: dict[str, None] = {}  # Exactly the keys whose loans list this session as holder.
        self.revoked: dict[str, float] = {}  # Unreleased key -> time of its `Revoke`, oldest first.


class LoanState(Enum):
    """The stage of a loan."""

    REQUESTED = auto()  # The directory has not granted the value yet, so there is no holder.
    SHARED = auto()  # There is at least one holder, and further clients get the value immediately.
    INVALIDATED = auto()  # A write waits until all holders have released the value.
    EVICTED = auto()  # The value is being revoked to make room, and is not requested again.


class Loan:
    """One shared copy from the directory, and the clients that hold or await its value."""

    __slots__ = ("holders", "record", "request_id", "requested_ms", "state", "waiting")

    def __init__(
        self, request_id: int, requested_ms: float, waiting: dict[int, ClientSession]
    ) -> None:
        self.state = LoanState.REQUESTED
        self.request_id = request_id  # A grant for any other request is obsolete.
        self.requested_ms = requested_ms
        self.record: Record = ABSENT  # The granted record, once there is one.
        self.holders: dict[int, ClientSession] = {}
        self.waiting = waiting  # The sessions that get the next granted value.
