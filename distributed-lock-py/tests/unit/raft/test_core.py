"""Tests of `RaftCore` through its public interface: which effects it emits, and when."""

import random

import pytest

from lock_manager.core.raft import (
    Accepted,
    AppendEntries,
    AppendReply,
    Configuration,
    ConfigurationCommitted,
    EntryKind,
    HardState,
    InstallSnapshot,
    LogEntry,
    Member,
    RaftConfig,
    RaftCore,
    Rejected,
    RejectReason,
    RequestVote,
    RestoredState,
    Role,
    SteppedDown,
    VoteReply,
    WonElection,
)
from lock_manager.core.raft.membership import encode_configuration
from lock_support.single_core import MEMBERS, make_core, make_leader, settle

# Ordering and flow control


def test_vote_is_sent_only_after_it_is_durable() -> None:
    core = make_core(2)
    core.step(RequestVote(sender=1, to=2, term=3, last_index=0, last_term=0), 1)
    effects = core.drain()
    assert effects.messages == []
    assert effects.persist is not None
    assert effects.persist.hard_state == HardState(3, 1)
    core.persisted(effects.persist.seq, 2)
    assert core.drain().messages == [VoteReply(sender=2, to=1, term=3, granted=True)]


def test_deferred_vote_from_earlier_term_is_dropped() -> None:
    core = make_core(2)
    core.step(RequestVote(sender=1, to=2, term=3, last_index=0, last_term=0), 1)
    first = core.drain()
    core.step(RequestVote(sender=3, to=2, term=4, last_index=0, last_term=0), 1)
    second = core.drain()
    assert first.persist is not None
    assert second.persist is not None
    core.persisted(first.persist.seq, 2)
    assert core.drain().messages == []
    core.persisted(second.persist.seq, 2)
    assert core.drain().messages == [VoteReply(sender=2, to=3, term=4, granted=True)]


def test_one_acknowledgment_covers_all_durable_entries() -> None:
    core = make_core(2)
    for index in (1, 2, 3):
        entry = LogEntry(index, 1, EntryKind.COMMAND, b"x")
        append = AppendEntries(
            sender=1,
            to=2,
            term=1,
            prev_index=index - 1,
            prev_term=min(index - 1, 1),
            entries=(entry,),
        )
        core.step(append, 1)
    effects = core.drain()
    assert effects.messages == []
    assert effects.persist is not None
    assert len(effects.persist.entries) == 3
    core.persisted(effects.persist.seq, 1)
    assert [
        message.match_index for message in core.drain().messages if isinstance(message, AppendReply)
    ] == [3]


def test_heartbeat_reply_is_immediate_and_reports_only_durable_entries() -> None:
    core = make_core(2)
    entry = LogEntry(1, 1, EntryKind.COMMAND, b"x")
    core.step(AppendEntries(sender=1, to=2, term=1, prev_index=0, prev_term=0, entries=(entry,)), 1)
    effects = core.drain()
    core.step(AppendEntries(sender=1, to=2, term=1, prev_index=1, prev_term=1, read_round=5), 1)
    reply = core.drain().messages[0]
    assert isinstance(reply, AppendReply)
    assert (reply.success, reply.match_index, reply.read_round) == (True, 0, 5)
    assert effects.persist is not None
    core.persisted(effects.persist.seq, 1)
    durable_reply = core.drain().messages[0]
    assert isinstance(durable_reply, AppendReply)
    assert durable_reply.match_index == 1


def test_leader_replicates_during_fsync_and_counts_itself_afterward() -> None:
    core = make_leader()
    assert core.propose([b"a", b"b"]) == Accepted(1, 2, 3)
    effects = core.drain()
    assert {message.to for message in effects.messages if isinstance(message, AppendEntries)} >= {2}
    assert effects.persist is not None
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=3), 1)
    assert core.drain().committed == []
    core.persisted(effects.persist.seq, 1)
    assert [entry.payload for entry in core.drain().committed] == [b"a", b"b"]


