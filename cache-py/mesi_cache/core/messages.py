"""The messages of the coherence and membership protocols.

The network may lose, duplicate, delay and reorder any message. Three identifiers make that safe:

* `sequence` is a sequence number that orders the decisions of one home (see `sequence.py`).
* `request_id` identifies one attempt of a node to obtain a line.
* `operation_id` identifies one client write, which is applied once however often it is sent.

Request and operation IDs increase per node, even across restarts. Every message is delivered with
its sender's epoch.

Messages are encoded as tagged arrays. The tags and the order of the fields are part of the peer
protocol, which is why some classes have a tag that differs from their name.
"""

from typing import Literal

import msgspec

from mesi_cache.core.members import Members
from mesi_cache.core.outcome_pages import AppliedRows, IdempotencyRows, OutcomeCursor
from mesi_cache.core.records import IdempotencyKey, LogEntry, Operation, Outcome, Record, WriteId
from mesi_cache.core.replication_messages import (
    AnyReplicationMessage,
    Replicated,
    ReplicationMessage,
)

# The sharer that stands for all near caches in a home's directory. No member can have this name.
CLIENTS = "(clients)"


class _RequestHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of a request for a line, and of its response."""

    key: str
    request_id: int


class GetS(_RequestHeader, frozen=True, array_like=True, tag=True):
    """Cache to home: request a copy for reading."""


class GetM(_RequestHeader, frozen=True, array_like=True, tag=True):
    """Cache to home: apply an operation and grant ownership.

    The home evaluates the operation inside the transaction. The operation is therefore applied
    before another node can take the line, even if the grant is lost.

    `epoch` is the home's epoch as known to the sender. A home in a different epoch only replies
    with `Hello`. Outcomes of operations without effect are kept only in memory, so a duplicate that
    arrives after a restart would otherwise be mistaken for a new request.

    Because the home evaluates the operation, an upgrade never modifies a stale copy, two nodes
    cannot starve each other, and a failed compare-and-set invalidates no sharer.
    """

    epoch: int
    operation_id: int
    floor: int  # The sender is no longer waiting for any operation below this ID.
    operation: Operation
    idempotency_key: IdempotencyKey | None = None
    write_id: WriteId | None = None


class Grant(_RequestHeader, frozen=True, array_like=True, tag=True):
    """Home to cache: the response to a GetS or GetM. State I means that no copy is granted."""

    sequence: int
    state: Literal["S", "E", "M", "I"]
    value: bytes | None
    version: int
    lease_ms: int  # The cache measures the lease from the first time it sent the request.
    expires_ms: int = 0  # The record's absolute expiry time. The cache only passes it on.
    ttl_left_ms: int = 0  # 0 if the value does not expire.
    outcome: Outcome | None = None  # Set if the request was a GetM.


class NoData(_RequestHeader, frozen=True, array_like=True, tag=True):
    """Home to cache: main memory failed, and the request was discarded."""

    reason: str


class _DecisionHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of each message that refers to one of the home's decisions about a line."""

    key: str
    sequence: int


class Inv(_DecisionHeader, frozen=True, array_like=True, tag=True):
    """Home to sharer: drop any copy that was granted before `sequence`."""

    caused_by: str  # The writer's node ID, for logging. Empty after a lease expiry.


class InvAck(_DecisionHeader, frozen=True, array_like=True, tag=True):
    """Sharer to home: no copy granted before `sequence` is held or will be installed."""


class Fetch(_DecisionHeader, frozen=True, array_like=True, tag=True):
    """Home to owner: give up ownership. If `keep` is true, the owner may keep a shared copy.

    The owner does not send the value back, because the home has logged every acknowledged write.
    """

    keep: bool
    caused_by: str


class FetchAck(_DecisionHeader, frozen=True, array_like=True, tag=True):
    """Owner to home: ownership is released. If `kept`, a shared copy remains under `sequence`."""

    kept: bool


class Put(_DecisionHeader, frozen=True, array_like=True, tag=True):
    """Cache to home: the copy granted under `sequence` was evicted (PutM, PutE or PutS)."""

    state: Literal["M", "E", "S"]


class PutAck(_DecisionHeader, frozen=True, array_like=True, tag=True):
    """Home to cache: the `Put` for `sequence` has been processed."""


class OwnerWrite(_DecisionHeader, frozen=True, array_like=True, tag="Backup"):
    """Owner to home: log this write to the line that was granted under `sequence`.

    The home accepts these writes only in version order and only under the current grant. They cost
    one message each. In return, the response to a `Fetch` carries no value, a `Put` is only a hint,
    and owners do not have to register with a restarted home.
    """

    operation_id: int
    floor: int
    value: bytes | None  # None for a delete.
    version: int
    expires_ms: int
    outcome: Outcome
    write_id: WriteId | None = None


