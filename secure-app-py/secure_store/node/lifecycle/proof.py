"""The store's rule for when the other node may be the source of a repair. This module does no I/O.

A primary has every acknowledged write of its own epoch and of all earlier ones, unless its
directory is outdated. A replica has them only if its primary did not continue alone, which only
that primary's own files can show.

These rules follow for a former primary:

* If it is damaged, it passes its role only to a replica that has its last acknowledged write. The
  audit log names that record. The last record in the commit marker may never have been sent.
* If it is outdated, it fetches only records of its own epoch. If the replica has other records of
  an earlier epoch, the primary stays suspended.
* If it is empty, it promotes no replica, because it may have acknowledged writes alone.
"""

from collections.abc import Sequence
from enum import Enum

import msgspec

from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.storage.data_dir import WITNESS_MEMBER
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Report


class LogFacts(msgspec.Struct, frozen=True):
    """The `detail` of a node's report. Unknown fields are ignored."""

    role: Role = Role.UNJOINED
    epoch: int = 0
    last_seq: int = 0  # The last durable record.
    is_in_step: bool = False  # On a replica: `DurableState.confirmed_in_step`.
    has_damaged_rows: bool = False
    last_record_epoch: int = 0  # It is 0 until the node has opened its database.
    initial_role: Role = Role.UNJOINED  # The role that the node's flags give it in a new cluster.


class Gap(Enum):
    """The reasons why no peer can repair this node. A value is the template of the message."""

    NO_PEER = "No other node is known"
    PEER_DOWN = "The node is waiting for {name}"
    PEER_NOT_INTACT = "The data directory of {name} is {peer.condition}"
    PEER_DAMAGED = "The data of {name} is damaged too"
    EARLIER_EPOCH = "{name} is in epoch {facts.epoch}, but this node has reached epoch {epoch}"
    SHORTER_LOG = "{name} ends at record {facts.last_seq}, but record {seq} was acknowledged"
    DIVERGED_LOG = "The log of {name} does not continue this node's log"
    PEER_IS_REPLICA = "{name} is a replica, and may lack writes that this node acknowledged alone"


def find_peer(reports: Sequence[Report]) -> Report | None:
    """Return the report of the other node, as opposed to the witness's."""
    return next((report for report in reports if report.member != WITNESS_MEMBER), None)


def find_partner(report: Report) -> str:
    """Return the name of the node with which the sender is paired, or "" if there is none."""
    return next(
        (name for name in report.members if name not in (report.member, WITNESS_MEMBER)), ""
    )


def find_gap(
    condition: Condition,
    state: DurableState,
    peer: Report,
    *,
    own: LogFacts,
    required_seq: int,
    is_replicated: bool,
) -> Gap | None:
    """Return why the peer may lack a write that this node has acknowledged, or None.

    Args:
        condition: The condition of this node's directory.
        state: This node's last known state.
        peer: The running peer's report.
        own: The facts about this node's log.
        required_seq: The last record that is known to have been decided in this node's epoch.
        is_replicated: `CommitMarker.is_replicated` of a damaged database.
    """
    facts = peer.decode_detail(LogFacts)
    if peer.condition is not Condition.INTACT:
        return Gap.PEER_NOT_INTACT
    if facts.has_damaged_rows and condition is Condition.DAMAGED:
        return Gap.PEER_DAMAGED
    if facts.epoch < state.epoch:
        return Gap.EARLIER_EPOCH
    if facts.epoch == state.epoch and facts.last_seq < required_seq:
        return Gap.SHORTER_LOG
    if facts.role is Role.PRIMARY:
        return None
    # An outdated primary keeps its log and fetches the rest. A damaged one resigns.
    can_fetch = state.role is Role.PRIMARY and condition is Condition.OUTDATED
    is_prefix = facts.last_record_epoch == own.last_record_epoch and facts.last_seq <= own.last_seq
    if can_fetch and facts.last_record_epoch != state.epoch and not is_prefix:
        # If this epoch began on an old copy, replication would overwrite the peer's real log.
        return Gap.DIVERGED_LOG
    can_resign = (is_replicated or state.is_resigning) and facts.is_in_step
    if facts.epoch == state.epoch and (can_fetch or can_resign):
        return None
    return Gap.PEER_IS_REPLICA