def test_two_followers_commit_without_leaders_disk() -> None:
    core = make_leader()
    core.propose([b"a"])
    core.drain()
    for peer in (2, 3):
        core.step(AppendReply(sender=peer, to=1, term=1, success=True, match_index=2), 1)
    assert core.commit_index == 2


def test_drain_produces_one_write_and_one_message_per_peer() -> None:
    core = make_leader()
    core.step(AppendReply(sender=3, to=1, term=1, success=True, match_index=1), 0)
    settle(core)
    for _ in range(10):
        core.propose([b"x"] * 50)
    effects = core.drain()
    assert effects.persist is not None
    assert len(effects.persist.entries) == 500
    appends = [message for message in effects.messages if isinstance(message, AppendEntries)]
    assert sorted((message.to, len(message.entries)) for message in appends) == [(2, 500), (3, 500)]


def test_pipelining_stops_at_window_limit() -> None:
    core = make_leader(max_inflight_messages=3, max_message_entries=2)
    core.propose([b"x"] * 20)
    sent = [message for message in core.drain().messages if message.to == 2]
    assert [len(message.entries) for message in sent if isinstance(message, AppendEntries)] == [
        2,
        2,
        2,
    ]
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=3), 1)
    sent = [message for message in core.drain().messages if message.to == 2]
    assert [len(message.entries) for message in sent if isinstance(message, AppendEntries)] == [2]


def test_unresponsive_peer_is_sent_no_entries() -> None:
    core = make_leader()  # Node 3 has not replied to its first probe.
    for _ in range(20):
        core.propose([b"x" * 1000])
        messages = [message for message in core.drain().messages if message.to == 3]
        assert all(
            message.entries == () for message in messages if isinstance(message, AppendEntries)
        )
        assert len(messages) <= 2


def test_committed_entries_are_delivered_in_limited_batches() -> None:
    core = make_leader(max_apply_entries=10)
    core.propose([b"x"] * 25)
    core.drain()
    core.persisted(core.state.log.seq, 1)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=26), 1)
    sizes = []
    while core.has_effects:
        sizes.append(len(core.drain().committed))
    assert [size for size in sizes if size] == [10, 10, 5]


def test_removed_node_is_notified_of_commit_and_then_dropped() -> None:
    core = make_leader()
    core.step(AppendReply(sender=3, to=1, term=1, success=True, match_index=1), 0)
    settle(core)
    assert isinstance(core.remove(3), Accepted)
    settle(core)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=2), 0)
    sent = [message for effects in settle(core) for message in effects.messages if message.to == 3]
    assert [message.commit for message in sent if isinstance(message, AppendEntries)] == [2]
    core.step(AppendReply(sender=3, to=1, term=1, success=True, match_index=2), 0)
    settle(core)
    core.propose([b"x"])
    assert not [
        message for effects in settle(core) for message in effects.messages if message.to == 3
    ]
    assert {peer.node_id for peer in core.progress()} == {2}


@pytest.mark.parametrize(
    ("change", "argument", "reason"),
    [
        (RaftCore.add, Member(node_id=3), RejectReason.ALREADY_MEMBER),
        (RaftCore.update, Member(node_id=4, name="d"), RejectReason.UNKNOWN_MEMBER),
        (RaftCore.remove, 4, RejectReason.UNKNOWN_MEMBER),
    ],
)
def test_change_that_does_not_fit_the_members_is_rejected(change, argument, reason) -> None:
    core = make_leader()
    core.step(AppendReply(sender=3, to=1, term=1, success=True, match_index=1), 0)
    settle(core)
    assert change(core, argument) == Rejected(reason)
    assert core.configuration == MEMBERS
    assert core.drain().persist is None


def test_unresponsive_removed_node_is_dropped_after_timeout() -> None:
    core = make_leader()
    core.remove(3)
    settle(core)
    for now in range(50, 4_000, 50):
        core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=2), now)
        core.tick(now)
        settle(core)
    assert core.role is Role.LEADER
    assert {peer.node_id for peer in core.progress()} == {2}


# Rejections, timers and terms


