"""Bootstrapping a new cluster, which requires every node in `--peers`.

The Raft paper does not say where the first configuration comes from. If each empty node took it
from its flags, a majority of nodes that lost their disks would form a second cluster while the
remaining nodes still remembered the first. All initial members therefore agree on the first
configuration. The node with the lowest ID is the coordinator:

1. Every other node sends the coordinator a `BootstrapStatus` with its store ID.
2. Once all nodes are present, the coordinator writes a configuration that lists their store IDs as
   entry 1 of term 1, and sends it to them in a `BootstrapOffer`.
3. Every node writes the same entry and reports it in its next `BootstrapStatus`.
4. Once the entry is durable everywhere, the coordinator campaigns in term 2 or later.

From then on, every disk records that the cluster exists. A node that lacks the entry must have lost
its disk, and the other nodes reject its new store.

Only the coordinator knows when all nodes have the entry. The other nodes therefore do not campaign
until they have received a message from a leader or a candidate.
"""

from __future__ import annotations

import msgspec

from lock_manager.core.raft import election, membership
from lock_manager.core.raft.effects import ConfigurationChanged
from lock_manager.core.raft.messages import (
    Configuration,
    Entry,
    EntryKind,
    Founder,
    Founding,
)
from lock_manager.core.raft.state import Founders, State

INDEX = 1
TERM = 1


def tick(state: State, founders: Founders) -> None:
    """Send this node's bootstrap progress, both after a change and periodically as a retry."""
    founders.deadline = state.now_ms + 2 * state.config.heartbeat_ms
    if state.me == founders.first:
        for peer in sorted(founders.others) if _written(state) else ():
            _offer(state, peer)
        _lead(state, founders)
        return
    state.send(
        Founder(
            sender=state.me,
            to=founders.first,
            term=state.term,
            member=founders.me,
            founding=_written(state),
        )
    )


def on_founder(state: State, message: Founder) -> None:
    """Record another node's status. Only the coordinator handles this message."""
    founders = state.founders
    if founders is None or state.me != founders.first or message.sender not in founders.others:
        return
    if message.member.node_id == message.sender and message.member.store_id:
        founders.present[message.sender] = (state.now_ms, message)
        _lead(state, founders)


def on_founding(state: State, message: Founding) -> None:
    """Write the coordinator's configuration if this node's log is empty and it is a member."""
    founders = state.founders
    if founders is None or message.sender != founders.first or state.me == founders.first:
        return
    if state.log.last_index:
        return
    try:
        configuration = membership.decode_configuration(message.founding)
    except msgspec.DecodeError:
        return
    mine = configuration.get(state.me)
    if mine is None or mine.store_id != founders.me.store_id:
        return  # The offer was made for an earlier store at this position.
    if configuration.voters == founders.all:
        _write(state, configuration, message.founding)


def _lead(state: State, founders: Founders) -> None:
    """Take the coordinator's next step, if the other nodes are ready for it."""
    since_ms = state.now_ms - state.config.election_timeout_ms
    present = [message for heard_ms, message in founders.present.values() if heard_ms >= since_ms]
    if not state.log.last_index:
        if len(present) == len(founders.others) and not any(one.founding for one in present):
            members = sorted(
                (founders.me, *(one.member for one in present)), key=lambda member: member.node_id
            )
            names = [member.name for member in members if member.name]
            if len(set(names)) < len(names):
                # Nodes with the same --id reject each other and log the reason. Write nothing, so
                # that the operator can still correct the flags.
                return
            configuration = Configuration(tuple(members))
            _write(state, configuration, membership.encode_configuration(configuration))
        return
    founding = _written(state)
    having = {one.sender for one in present if one.founding == founding}
    if founding and having == founders.others:
        state.founders = None
        election.campaign(state)


def _offer(state: State, peer: int) -> None:
    state.send(Founding(sender=state.me, to=peer, term=state.term, founding=_written(state)))


def _write(state: State, configuration: Configuration, founding: bytes) -> None:
    state.log.append([Entry(INDEX, TERM, EntryKind.CONFIGURATION, founding)])
    state.members.append(INDEX, configuration)
    state.notes.append(ConfigurationChanged(INDEX, configuration))
    if state.term < TERM:
        state.set_hard_state(TERM, None)


def _written(state: State) -> bytes:
    """Return the encoded first configuration if it is durable on this node, or else `b""`."""
    log = state.log
    return log.entries[0].payload if log.entries and log.durable_index >= INDEX else b""
