"""Bootstrapping a new cluster, which requires every node in `--peers`.

The Raft paper does not say where the first configuration comes from. If each empty node took it
from its flags, a majority of nodes that lost their disks would form a second cluster while the
remaining nodes still remembered the first. All initial members therefore agree on the first
configuration. The node with the lowest ID is the coordinator:

1. Every other node sends the coordinator a `BootstrapStatus` with its store ID, the random ID
   of its data directory.
2. Once all nodes are present, the coordinator writes a configuration that lists their store IDs as
   entry 1 of term 1, and sends it to them in a `BootstrapOffer`.
3. Every node writes the same entry and reports it in its next `BootstrapStatus`.
4. Once the entry is durable everywhere, the coordinator campaigns in term 2 or later.

From then on, every disk records that the cluster exists. A node that lacks the entry must have lost
its disk, and the other nodes reject its new store.

Only the coordinator knows when all nodes have the entry. The other nodes therefore do not campaign
until they have received a message from a leader or a candidate.

If the coordinator's disk is lost in the few milliseconds between that entry and the election, an
operator has to recover the cluster.
"""

import msgspec

from lock_manager.core.raft import election, membership
from lock_manager.core.raft.effects import ConfigurationChanged
from lock_manager.core.raft.messages import (
    BootstrapOffer,
    BootstrapStatus,
    Configuration,
    EntryKind,
    LogEntry,
)
from lock_manager.core.raft.state import BootstrapState, RaftState

BOOTSTRAP_INDEX = 1
BOOTSTRAP_TERM = 1


def tick(state: RaftState, bootstrap: BootstrapState) -> None:
    """Send this node's bootstrap progress, both after a change and periodically as a retry."""
    bootstrap.deadline = state.now_ms + 2 * state.config.heartbeat_ms
    if state.me == bootstrap.coordinator:
        if _durable_payload(state):
            for peer in sorted(bootstrap.others):
                _send_offer(state, peer)
        _coordinate(state, bootstrap)
        return
    state.send(
        BootstrapStatus(
            sender=state.me,
            to=bootstrap.coordinator,
            term=state.term,
            member=bootstrap.me,
            payload=_durable_payload(state),
        )
    )


def on_status(state: RaftState, message: BootstrapStatus) -> None:
    """Record another node's status. Only the coordinator handles this message."""
    bootstrap = state.bootstrap_state
    if (
        bootstrap is None
        or state.me != bootstrap.coordinator
        or message.sender not in bootstrap.others
    ):
        return
    if message.member.node_id == message.sender and message.member.store_id:
        bootstrap.statuses[message.sender] = (state.now_ms, message)
        _coordinate(state, bootstrap)


def on_offer(state: RaftState, message: BootstrapOffer) -> None:
    """Write the coordinator's configuration if this node's log is empty and it is a member."""
    bootstrap = state.bootstrap_state
    if (
        bootstrap is None
        or message.sender != bootstrap.coordinator
        or state.me == bootstrap.coordinator
    ):
        return
    if state.log.last_index:
        return
    try:
        configuration = membership.decode_configuration(message.payload)
    except msgspec.DecodeError:
        return
    own_member = configuration.get(state.me)
    if own_member is None or own_member.store_id != bootstrap.me.store_id:
        return  # The offer was made for an earlier store at this position.
    if configuration.voters == bootstrap.voters:
        _write_configuration(state, configuration, message.payload)


def _coordinate(state: RaftState, bootstrap: BootstrapState) -> None:
    """Take the coordinator's next step, if the other nodes are ready for it."""
    # Ignore statuses older than one election timeout, because their senders may have stopped.
    since_ms = state.now_ms - state.config.election_timeout_ms
    statuses = [
        message for received_ms, message in bootstrap.statuses.values() if received_ms >= since_ms
    ]
    if not state.log.last_index:
        if len(statuses) == len(bootstrap.others) and not any(
            status.payload for status in statuses
        ):
            members = sorted(
                (bootstrap.me, *(status.member for status in statuses)),
                key=lambda member: member.node_id,
            )
            names = [member.name for member in members if member.name]
            if len(set(names)) < len(names):
                # Nodes with the same --id reject each other and log the reason. Write nothing, so
                # that the operator can still correct the flags.
                return
            configuration = Configuration(tuple(members))
            _write_configuration(
                state, configuration, membership.encode_configuration(configuration)
            )
        return
    payload = _durable_payload(state)
    confirmed_peers = {status.sender for status in statuses if status.payload == payload}
    if payload and confirmed_peers == bootstrap.others:
        state.bootstrap_state = None
        election.campaign(state)


def _send_offer(state: RaftState, peer: int) -> None:
    state.send(
        BootstrapOffer(sender=state.me, to=peer, term=state.term, payload=_durable_payload(state))
    )


def _write_configuration(state: RaftState, configuration: Configuration, payload: bytes) -> None:
    state.log.append([LogEntry(BOOTSTRAP_INDEX, BOOTSTRAP_TERM, EntryKind.CONFIGURATION, payload)])
    state.members.append(BOOTSTRAP_INDEX, configuration)
    state.notifications.append(ConfigurationChanged(BOOTSTRAP_INDEX, configuration))
    if state.term < BOOTSTRAP_TERM:
        state.set_hard_state(BOOTSTRAP_TERM, None)


def _durable_payload(state: RaftState) -> bytes:
    """Return the encoded first configuration if it is durable on this node, or else `b""`."""
    log = state.log
    return log.entries[0].payload if log.entries and log.durable_index >= BOOTSTRAP_INDEX else b""
