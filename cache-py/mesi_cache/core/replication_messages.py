"""The messages of failure detection, view agreement and replication.

`view.py` defines the terms. As in `messages.py`, any message may be lost, duplicated, delayed
or reordered, and the tags and the order of the fields are part of the peer protocol. `Replicate`
is defined there, because it carries messages of the coherence protocol.
"""

from enum import IntEnum

import msgspec

from mesi_cache.core.outcome_pages import AppliedRows, IdempotencyRows, OutcomeCursor
from mesi_cache.core.view import View

type Ballot = tuple[int, str]  # A round number, and the proposer's name to break ties.
NO_BALLOT: Ballot = (0, "")


class CopyStage(IntEnum):
    """A home's progress in a view that is not settled. It never decreases within a view."""

    COPYING = 0
    COPIED = 1  # Its learners have all of its keys, and receive each new write.
    DRAINED = 2  # It has also stopped serving, and all of its writes are confirmed.


class Withdrawal(IntEnum):
    """The reason for which a running member hands over its keys."""

    NONE = 0
    DISK = 1  # Its disk is slow or full.
    DAMAGE = 2  # Its database needs a repair, so it is no source for another member's repair.


class ReplicationMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Base class of these messages. A receiver with a different member list ignores them."""

    members_version: int


class DiskStatus(msgspec.Struct, frozen=True, array_like=True):
    """A member's measurements of its disk. See `disk_health.py`."""

    sync_ms: int = 0  # How long the latest or the current probe has taken. 0 if none is recent.
    is_full: bool = False
    used_mb: int = 0  # The size of the stored data.
    spare_mb: int = 0  # How much more it can store.


class Heartbeat(ReplicationMessage, frozen=True):
    """Member to member: the sender's status, and a request for a member lease."""

    view_number: int
    term: int  # Reporting a term gives up the leases of earlier ones. -1 reports no term.
    incarnation: int  # Identifies the sender's process.
    sent_ms: float  # On the sender's clock. A `LeaseGrant` echoes it.
    copies: int  # The number of copies that the sender is configured for.
    stage: CopyStage
    direct: tuple[str, ...]  # Members whose heartbeats reach the sender without a relay.
    silent: tuple[str, ...]  # Members that have sent nothing for a whole member lease.
    is_leaving: bool  # The sender is shutting down, or has withdrawn.
    may_lack_writes: bool  # The sender may have lost acknowledged writes before it started.
    write_block_reason: str  # Why the sender cannot log more writes, or "".
    is_periodic: bool  # False if the sender has no backups and only responds to heartbeats.
    lost_log_bytes: int = 0  # `DataLoss.log_bytes`, or 0 without a loss.
    disk: DiskStatus | None = None  # None until the sender has measured its disk.
    withdrawal: Withdrawal = Withdrawal.NONE  # Also `NONE` if the sender is shutting down.
    last_write_us: int = 0  # See `Settings`.


class LeaseGrant(ReplicationMessage, frozen=True):
    """Response to a heartbeat: the sender grants no lease for a later term for `lease_ms`."""

    term: int
    incarnation: int  # This and `sent_ms` are copied from the heartbeat.
    sent_ms: float
    lease_ms: int


class Prepare(ReplicationMessage, frozen=True):
    """Proposer to member: Paxos phase 1a for the view with this number."""

    view_number: int
    ballot: Ballot


class Promise(ReplicationMessage, frozen=True):
    """Member to proposer: Paxos phase 1b. A `ballot` above the proposer's is a rejection."""

    view_number: int
    ballot: Ballot
    accepted_ballot: Ballot
    accepted_view: View | None


class Accept(ReplicationMessage, frozen=True):
    """Proposer to member: Paxos phase 2a."""

    ballot: Ballot
    view: View


class Accepted(ReplicationMessage, frozen=True):
    """Member to proposer: Paxos phase 2b."""

    view_number: int
    ballot: Ballot


class ViewChosen(ReplicationMessage, frozen=True):
    """Member to member: a majority has accepted this view."""

    view: View


class Replicated(ReplicationMessage, frozen=True):
    """Backup or learner to home: all batches up to `index` are logged."""

    view_number: int
    index: int


class CopyRequest(ReplicationMessage, frozen=True):
    """Learner to home: request the page that follows `after`, or of outcomes if it is None."""

    view_number: int
    after: str | None
    outcomes_after: OutcomeCursor | None  # None unless outcomes are requested.


class CopyOutcomes(ReplicationMessage, frozen=True):
    """Home to learner: a page of outcomes. From now on, the learner receives every write."""

    view_number: int
    applied: AppliedRows
    idempotency_rows: IdempotencyRows
    after: OutcomeCursor  # Copied from the request.
    next_cursor: OutcomeCursor | None  # None after the last page.


class CopyPage(ReplicationMessage, frozen=True):
    """Home to learner: a page of rows in the store's own encoding."""

    view_number: int
    after: str
    rows: bytes
    next_cursor: str | None  # None after the last page.
    last_uses: dict[str, int] = {}  # By key.


class CopyComplete(ReplicationMessage, frozen=True):
    """Learner to home: all pages are stored."""

    view_number: int


AgreementMessage = Prepare | Promise | Accept | Accepted
CopyMessage = CopyRequest | CopyOutcomes | CopyPage | CopyComplete
AnyReplicationMessage = Heartbeat | LeaseGrant | ViewChosen | AgreementMessage | CopyMessage
