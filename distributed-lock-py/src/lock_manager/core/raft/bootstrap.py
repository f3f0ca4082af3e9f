"""How a cluster comes into being: with every node that the flags name, each with an empty store.

Raft says nothing of its first configuration. Were each empty node to start with the one of its
flags, a majority of nodes that lost their disks would be a new cluster beside the memory of the
others. So the first configuration is agreed on, and by all:

    every founder       tells the first one that it is there, and which store it has
    the first founder   when all are there: writes the founding, a configuration that names their
                        stores, as entry 1 of term 1, and offers it to the others
    every founder       writes it too, and says so
    the first founder   when all disks have it: stands for election, in term 2 or later

From then on each disk remembers that there is a cluster. A node that comes without the founding has
lost its disk, and whoever has it listens to no other store. Nobody else stands for election before
a leader or a candidate was heard: until then it is not known whether all have the founding.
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
    """Tells the others how far this node is: when that is news, and again in case it was lost."""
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
    founders = state.founders
    if founders is None or state.me != founders.first or message.sender not in founders.others:
        return
    if message.member.node_id == message.sender and message.member.store_id:
        founders.present[message.sender] = (state.now_ms, message)
        _lead(state, founders)


def on_founding(state: State, message: Founding) -> None:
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
        return  # this store is newer than the one that was to take part
    if configuration.voters == founders.all:
        _write(state, configuration, message.founding)


def _lead(state: State, founders: Founders) -> None:
    """What the first founder does next, as far as the others let it."""
    since_ms = state.now_ms - state.config.election_timeout_ms
    present = [message for heard_ms, message in founders.present.values() if heard_ms >= since_ms]
    if not state.log.last_index:
        if len(present) == len(founders.others) and not any(one.founding for one in present):
            members = sorted(
                (founders.me, *(one.member for one in present)), key=lambda one: one.node_id
            )
            names = [member.name for member in members if member.name]
            if len(set(names)) < len(names):
                return  # they refuse each other, and say why; the flags can still be corrected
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
    """The founding, once it is on this node's disk; else empty."""
    log = state.log
    return log.entries[0].payload if log.entries and log.durable_index >= INDEX else b""