def test_rejected_proposals_include_reason() -> None:
    assert make_core().propose([b"x"]) == Rejected(RejectReason.NOT_LEADER)
    core = make_leader(max_uncommitted_bytes=100)
    assert isinstance(core.propose([b"x" * 101]), Accepted)
    assert core.propose([b"x"]) == Rejected(RejectReason.OVERLOADED)
    settle(core)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=2), 1)
    assert isinstance(core.propose([b"x"]), Accepted)
    assert core.transfer(2, 1) is None
    assert core.propose([b"x"]) == Rejected(RejectReason.TRANSFERRING)


def test_paused_leader_does_not_count_pause_against_peers() -> None:
    core = make_leader()
    core.tick(10_000)  # The process was paused for ten seconds.
    assert core.role is Role.LEADER
    core.tick(10_299)
    core.tick(10_598)
    assert core.role is Role.LEADER
    core.tick(10_610)
    assert core.role is not Role.LEADER  # The peers have now been silent for two timeouts.
    assert any(isinstance(notification, SteppedDown) for notification in core.drain().notifications)


def test_leader_steps_down_sooner_when_connections_break() -> None:
    core = make_leader()
    core.peer_disconnected(2, 10)
    core.tick(250)
    core.tick(299)
    core.tick(310)
    assert core.role is Role.LEADER  # Node 3 may still be alive.
    core = make_leader()
    core.peer_disconnected(2, 10)
    core.peer_disconnected(3, 10)
    core.tick(250)
    assert core.role is Role.LEADER
    core.tick(310)
    assert core.role is not Role.LEADER


def test_transfer_probes_target_immediately() -> None:
    core = make_leader()
    settle(core)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=1), 1)
    core.propose([b"never delivered"])
    settle(core)
    assert core.transfer(2, 2) is None
    (probe,) = [message for message in core.drain().messages if message.to == 2]
    assert isinstance(probe, AppendEntries)
    assert (probe.prev_index, probe.entries) == (2, ())


def test_idle_leader_wakes_only_for_heartbeats() -> None:
    core = make_leader()
    start = core.next_deadline_ms
    wakeups = 0
    now = 0
    while now < start + 1_000:
        now = core.next_deadline_ms
        core.tick(now)
        core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=1), now)
        settle(core)
        wakeups += 1
    assert wakeups <= 25


def test_broken_leader_connection_triggers_early_election() -> None:
    core = make_core(2)
    core.step(AppendEntries(sender=1, to=2, term=1, prev_index=0, prev_term=0), 100)
    settle(core)
    assert core.next_deadline_ms >= 400
    core.peer_disconnected(3, 110)
    assert core.next_deadline_ms >= 400
    core.peer_disconnected(1, 110)
    assert core.next_deadline_ms <= 161


def test_single_node_elects_itself_and_commits() -> None:
    core = RaftCore(
        RaftConfig(node_id=1, bootstrap=Configuration((Member(node_id=1),))),
        RestoredState(),
        random.Random(1).randrange,
        0,
    )
    core.campaign(0)
    notifications = [
        notification for effects in settle(core) for notification in effects.notifications
    ]
    assert any(isinstance(notification, WonElection) for notification in notifications)
    core.propose([b"x"])
    assert [entry.payload for effects in settle(core) for entry in effects.committed] == [b"x"]
    core.read_index(9)
    assert [ready.read_id for effects in settle(core) for ready in effects.reads_ready] == [9]


def test_cluster_time_of_newer_leader_wins_even_if_lower() -> None:
    core = make_leader()
    core.advance_stamp(1_099)  # The leader is partitioned, so no follower learns this time.
    heartbeat = {"sender": 2, "to": 1, "prev_index": 1, "prev_term": 1}
    core.step(AppendEntries(term=2, stamp_ms=454, **heartbeat), 10)  # type: ignore[arg-type]
    assert core.state.stamp_ms == 454
    core.step(AppendEntries(term=2, stamp_ms=470, **heartbeat), 20)  # type: ignore[arg-type]
    core.step(AppendEntries(term=2, stamp_ms=460, **heartbeat), 30)  # type: ignore[arg-type]
    assert core.state.stamp_ms == 470  # Within one term, the highest value wins.
    chunk = InstallSnapshot(
        sender=3,
        to=1,
        term=3,
        index=5,
        index_term=2,
        configuration=MEMBERS,
        offset=0,
        data=b"s",
        total_bytes=9,
        stamp_ms=465,
    )
    core.step(chunk, 40)
    assert core.state.stamp_ms == 465


