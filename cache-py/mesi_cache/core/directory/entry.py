"""The directory's state for a key that is cached or being requested.

The directory runs on the key's *home*, the member that stores the key and grants copies of it.
"""

from mesi_cache.core.directory.table import State
from mesi_cache.core.messages import GetM, GetS
from mesi_cache.core.records import ABSENT, Outcome, Record


class Copy:
    """The home's record of the latest copy that it granted to one member."""

    __slots__ = ("incarnation", "request_id", "sequence", "state", "until_ms")

    def __init__(
        self, sequence: int, until_ms: float, incarnation: int, request_id: int, state: str
    ) -> None:
        self.sequence = sequence
        self.until_ms = until_ms  # End of the grant's lease. A renewal may extend it.
        self.incarnation = incarnation  # The holder's start counter. A restart drops the copy.
        self.request_id = request_id  # The request that was granted.
        self.state = state  # The granted state: S, E or M.


class QueuedRequest:
    """A request for a read (GetS) or a write (GetM) that is queued or in progress."""

    __slots__ = ("incarnation", "message", "result", "source")

    def __init__(self, source: str, incarnation: int, message: GetS | GetM) -> None:
        self.source = source
        self.incarnation = incarnation
        self.message = message
        # Set when a GetM is evaluated: the outcome, and the new record (None if unchanged).
        self.result: tuple[Outcome, Record | None] | None = None


class DirectoryEntry:
    """The directory state of one key. `table.py` describes the states.

    These invariants hold:

    * There is exactly one copy in state EM, at least one in S, and none in U.
    * A busy entry has a `current` request.
    * `awaiting_ack` lists only members that hold a copy.
    * `queue` has at most one request per member.
    """

    __slots__ = ("awaiting_ack", "copies", "current", "key", "queue", "record", "sequence", "state")

    def __init__(self, key: str) -> None:
        self.key = key
        self.state = State.N
        self.record: Record = ABSENT  # The latest logged record. Not set in N and BUSY_LOAD.
        self.copies: dict[str, Copy] = {}
        self.current: QueuedRequest | None = None
        self.queue: dict[str, QueuedRequest] = {}  # In order of arrival.
        self.sequence = 0  # Sequence number of the revocation in progress.
        # Member that has not acknowledged the revocation -> end of its lease.
        self.awaiting_ack: dict[str, float] = {}