class OwnerWriteAck(_DecisionHeader, frozen=True, array_like=True, tag="BackupAck"):
    """Home to owner: the write has been logged. A duplicate gets the original outcome."""

    operation_id: int
    outcome: Outcome


class OwnerWriteRefused(_DecisionHeader, frozen=True, array_like=True, tag="BackupRefused"):
    """Home to owner: the write was not logged and must be resubmitted as a GetM.

    Either the grant with this `sequence` has been revoked, or the home cannot log writes at the
    moment.
    """

    operation_id: int


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Cache to home: extend the lease of all copies from this home."""

    request_id: int


class RenewAck(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Home to cache: the lease is extended once the cache has applied `pending`.

    If `complete` is False, `pending` was truncated and the cache must renew again.
    """

    request_id: int
    lease_ms: int
    pending: tuple[Inv | Fetch, ...]
    complete: bool


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """An empty message that only announces the sender's epoch."""


class Recall(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Home to cache: the home has restarted, so drop its earlier grants and confirm."""


class Recalled(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Cache to home: no copy from before `epoch` is held or will be installed."""

    epoch: int


class MemberList(msgspec.Struct, frozen=True, array_like=True, tag="ListIs"):
    """Any node to any node: the newest member list that the sender has."""

    members: Members


class HandoverComplete(msgspec.Struct, frozen=True, array_like=True, tag="HandedOver"):
    """Member to coordinator: the sender has received all of its keys under list `version`."""

    version: int


class OutcomesRequest(msgspec.Struct, frozen=True, array_like=True, tag="TakeHead"):
    """New home to old home: request a page of the recorded outcomes of operations."""

    version: int  # In all handover messages, this is the version of the member list.
    outcomes_after: OutcomeCursor


class OutcomesResponse(msgspec.Struct, frozen=True, array_like=True, tag="Head"):
    """Old home to new home: a page of outcomes by operation ID and by idempotency key.

    This also confirms that the old home no longer modifies the keys that it is handing over.
    """

    version: int
    applied: AppliedRows
    idempotency_rows: IdempotencyRows
    after: OutcomeCursor  # Copied from the request.
    next_cursor: OutcomeCursor | None  # None after the last page.


class RecordRequest(msgspec.Struct, frozen=True, array_like=True, tag="TakeOne"):
    """New home to old home: request one record that a client is waiting for."""

    version: int
    key: str


class RecordResponse(msgspec.Struct, frozen=True, array_like=True, tag="One"):
    """Old home to new home: the requested record, or None if the key does not exist."""

    version: int
    key: str
    record: Record | None


class PageRequest(msgspec.Struct, frozen=True, array_like=True, tag="TakePage"):
    """New home to old home: request the page of records that follows the cursor `after`."""

    version: int
    after: str


class PageResponse(msgspec.Struct, frozen=True, array_like=True, tag="Page"):
    """Old home to new home: a page of rows in the store's own encoding."""

    version: int
    after: str
    rows: bytes
    next_cursor: str | None  # None after the last page.
    last_uses: dict[str, int] = {}  # By key.


class Replicate(ReplicationMessage, frozen=True):
    """Home to backup or learner: log these entries, and then deliver `responses`."""

    view_number: int
    previous: int  # The batch that the receiver must have logged first, or 0 if there is none.
    index: int  # Increases with each batch of this home, even across restarts.
    entries: list[LogEntry]
    responses: list[tuple[str, Grant | OwnerWriteAck]]  # (recipient, message)


class Relay(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message that travels through a third member: the key's backup, or around a broken link."""

    source: str
    epoch: int  # Of `source`.
    target: str
    message: Message


ToHome = GetS | GetM | InvAck | FetchAck | Put | OwnerWrite | Renew | Recalled
ToCache = (
    Grant | NoData | Inv | Fetch | PutAck | OwnerWriteAck | OwnerWriteRefused | RenewAck | Recall
)
MembershipMessage = (
    MemberList
    | HandoverComplete
    | OutcomesRequest
    | OutcomesResponse
    | RecordRequest
    | RecordResponse
    | PageRequest
    | PageResponse
)
Message = (
    ToHome
    | ToCache
    | MembershipMessage
    | AnyReplicationMessage
    | Replicate
    | Replicated
    | Relay
    | Hello
)
