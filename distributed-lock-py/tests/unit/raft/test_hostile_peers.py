"""Tests that invalid peer messages neither crash the core nor violate its invariants."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lock_manager.core.raft import (
    AppendEntries,
    AppendReply,
    EntryKind,
    HardState,
    InstallSnapshot,
    InvalidMessage,
    LogEntry,
    Member,
    Message,
    PeerLostEntries,
    RequestVote,
    RestoredState,
    Snapshot,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from lock_manager.core.raft.membership import encode_configuration
from lock_support.raft_invariants import DiskImage, RaftChecker
from lock_support.single_core import MEMBERS, make_core, make_leader, settle

pytestmark = pytest.mark.full


def test_committed_entries_are_never_overwritten() -> None:
    core = make_core(2)
    committed_append = AppendEntries(
        sender=1,
        to=2,
        term=1,
        prev_index=0,
        prev_term=0,
        entries=(LogEntry(1, 1, EntryKind.COMMAND, b"x"),),
        commit=1,
    )
    core.step(committed_append, 1)
    settle(core)
    conflicting_append = AppendEntries(
        sender=3,
        to=2,
        term=2,
        prev_index=0,
        prev_term=0,
        entries=(LogEntry(1, 2, EntryKind.COMMAND, b"y"),),
    )
    core.step(conflicting_append, 2)
    notifications = [
        notification for effects in settle(core) for notification in effects.notifications
    ]
    assert any(isinstance(notification, InvalidMessage) for notification in notifications)
    assert core.entry_term(1) == 1


@pytest.mark.parametrize(
    "entries",
    [
        (LogEntry(2, 1, EntryKind.COMMAND, b""),),  # A gap.
        (LogEntry(1, 9, EntryKind.COMMAND, b""),),  # A term above the sender's.
        # Decreasing terms.
        (LogEntry(1, 2, EntryKind.COMMAND, b""), LogEntry(2, 1, EntryKind.COMMAND, b"")),
        (LogEntry(1, 2, EntryKind.CONFIGURATION, b"\xc1"),),  # An undecodable configuration.
    ],
)
def test_malformed_entries_are_ignored(entries: tuple[LogEntry, ...]) -> None:
    core = make_core(2)
    core.step(AppendEntries(sender=1, to=2, term=2, prev_index=0, prev_term=0, entries=entries), 1)
    notifications = [
        notification for effects in settle(core) for notification in effects.notifications
    ]
    assert any(isinstance(notification, InvalidMessage) for notification in notifications)
    assert core.last_index == 0


small_ints = st.integers(0, 6)
terms = st.integers(0, 4)
peers = st.sampled_from([1, 2, 3, 4])
entry_lists = st.lists(
    st.builds(
        LogEntry,
        index=small_ints,
        term=terms,
        kind=st.sampled_from(list(EntryKind)),
        payload=st.sampled_from([b"", b"x", encode_configuration(MEMBERS)]),
    ),
    max_size=4,
).map(tuple)
messages = st.one_of(
    st.builds(
        RequestVote,
        sender=peers,
        to=peers,
        term=terms,
        last_index=small_ints,
        last_term=terms,
        pre_vote=st.booleans(),
        transfer=st.booleans(),
    ),
    st.builds(
        VoteReply,
        sender=peers,
        to=peers,
        term=terms,
        granted=st.booleans(),
        pre_vote=st.booleans(),
    ),
    st.builds(
        AppendEntries,
        sender=peers,
        to=peers,
        term=terms,
        prev_index=small_ints,
        prev_term=terms,
        entries=entry_lists,
        commit=small_ints,
        read_round=small_ints,
        stamp_ms=small_ints,
    ),
    st.builds(
        AppendReply,
        sender=peers,
        to=peers,
        term=terms,
        success=st.booleans(),
        match_index=small_ints,
        prev_index=small_ints,
        hint_index=small_ints,
        hint_term=terms,
        read_round=small_ints,
    ),
    st.builds(
        InstallSnapshot,
        sender=peers,
        to=peers,
        term=terms,
        index=small_ints,
        index_term=terms,
        configuration=st.just(MEMBERS),
        offset=small_ints,
        data=st.binary(max_size=3),
        total_bytes=small_ints,
    ),
    st.builds(
        SnapshotReply, sender=peers, to=peers, term=terms, index=small_ints, next_offset=small_ints
    ),
    st.builds(TimeoutNow, sender=peers, to=peers, term=terms),
)
local_calls = st.sampled_from(["campaign", "tick", "propose", "read", "transfer", "add", "remove"])


@settings(max_examples=400, deadline=None)
@given(st.lists(st.one_of(messages, local_calls), max_size=40), st.booleans())
def test_arbitrary_messages_preserve_local_invariants(
    sequence: list[Message | str], as_leader: bool
) -> None:
    core = make_leader() if as_leader else make_core(1)
    checker = RaftChecker(contents=False)
    disk = DiskImage(
        RestoredState(
            hard_state=HardState(core.term, core.state.voted_for),
            snapshot=Snapshot(),
            entries=tuple(core.state.log.entries),
        )
    )
    checker.on_start(1, disk)
    # The peers may send false claims, so only this node's own invariants can be checked.
    checker._check_commit = lambda *_: None  # type: ignore[method-assign]
    checker._check_matching = lambda *_: None  # type: ignore[method-assign]
    now = 0
    for step in sequence:
        now += 60
        match step:
            case "campaign":
                core.campaign(now)
            case "tick":
                core.tick(now)
            case "propose":
                core.propose([b"p"])
            case "read":
                core.read_index(now)
            case "transfer":
                core.transfer(2, now)
            case "add":
                core.add(Member(node_id=4))
            case "remove":
                core.remove(3)
            case str():
                raise AssertionError(step)
            case message:
                core.step(message, now)
        while core.has_effects:
            effects = core.drain()
            checker.on_drain(1, core, effects)
            if effects.persist is not None:
                checker.on_write(1, effects.persist)
                core.persisted(effects.persist.seq, now)


def test_peer_that_lost_entries_is_reported_and_not_probed_in_a_loop() -> None:
    core = make_leader()
    settle(core)
    core.propose([b"acknowledged and then lost"])
    settle(core)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=2), 1)
    core.peer_disconnected(2, 2)  # The peer restarts without the end of its log.
    core.propose([b"more"])
    settle(core)
    sent_count = 0
    for now in range(60, 700, 60):
        core.tick(now)
        for _ in range(3):
            effects = core.drain()
            sent_count += sum(1 for outgoing in effects.messages if outgoing.to == 2)
            for message in effects.messages:
                if message.to == 2:
                    assert isinstance(message, AppendEntries)
                    rejection = AppendReply(
                        sender=2, to=1, term=1, success=False, prev_index=message.prev_index
                    )
                    core.step(rejection, now)
                    reaction = core.drain()
                    assert PeerLostEntries(2, 2, 0) in reaction.notifications
                    assert not [outgoing for outgoing in reaction.messages if outgoing.to == 2]
                if message.to == 3:
                    reply = AppendReply(sender=3, to=1, term=1, success=True, match_index=2)
                    core.step(reply, now)
    assert 5 <= sent_count <= 20
