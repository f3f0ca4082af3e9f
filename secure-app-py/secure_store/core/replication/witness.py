"""The witness: its messages, and the rules by which it responds to them.

The witness is an optional third process that lets a pair fail over automatically. It stores one
small record: the newest epoch, that epoch's primary, and the replica that has every acknowledged
write, if there is one. It also remembers, in memory only, when the primary's lease expires and
how many records the primary has decided.

The witness starts each new epoch for at most one node. `failover.py` describes the nodes' side of
the protocol. The code in this module is deterministic, and it receives the monotonic time as
`now_ms`.
"""

from dataclasses import dataclass
from enum import Enum
from typing import assert_never

import msgspec

from secure_store.core.replication.messages import Name, Seq

LEASE_MS = 1_500
"""How long a lease lasts on the clock of the witness or the replica that grants it."""

UNWRITABLE = "The witness cannot write to its disk"  # The nodes match this text, so keep it.


class WitnessRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything that the witness stores on disk.

    Attributes:
        witness_id: A random name, chosen when the record is created. A witness that has lost its
            data gets a new one, so the nodes can detect that it has forgotten its earlier promises.
        cluster_id: The cluster that the witness serves, or "" until a primary has contacted it.
        epoch: The newest epoch that the witness has started or that a primary has reported, or 0
            before the first. The pair `(epoch, revision)` never falls.
        primary_id: The primary of that epoch, or "" while `epoch` is 0. It changes only together
            with `epoch`.
        revision: The revision of the primary's latest report. It is 0 when the witness starts an
            epoch.
        replica_id: The replica that has every acknowledged write and may claim the next epoch, or
            "" if there is none. It is "" when the witness starts an epoch.
    """

    witness_id: Name
    cluster_id: Name = ""
    epoch: Seq = 0
    primary_id: Name = ""
    revision: Seq = 0
    replica_id: Name = ""


class Inquire(msgspec.Struct, frozen=True, tag="inquire"):
    """Node to witness: requests the record without changing it."""

    sent_ms: int  # The sender's clock. The verdict returns it unchanged.


class _Request(msgspec.Struct, frozen=True):
    """The fields with which a node identifies itself to the witness."""

    sent_ms: int
    # The witness that the pair has agreed on, or "". Any other witness rejects a claim.
    witness_id: Name
    cluster_id: Name
    epoch: Seq
    node_id: Name
    # The number of a primary's latest report. The witness stores a report only if it is newer than
    # its record, and the number also reveals a delayed claim.
    revision: Seq


class Renew(_Request, frozen=True, tag="renew"):
    """Primary to witness: requests a lease, and reports which replica may take over."""

    replica_id: Name  # The replica that is in step, or "" to withdraw it.
    decided_seq: Seq  # The last decided record.


class Claim(_Request, frozen=True, tag="claim"):
    """Node to witness: requests to become the primary of the epoch after `epoch`."""

    is_primary: bool  # The sender is the primary of `epoch`, and cannot reach its replica.
    handed_over: bool  # The primary of `epoch` has stopped serving in favor of the sender.
    last_seq: Seq  # The end of the sender's log.


WitnessRequest = Inquire | Renew | Claim


class Outcome(Enum):
    """The result of a request to the witness."""

    INFORMED = "informed"  # The response to every `Inquire`.
    LEASED = "leased"  # A `Renew` has extended the lease.
    ELECTED = "elected"  # A `Claim` has made the sender the primary of the next epoch.
    REJECTED = "rejected"  # The record and the lease are unchanged.


class Verdict(msgspec.Struct, frozen=True, tag="verdict"):
    """Witness to node: the response to any request, with the record after that request."""

    sent_ms: int  # From the request.
    outcome: Outcome
    record: WitnessRecord
    # Why the request was rejected. While the witness's disk fails, this is `UNWRITABLE` with every
    # outcome.
    reason: Name = ""


@dataclass(slots=True)
class WitnessState:
    """The state of a running witness."""

    # The latest record. No verdict that contains it is sent until it is durable.
    record: WitnessRecord
    # When the primary's lease expires, on the witness's monotonic clock. Until then, a replica's
    # claim is rejected unless the primary has handed over. It is not stored, so a witness starts
    # with a full lease.
    lease_until_ms: int
    # The highest (epoch, decided record) of any `Renew` in this run. A node of that epoch whose log
    # is shorter has been rolled back.
    decided: tuple[int, int] = (0, 0)


def start(record: WitnessRecord, now_ms: int) -> WitnessState:
    """Return the state after a start. The previous run may have granted a lease a moment ago."""
    return WitnessState(record, now_ms + LEASE_MS)


def respond(state: WitnessState, request: WitnessRequest, now_ms: int) -> Verdict:
    """Apply a request to `state`, and return the verdict.

    The caller must not send the verdict until the record in it is durable.
    """
    match request:
        case Inquire():
            outcome, reason = Outcome.INFORMED, ""
        case Renew() | Claim() if state.record.cluster_id not in ("", request.cluster_id):
            outcome, reason = Outcome.REJECTED, "The witness belongs to another cluster"
        case Renew():
            outcome, reason = Outcome.LEASED, _renew(state, request, now_ms)
        case Claim():
            outcome, reason = Outcome.ELECTED, _claim(state, request, now_ms)
        case _:
            assert_never(request)
    return Verdict(request.sent_ms, Outcome.REJECTED if reason else outcome, state.record, reason)


def _renew(state: WitnessState, request: Renew, now_ms: int) -> str:
    """Record the primary's report and extend its lease. Return the reason for a rejection, or "".

    A higher epoch is accepted, because it has started through a forced promotion or before the
    pair agreed on this witness.
    """
    record = state.record
    if request.epoch < record.epoch or (
        request.epoch == record.epoch and request.node_id != record.primary_id
    ):
        return "Another primary has taken over"
    if (request.epoch, request.revision) < (record.epoch, record.revision):
        return "The witness has a newer report from this primary"
    if (request.epoch, request.revision) > (record.epoch, record.revision):
        state.record = WitnessRecord(
            record.witness_id,
            request.cluster_id,
            request.epoch,
            request.node_id,
            request.revision,
            # The primary withdraws a replica only at the witness that the pair has agreed on.
            request.replica_id if request.witness_id == record.witness_id else "",
        )
    state.lease_until_ms = now_ms + LEASE_MS
    state.decided = max(state.decided, (request.epoch, request.decided_seq))
    return ""


def _claim(state: WitnessState, request: Claim, now_ms: int) -> str:
    """Start the next epoch for the sender. Return the reason for a rejection, or ""."""
    record = state.record
    if request.witness_id != record.witness_id:
        return "The witness is not the one that the pair has agreed on"
    # A node repeats its claim if the verdict was lost or the node restarted.
    is_repeated = (record.epoch, record.primary_id) == (request.epoch + 1, request.node_id)
    if not is_repeated and (reason := _ineligibility_reason(record, request)):
        return reason
    if (request.epoch, request.last_seq) < state.decided:
        return "This node lacks records that the primary has decided"
    if now_ms < state.lease_until_ms and not (request.is_primary or request.handed_over):
        return "The primary still holds a lease from the witness"
    if not is_repeated:
        state.record = WitnessRecord(
            record.witness_id, request.cluster_id, request.epoch + 1, request.node_id
        )
    return ""


def _ineligibility_reason(record: WitnessRecord, request: Claim) -> str:
    """Return why the sender may lack an acknowledged write, or "" if it has them all."""
    if record.epoch > request.epoch:
        return "Another primary has taken over"
    if not request.is_primary:
        is_listed = (record.epoch, record.replica_id) == (request.epoch, request.node_id)
        return "" if is_listed else "The witness does not list this replica as in step"
    if record.epoch == request.epoch and record.primary_id != request.node_id:
        return "Another primary has taken over"
    if record.epoch == request.epoch and record.revision > request.revision:
        return "The witness has a newer report from this primary"
    return ""
