"""Messages between the primary and the replica.

Each link is one ordered stream. After a reconnection, the nodes start over with a new link and a
new handshake.
"""

from enum import Enum, StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from secure_store.core.replication.records import Position, Record

DISK_FULL = "Disk full"  # The error sent to clients, and by a replica to its primary.
DISK_SLOW = "Disk slow or hung"  # Sent to the other node.

type Seq = Annotated[int, Meta(ge=0, le=1 << 62)]
type Name = Annotated[str, Meta(max_length=256)]


class Role(Enum):
    """A node's role. It is stored on disk and takes precedence over command-line flags."""

    UNJOINED = "unjoined"
    PRIMARY = "primary"
    REPLICA = "replica"


class Mode(Enum):
    """The behavior of the primary while its replica is unreachable."""

    AVAILABLE = "available"
    STRICT = "strict"


class _Greeting(msgspec.Struct, frozen=True):
    """The identity and the last log position with which each side opens a session."""

    node_id: Name
    cluster_id: Name  # Empty if the node has never joined a cluster.
    epoch: Seq
    last: Position


class Hello(_Greeting, frozen=True, tag="hello"):
    """Primary to replica: the first message, with the primary's identity and last log position."""

    mode: Mode
    in_step: bool  # Whether the primary acknowledges only writes that the replica has.
    url: Annotated[str, Meta(max_length=512)]  # The primary's own URL.
    epoch_start: Position | None = None  # See `DurableState`. Release 0.5.0 ignores and omits it.


class Welcome(_Greeting, frozen=True, tag="welcome"):
    """Replica to primary: accepts a `Hello` and reports the replica's last durable position."""

    url: Annotated[str, Meta(max_length=512)]
    log_id: Name  # See `PairState.log_id`.


class Conflict(StrEnum):
    """The reasons for a `Reject`. The values are sent to the other node and to clients."""

    FOREIGN_CLUSTER = "Replica belongs to another cluster"
    REPLACED = "Another primary has taken over"
    TWO_PRIMARIES = "Both nodes are primary of one epoch"
    PRIMARY_BEHIND = "Primary holds less than its replica"


class Reject(msgspec.Struct, frozen=True, tag="refuse"):
    """Replica to primary: rejects a `Hello`."""

    reason: Conflict
    epoch: Seq  # The sender's epoch. If it is higher, the primary has been replaced.


class Records(msgspec.Struct, frozen=True, tag="records"):
    """Primary to replica: the next records, and how far the primary's log is durable."""

    epoch: Seq
    records: tuple[Record, ...]
    durable_seq: Seq


class PrimaryDurable(msgspec.Struct, frozen=True, tag="durable"):
    """Primary to replica: the primary's log is durable up to `seq`."""

    seq: Seq


class Ack(msgspec.Struct, frozen=True, tag="ack"):
    """Replica to primary: how far the log is durable on the replica, and on both nodes."""

    durable_seq: Seq
    visible_seq: Seq = msgspec.field(name="shown_seq")


class InStep(msgspec.Struct, frozen=True, tag="in_step"):
    """Primary to replica: from now on, only writes that the replica has are acknowledged."""


class TailRequest(msgspec.Struct, frozen=True, tag="tail_request"):
    """Primary to replica: requests records that the primary may have lost in a restart."""

    after: Position


class Tail(msgspec.Struct, frozen=True, tag="tail"):
    """Replica to primary: the response to a `TailRequest`."""

    records: tuple[Record, ...]


class SnapshotBegin(msgspec.Struct, frozen=True, tag="snapshot_begin"):
    """Primary to replica: starts a snapshot that replaces all of the replica's data."""

    position: Position
    set_aside: bool  # The replica's log may have diverged, so it must quarantine its data.
    size_bytes: Seq  # The space that the data takes on the primary.


class SnapshotRows(msgspec.Struct, frozen=True, tag="snapshot_rows"):
    """Primary to replica: the next rows of a snapshot."""

    rows: tuple[bytes, ...]


class SnapshotEnd(msgspec.Struct, frozen=True, tag="snapshot_end"):
    """Primary to replica: completes a snapshot."""

    row_count: Seq


class HandoverRequest(msgspec.Struct, frozen=True, tag="seal_request"):
    """Replica to primary: requests a handover, so that the replica can be promoted."""


class HandoverReady(msgspec.Struct, frozen=True, tag="sealed"):
    """Primary to replica: the primary has stopped at `last`. If `leaving`, it is shutting down."""

    last: Position
    leaving: bool


class HandoverRejected(msgspec.Struct, frozen=True, tag="seal_refused"):
    """Primary to replica: the primary cannot hand over now."""

    reason: Annotated[str, Meta(max_length=512)]


class HandoverAck(msgspec.Struct, frozen=True, tag="seal_noted"):
    """Replica to primary: the final position of a primary that is shutting down is now durable."""


class Promoted(msgspec.Struct, frozen=True, tag="promoted"):
    """Replica to primary: the sender has become the primary of a higher epoch."""

    epoch: Seq


class TakeoverOffer(msgspec.Struct, frozen=True, tag="takeover_offer"):
    """Primary to replica: the primary's disk is faulty, so the replica should take over."""

    reason: Name


class Resign(msgspec.Struct, frozen=True, tag="resign"):
    """Former primary to replica: the sender has lost its data, and no longer leads `epoch`.

    It is the only message on its link.
    """

    cluster_id: Name
    epoch: Seq


class LeaseRequest(msgspec.Struct, frozen=True, tag="lease_request"):
    """Primary to replica: requests a lease. Only a pair with a witness sends this message."""

    sent_ms: int  # The primary's clock. The grant returns it unchanged.
    witness_id: Name  # The witness that the replica must use, or "" for none.


class LeaseGrant(msgspec.Struct, frozen=True, tag="lease_grant"):
    """Replica to primary: the replica will not start a failover until the lease has expired."""

    sent_ms: int
    witness_id: Name  # From the request. The replica has stored it durably.
    reachable_witness_id: Name  # The witness that currently responds to the replica, or "".


class Ping(msgspec.Struct, frozen=True, tag="ping"):
    """Either direction: a heartbeat on an idle link."""


Message = (
    Hello
    | Welcome
    | Reject
    | Records
    | PrimaryDurable
    | Ack
    | InStep
    | TailRequest
    | Tail
    | SnapshotBegin
    | SnapshotRows
    | SnapshotEnd
    | HandoverRequest
    | HandoverReady
    | HandoverRejected
    | HandoverAck
    | Promoted
    | TakeoverOffer
    | Resign
    | LeaseRequest
    | LeaseGrant
    | Ping
)
