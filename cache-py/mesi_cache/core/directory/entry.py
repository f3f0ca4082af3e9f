"""The directory's state for a key that is cached or being requested."""

from dataclasses import dataclass

import msgspec

from mesi_cache.core.directory.table import State
from mesi_cache.core.messages import GetM, GetS
from mesi_cache.core.records import ABSENT, Outcome, Record


@dataclass(slots=True, eq=False)
class Copy:
    """The home's record of the latest copy that it granted to one member."""

    sequence: int
    until_ms: float  # End of the grant's lease. A renewal may extend it.
    epoch: int  # The holder's epoch. The copy is gone once that has changed.
    request_id: int  # The request that was granted.
    state: str  # The granted state: S, E or M.


@dataclass(slots=True, eq=False)
class QueuedRequest:
    """A request for a read (GetS) or a write (GetM) that is queued or in progress."""

    source: str
    epoch: int
    message: GetS | GetM
    # Set when a GetM is evaluated: the outcome, and the new record (None if unchanged).
    result: tuple[Outcome, Record | None] | None = None


class DirectoryEntry(msgspec.Struct, eq=False):
    """The directory state of one key. `table.py` describes the states.

    These invariants hold:

    * There is exactly one copy in state EM, at least one in S, and none in U.
    * A busy entry has a `current` request.
    * `awaiting_ack` lists only members that hold a copy.
    * `queue` has at most one request per member.
    """

    key: str
    state: State = State.N
    record: Record = ABSENT  # The latest logged record. Not set in N and BUSY_LOAD.
    copies: dict[str, Copy] = {}  # By holder. It includes copies whose lease has expired.
    current: QueuedRequest | None = None  # The request in progress. None while idle.
    queue: dict[str, QueuedRequest] = {}  # In order of arrival.
    sequence: int = 0  # Of the latest revocation, or 0 if there was none.
    # Member that has not acknowledged the revocation -> end of its lease.
    awaiting_ack: dict[str, float] = {}
    # The members that have lost their copy to the revocation in progress. Only for reporting.
    invalidated: tuple[str, ...] = ()