def test_reply_to_stale_append_does_not_echo_read_round() -> None:
    """A node leads terms 3 and 5, and its message from term 3 arrives late.

    This is a regression test for a failure that the simulation found.
    """
    core = make_core(2)
    core.step(AppendEntries(sender=1, to=2, term=5, prev_index=0, prev_term=0, read_round=1), 1)
    settle(core)
    core.step(AppendEntries(sender=1, to=2, term=3, prev_index=0, prev_term=0, read_round=10), 2)
    reply = core.drain().messages[0]
    assert isinstance(reply, AppendReply)
    assert (reply.term, reply.success, reply.read_round) == (5, False, 0)


def test_new_leader_serves_reads_only_after_committing_no_op() -> None:
    core = make_core()
    core.campaign(0)
    settle(core)
    core.step(VoteReply(sender=2, to=1, term=1, granted=True, pre_vote=True), 0)
    settle(core)
    core.step(VoteReply(sender=2, to=1, term=1, granted=True), 0)
    core.read_index(7)
    settle(core)
    assert core.role is Role.LEADER
    # The peer confirms the leadership but lacks the no-op, so the commit index is still unknown.
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=0, read_round=1), 1)
    assert not [ready for effects in settle(core) for ready in effects.reads_ready]
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=1), 2)
    settle(core)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=1, read_round=1), 3)
    assert [
        (ready.read_id, ready.index) for effects in settle(core) for ready in effects.reads_ready
    ] == [(7, 1)]


@pytest.mark.parametrize("old_store", ["", "old disk"])
def test_joining_node_is_not_removed_by_earlier_configuration(old_store: str) -> None:
    """The leader's snapshot predates this node, so it omits the node or lists its old store."""
    me = Member(node_id=3, name="node3", store_id="new disk")
    others = (Member(node_id=1), Member(node_id=2))
    old_configuration = Configuration(
        (*others, Member(node_id=3, store_id=old_store)) if old_store else others
    )
    core = RaftCore(
        RaftConfig(node_id=3, bootstrap=Configuration(), me=me), RestoredState(), int, 0
    )

    def commit_configuration(index: int, configuration: Configuration) -> list[bool]:
        payload = encode_configuration(configuration)
        entry = LogEntry(index, 4, EntryKind.CONFIGURATION, payload)
        core.step(
            AppendEntries(
                sender=1,
                to=3,
                term=4,
                prev_index=index - 1,
                prev_term=4,
                entries=(entry,),
                commit=index,
            ),
            0,
        )
        return included_flags()

    def included_flags() -> list[bool]:
        """Return `included` for each newly committed configuration. False means "removed"."""
        notifications = [
            notification for effects in settle(core) for notification in effects.notifications
        ]
        return [
            notification.included
            for notification in notifications
            if isinstance(notification, ConfigurationCommitted)
        ]

    snapshot = InstallSnapshot(
        sender=1,
        to=3,
        term=4,
        index=9,
        index_term=4,
        configuration=old_configuration,
        offset=0,
        data=b"",
        total_bytes=0,
    )
    core.step(snapshot, 0)
    assert included_flags() == [True]
    assert commit_configuration(10, Configuration(others)) == [True]
    assert commit_configuration(11, Configuration((*others, Member(node_id=3, voter=False)))) == [
        True
    ]
    # That learner may have been an earlier store of this node.
    assert commit_configuration(12, Configuration(others)) == [True]
    assert commit_configuration(13, Configuration((*others, core.state.config.me))) == [True]
    assert commit_configuration(14, Configuration(others)) == [False]
