"""Step-by-step tests of replication rules that random simulations rarely exercise.

`message_queue.core.messages` defines the terms, such as epoch, seal and put, and the fields of the
messages that the tests construct.
"""

from collections.abc import Iterable

from message_queue.core.messages import (
    MAX_NODES,
    Ack,
    Append,
    AppendRecord,
    AppendReply,
    Copies,
    Copy,
    EpochRecord,
    Heartbeat,
    HeartbeatReply,
    LogRecord,
    PeerMessage,
    PreVote,
    PreVoteReply,
    Pull,
    Put,
    Puts,
    RecoveryReply,
    RecoveryRequest,
    Refusal,
    ReplicaStatus,
    RequestVote,
    Seal,
    SealRecord,
    Summary,
    Vote,
    WithdrawRecord,
    put_entry,
)
from message_queue.core.replication import (
    NEVER_MS,
    AckDraft,
    Effects,
    PartitionState,
    ReplicationConfig,
    Replicator,
    RunDraft,
)
from message_queue.core.sequence_sets import SequenceSet
from queue_support.replication_invariants import bodies_of

PARTITION = 0
EPOCH_A, EPOCH_C = MAX_NODES, MAX_NODES + 2
"""Epochs that belong to nodes 0 and 2. The node under test is node 1."""
LINEAGE = 77


def summary(
    sealed: int = EPOCH_A,
    context: tuple[tuple[int, int, int], ...] = (),
    held: tuple[tuple[int, int, int], ...] = (),
) -> Summary:
    return Summary(sealed, LINEAGE, context, SequenceSet(held).chunks(), ())


def voter_state(*records: LogRecord) -> PartitionState:
    """Return the state of a voter that sealed epoch A and then applied `records`."""
    state = PartitionState(PARTITION)
    state.apply(EpochRecord(PARTITION, EPOCH_A, 1))
    state.apply(SealRecord(PARTITION, EPOCH_A, 1, summary()))
    for record in records:
        state.apply(record)
    return state


class Harness:
    """One node under test. The test plays the role of its peers."""

    def __init__(
        self,
        state: PartitionState | None = None,
        *,
        node: int = 1,
        now_ms: int = 1_000,
        fresh: bool = False,
        majority_bootstrap_ms: int = NEVER_MS,
    ) -> None:
        self.now_ms = now_ms
        self.core = Replicator(
            ReplicationConfig(
                node=node,
                nodes=3,
                incarnation=10,
                preference=((0, 1, 2),),
                seed=1,
                fresh=fresh,
                majority_bootstrap_ms=majority_bootstrap_ms,
            ),
            {} if state is None else {PARTITION: state},
            0,
            now_ms,
        )
        self.last_effects = Effects()

    def receive(self, sender: int, *messages: PeerMessage, incarnation: int = 5) -> Effects:
        return self.record(self.core.receive_all(sender, incarnation, messages, self.now_ms))

    def record(self, effects: Effects) -> Effects:
        self.last_effects = effects
        return effects

    def sync(self) -> Effects:
        """Report every persisted batch as durable."""
        return self.record(self.core.on_durable(self.core._step.batch, self.now_ms))

    def advance(self, ms: int) -> Effects:
        self.now_ms += ms
        return self.record(self.core.tick(self.now_ms))

    def sent(self, message_type: type[PeerMessage], to: int | None = None) -> list[PeerMessage]:
        """Return the messages of a type that the last step sent, optionally to only one peer."""
        return [
            message
            for peer, message in self.last_effects.send
            if isinstance(message, message_type) and to in (None, peer)
        ]

    def wait_for_pre_vote(self) -> int:
        """Advance time until the node sends a pre-vote, and return the elapsed milliseconds."""
        started_ms = self.now_ms
        while not any(isinstance(message, PreVote) for _, message in self.advance(25).send):
            assert self.now_ms - started_ms < 5_000
        return self.now_ms - started_ms

    def win_election(self) -> int:
        """Win an election and sync the seal only on this node. Return the new epoch."""
        self.wait_for_pre_vote()
        for peer in (0, 2):
            self.receive(peer, PreVoteReply(PARTITION, EPOCH_A, True, EPOCH_A, ReplicaStatus.VOTER))
        self.sync()
        epoch = 2 * MAX_NODES + 1
        self.receive(0, Vote(PARTITION, epoch, ReplicaStatus.VOTER, summary()))
        self.sync()
        return epoch

    def become_leader(self) -> None:
        """Win an election and get a majority for the seal, so that the node serves."""
        epoch = self.win_election()
        self.receive(0, AppendReply(PARTITION, epoch, 0, False))
        assert [notice.epoch for notice in self.last_effects.acquired] == [epoch]
        self.epoch = epoch


def record_types(effects: Effects) -> Iterable[str]:
    return [type(record).__name__ for record in effects.persist]


def test_vote_is_sent_only_when_durable() -> None:
    harness = Harness(voter_state())
    harness.advance(700)
    effects = harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1))
    assert record_types(effects) == ["EpochRecord"]
    assert not harness.sent(Vote)
    harness.sync()
    assert [vote.epoch for vote in harness.sent(Vote, 2)] == [EPOCH_C]


def test_restarted_replica_honors_possible_earlier_lease() -> None:
    harness = Harness(voter_state())
    harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1))
    assert harness.sent(Refusal), "the leader of epoch A may still be serving"
    harness.advance(600)
    harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 2))
    assert record_types(harness.last_effects) == ["EpochRecord"]


def test_heartbeat_without_the_partition_ends_the_lease() -> None:
    harness = Harness(voter_state())
    harness.receive(0, Heartbeat(1, 9, 0, (), ()))
    harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1))
    assert harness.sent(Refusal), "the heartbeat was for an earlier incarnation of this node"
    harness.receive(0, Heartbeat(2, 10, 0, (), ()))
    harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1))
    assert record_types(harness.last_effects) == ["EpochRecord"]


def test_new_peer_gets_an_immediate_heartbeat() -> None:
    harness = Harness(voter_state())
    harness.record(harness.core.on_peer_connected(0, harness.now_ms))
    assert [heartbeat.peer_incarnation for heartbeat in harness.sent(Heartbeat, 0)] == [0], (
        "the peer's incarnation is not known yet"
    )
    assert not harness.sent(Heartbeat, 2)
    harness.receive(0, Heartbeat(1, 9, 0, (), ()), incarnation=5)
    assert [heartbeat.peer_incarnation for heartbeat in harness.sent(Heartbeat, 0)] == [5], (
        "the reply does not wait for the next round"
    )
    harness.receive(0, Heartbeat(2, 10, 0, (), ()), incarnation=5)
    assert not harness.sent(Heartbeat)


def test_election_requests_are_resent_on_reconnect() -> None:
    harness = Harness(voter_state())
    harness.wait_for_pre_vote()
    harness.record(harness.core.on_peer_connected(0, harness.now_ms))
    assert [type(message) for message in harness.sent(PreVote, 0)] == [PreVote]
    assert not harness.sent(PreVote, 2)
    for peer in (0, 2):
        harness.receive(peer, PreVoteReply(PARTITION, EPOCH_A, True, EPOCH_A, ReplicaStatus.VOTER))
    harness.sync()
    harness.record(harness.core.on_peer_connected(2, harness.now_ms))
    (request,) = harness.sent(RequestVote)
    harness.receive(2, Vote(PARTITION, request.epoch, ReplicaStatus.VOTER, summary()))
    harness.record(harness.core.on_peer_connected(2, harness.now_ms))
    assert not harness.sent(RequestVote), "the peer has already voted"


def test_candidate_rejects_pre_votes_only_while_it_waits_for_votes() -> None:
    harness = Harness(voter_state())

    def grants_pre_vote() -> bool:
        harness.receive(2, PreVote(PARTITION, EPOCH_A))
        (reply,) = harness.sent(PreVoteReply)
        return reply.granted

    harness.wait_for_pre_vote()
    assert grants_pre_vote()
    harness.receive(0, PreVoteReply(PARTITION, EPOCH_A, True, EPOCH_A, ReplicaStatus.VOTER))
    assert not grants_pre_vote()
    harness.wait_for_pre_vote()  # The election times out, although the disk never syncs.
    assert grants_pre_vote()


def test_pre_votes_are_retried_eagerly_only_at_startup() -> None:
    harness = Harness(voter_state())
    harness.wait_for_pre_vote()
    for peer in (0, 2):
        harness.receive(peer, PreVoteReply(PARTITION, EPOCH_A, False, EPOCH_A, ReplicaStatus.VOTER))
    assert {to for to, message in harness.advance(50).send if isinstance(message, PreVote)} == {
        0,
        2,
    }
    harness.advance(3_000)
    harness.wait_for_pre_vote()
    assert not any(isinstance(message, PreVote) for _, message in harness.advance(50).send)


def test_new_leadership_is_announced_at_next_tick() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    announced = [
        message.leads for _, message in harness.advance(1).send if isinstance(message, Heartbeat)
    ]
    assert announced == [((PARTITION, harness.epoch),)] * 2


def test_renewed_lease_blocks_other_candidates() -> None:
    harness = Harness(voter_state())
    for beat in range(1, 20):
        harness.advance(100)
        harness.receive(0, Heartbeat(beat, 10, 0, ((PARTITION, EPOCH_A),), ()))
        assert not harness.sent(HeartbeatReply)[0].refused
    harness.advance(500)
    harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1))
    assert harness.sent(Refusal)


def test_lease_needs_a_durable_epoch() -> None:
    harness = Harness(voter_state())
    harness.receive(2, Heartbeat(1, 10, 0, ((PARTITION, EPOCH_C),), ()))
    assert harness.sent(HeartbeatReply)[0].refused, "the new epoch must be stored first"
    harness.receive(2, Heartbeat(2, 10, 0, ((PARTITION, EPOCH_C),), ()))
    assert harness.sent(HeartbeatReply)[0].refused, "not durable yet"
    harness.sync()
    harness.receive(2, Heartbeat(3, 10, 0, ((PARTITION, EPOCH_C),), ()))
    assert not harness.sent(HeartbeatReply)[0].refused


def test_older_epochs_are_rejected_after_a_vote() -> None:
    harness = Harness(voter_state())
    harness.advance(700)
    harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1))
    effects = harness.receive(0, Append(PARTITION, EPOCH_A, (Put(1, b"", b"x"),)))
    assert not effects.persist
    assert [refusal.current_epoch for refusal in harness.sent(Refusal, 0)] == [EPOCH_C]


def test_append_is_one_record_and_acknowledged_after_sync() -> None:
    harness = Harness(voter_state())
    entries = (Put(1, b"", b"x"), Put(2, b"", b"y"))
    effects = harness.receive(0, Append(PARTITION, EPOCH_A, entries))
    assert effects.persist == [AppendRecord(PARTITION, EPOCH_A, entries)]
    assert not harness.sent(AppendReply)
    harness.sync()
    assert harness.sent(AppendReply, 0) == [AppendReply(PARTITION, EPOCH_A, 2, False)]
    harness.receive(0, Append(PARTITION, EPOCH_A, entries))
    assert not harness.last_effects.persist, "a duplicate is acknowledged but not stored again"
    assert harness.sent(AppendReply, 0) == [AppendReply(PARTITION, EPOCH_A, 2, False)]


def test_only_a_prefix_is_acknowledged() -> None:
    harness = Harness(voter_state())
    harness.receive(0, Append(PARTITION, EPOCH_A, (Put(3, b"", b"x"),)))
    harness.sync()
    assert harness.sent(AppendReply, 0) == [AppendReply(PARTITION, EPOCH_A, 0, True)]


def test_leader_serves_only_while_its_lease_is_valid() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    assert harness.core.may_serve(PARTITION, harness.now_ms)
    # The leader stops 60 ms before the end of its 600 ms lease, to allow for clock drift.
    assert not harness.core.may_serve(PARTITION, harness.now_ms + 541)
    batch = (PARTITION, (RunDraft(b"", (b"x",)),))
    assert harness.core.propose_all([batch], harness.now_ms + 541)[0] == [0]


def test_leadership_acquired_and_lost_in_one_step_is_not_reported() -> None:
    harness = Harness(voter_state())
    epoch = harness.win_election()
    later_seal = Seal(PARTITION, 3 * MAX_NODES, 1, summary(3 * MAX_NODES))
    effects = harness.receive(0, AppendReply(PARTITION, epoch, 0, False), later_seal)
    assert (effects.acquired, effects.lost) == ([], [])
    assert not harness.core.may_serve(PARTITION, harness.now_ms)


def test_leader_does_not_serve_before_majority_has_seal() -> None:
    harness = Harness(voter_state())
    harness.win_election()
    assert not harness.last_effects.acquired
    assert not harness.core.may_serve(PARTITION, harness.now_ms)


def test_commit_needs_a_majority_of_durable_copies() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    [first_seq], effects = harness.core.propose_all(
        [(PARTITION, (RunDraft(b"", (b"x",)), AckDraft(((EPOCH_A, 1, 1),))))], harness.now_ms
    )
    assert first_seq
    assert (harness.core.epoch(PARTITION), first_seq) == (harness.epoch, 1)
    assert [to for to, message in effects.send if isinstance(message, Append)] == [0]
    assert not harness.receive(0, AppendReply(PARTITION, harness.epoch, 2, False)).committed, (
        "the leader's copy is not durable yet"
    )
    assert [commit.upto for commit in harness.sync().committed] == [2]


def test_unneeded_follower_is_spare_under_load() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    harness.receive(2, AppendReply(PARTITION, harness.epoch, 0, False))

    def propose_and_get_spare() -> list[int]:
        [first_seq], effects = harness.core.propose_all(
            [(PARTITION, (RunDraft(b"", (b"x",)),))], harness.now_ms
        )
        assert first_seq
        assert [to for to, _ in effects.send] == [0, 2], "both followers still get it"
        return list(effects.spare)

    def commit_with(*peers: int, upto: int) -> None:
        for peer in peers:
            harness.receive(peer, AppendReply(PARTITION, harness.epoch, upto, False))
        harness.sync()

    assert propose_and_get_spare() == []
    commit_with(0, upto=1)
    assert propose_and_get_spare() == [2]
    commit_with(2, upto=2)  # Now follower 0 is the slow one.
    assert propose_and_get_spare() == [0]
    commit_with(0, 2, upto=3)  # Now the leader's own disk is the slow one.
    assert propose_and_get_spare() == []
    commit_with(0, upto=4)
    harness.now_ms += 10
    assert propose_and_get_spare() == [], "no follower is spare when the leader is idle"


def test_append_is_committed_once_a_majority_has_its_last_record() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    [first_seq], effects = harness.core.propose_all(
        [(PARTITION, (RunDraft(b"", (b"a", b"b")),))], harness.now_ms
    )
    assert first_seq
    append = effects.send[0][1]
    assert isinstance(append, Append)
    harness.sync()
    for upto in (1, 2):
        assert not harness.core.is_committed(append)
        harness.receive(0, AppendReply(PARTITION, harness.epoch, upto, False))
        harness.sync()
    assert harness.core.is_committed(append)
    assert not harness.core.is_committed(Append(PARTITION, harness.epoch - 1, append.entries))


def test_run_is_one_entry_with_one_seq_per_put() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    drafts = (
        RunDraft(b"m", (b"a", b"b", b"")),
        AckDraft(((harness.epoch, 1, 1),)),
        RunDraft(b"n", (b"c",)),
        RunDraft(b"m", (b"d", b"e")),
    )
    [first_seq], effects = harness.core.propose_all([(PARTITION, drafts)], harness.now_ms)
    assert first_seq
    (append,) = [message for _, message in effects.send if isinstance(message, Append)]
    first, ack, single, last = append.entries
    assert isinstance(first, Puts)
    assert isinstance(last, Puts)
    assert (first.seq, bodies_of(first)) == (1, [b"a", b"b", b""])
    assert ack == Ack(4, ((harness.epoch, 1, 1),))
    assert single == Put(5, b"n", b"c")
    assert (last.seq, bodies_of(last)) == (6, [b"d", b"e"])
    harness.sync()
    assert [
        commit.upto
        for commit in harness.receive(0, AppendReply(PARTITION, harness.epoch, 5, False)).committed
    ] == [5]
    assert [
        commit.upto
        for commit in harness.receive(0, AppendReply(PARTITION, harness.epoch, 7, False)).committed
    ] == [7]
    batch = (PARTITION, (RunDraft(b"", (b"x",)),))
    assert harness.core.propose_all([batch], harness.now_ms)[0] == [8]


def test_run_is_stored_although_its_first_put_was_acked() -> None:
    harness = Harness(voter_state(AppendRecord(PARTITION, EPOCH_A, (Ack(4, ((EPOCH_A, 1, 1),)),))))
    run = put_entry(1, b"", [b"a", b"b", b"c"])
    effects = harness.receive(0, Append(PARTITION, EPOCH_A, (run,)))
    assert effects.persist == [AppendRecord(PARTITION, EPOCH_A, (run,))]
    assert harness.core.state(PARTITION).held.spans() == ((EPOCH_A, 2, 3),)
    assert [message for _, message in harness.sync().send] == [
        AppendReply(PARTITION, EPOCH_A, 4, False)
    ]


def test_acknowledgment_beyond_the_log_is_ignored() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    assert not harness.receive(0, AppendReply(PARTITION, harness.epoch, 99, False)).committed


def test_empty_node_and_one_voter_start_no_election() -> None:
    harness = Harness(fresh=True)
    harness.advance(5_000)
    harness.wait_for_pre_vote()
    harness.receive(0, PreVoteReply(PARTITION, 0, True, EPOCH_A, ReplicaStatus.VOTER))
    assert not harness.last_effects.persist, "one voter and an empty node are not a majority"


def test_two_empty_nodes_do_not_bootstrap() -> None:
    harness = Harness(fresh=True)
    for _ in range(3):
        harness.advance(60_000)
        harness.wait_for_pre_vote()
        harness.receive(0, PreVoteReply(PARTITION, 0, True, 0, ReplicaStatus.EMPTY))
        assert not harness.last_effects.persist


def test_majority_bootstrap_waits_for_timeout() -> None:
    harness = Harness(fresh=True, majority_bootstrap_ms=3_000)
    harness.wait_for_pre_vote()
    harness.receive(0, PreVoteReply(PARTITION, 0, True, 0, ReplicaStatus.EMPTY))
    assert not harness.last_effects.persist
    harness.advance(3_000)
    harness.wait_for_pre_vote()
    harness.receive(0, PreVoteReply(PARTITION, 0, True, 0, ReplicaStatus.EMPTY))
    assert record_types(harness.last_effects) == ["EpochRecord"]
    assert all(request.unanimous for request in harness.sent(RequestVote))


def test_empty_node_known_to_peers_does_not_bootstrap() -> None:
    harness = Harness(fresh=True)
    harness.receive(0, Heartbeat(1, 3, 0, (), ()))
    assert harness.core.state(PARTITION).status is ReplicaStatus.RECOVERING
    harness.advance(3_000)
    harness.wait_for_pre_vote()
    harness.receive(0, PreVoteReply(PARTITION, 0, True, 0, ReplicaStatus.EMPTY))
    assert not harness.last_effects.persist


def test_wiped_node_needs_confirmers() -> None:
    harness = Harness(fresh=True)
    seal = Seal(PARTITION, EPOCH_A, 1, summary(EPOCH_A, ((EPOCH_A, 1, 1),), ((EPOCH_A, 1, 1),)))
    harness.receive(0, seal)
    assert harness.sent(Pull, 0) == [Pull(PARTITION, EPOCH_A, ((EPOCH_A, 1, 1),))]
    requests = harness.sent(RecoveryRequest)
    assert len(requests) == 2
    nonce = requests[0].nonce
    harness.receive(0, Copies(PARTITION, EPOCH_A, (Copy(EPOCH_A, 1, b"", b"x"),), ()))
    assert record_types(harness.last_effects) == ["CopyRecord"]
    harness.receive(0, RecoveryReply(PARTITION, nonce, EPOCH_A, ReplicaStatus.VOTER))
    assert not harness.last_effects.persist, "one confirmer is not enough"
    harness.receive(2, RecoveryReply(PARTITION, nonce, EPOCH_A, ReplicaStatus.VOTER))
    assert record_types(harness.last_effects) == ["SealRecord"]
    assert not harness.sent(AppendReply)
    harness.sync()
    assert harness.sent(AppendReply, 0) == [AppendReply(PARTITION, EPOCH_A, 1, False)]


def test_pull_gets_one_reply_although_some_puts_are_gone() -> None:
    harness = Harness(voter_state(AppendRecord(PARTITION, EPOCH_A, (Put(1, b"", b"x"),))))
    (read,) = harness.receive(2, Pull(PARTITION, EPOCH_A, ((EPOCH_A, 1, 5),))).reads
    assert not harness.sent(Copies)
    found = (Copy(EPOCH_A, 1, b"", b"x"),)
    harness.record(harness.core.on_bodies_read(read, found, (), harness.now_ms))
    assert harness.sent(Copies, 2) == [Copies(PARTITION, EPOCH_A, found, ((EPOCH_A, 2, 5),))]


def test_duplicate_page_causes_no_further_pull() -> None:
    harness = Harness(fresh=True)
    spans = ((EPOCH_A, 1, 3),)
    harness.receive(0, Seal(PARTITION, EPOCH_A, 1, summary(EPOCH_A, spans, spans)))
    page = Copies(PARTITION, EPOCH_A, (Copy(EPOCH_A, 2, b"", b"x"),), ((EPOCH_A, 1, 1),))
    harness.receive(0, page)
    assert harness.sent(Pull, 0) == [Pull(PARTITION, EPOCH_A, ((EPOCH_A, 3, 3),))]
    harness.receive(0, page)
    assert not harness.sent(Pull)


def test_later_seal_only_removes_acked_puts_from_a_catch_up() -> None:
    def seal(last: int, first_held: int) -> Seal:
        context, held = ((EPOCH_A, 1, last),), ((EPOCH_A, first_held, last),)
        return Seal(PARTITION, EPOCH_A, 1, summary(EPOCH_A, context, held))

    harness = Harness(fresh=True)
    harness.receive(0, seal(last=4, first_held=1))
    for other in (seal(last=9, first_held=2), seal(last=2, first_held=1)):  # One arrives late.
        harness.receive(0, other)
        assert not harness.sent(Pull)
    harness.receive(0, Copies(PARTITION, EPOCH_A, (Copy(EPOCH_A, 2, b"", b"x"),), ()))
    assert harness.sent(Pull, 0) == [Pull(PARTITION, EPOCH_A, ((EPOCH_A, 3, 4),))]


def test_catch_up_ends_if_appends_bring_the_follower_up_to_date() -> None:
    harness = Harness(voter_state())
    spans = ((EPOCH_A, 1, 1),)
    harness.receive(0, Seal(PARTITION, EPOCH_A, 1, summary(EPOCH_A, spans, spans)))
    harness.receive(0, Copies(PARTITION, EPOCH_A, (), spans))
    assert harness.core.find_lagging()
    harness.receive(0, Append(PARTITION, EPOCH_A, (Put(1, b"", b"x"), Ack(2, spans))))
    harness.advance(50)
    assert not harness.core.find_lagging()
    assert not harness.core.state(PARTITION).held


def test_confirmer_with_higher_epoch_aborts_catch_up() -> None:
    harness = Harness(fresh=True)
    harness.receive(0, Seal(PARTITION, EPOCH_A, 1, summary()))
    nonce = harness.sent(RecoveryRequest)[0].nonce
    harness.receive(0, RecoveryReply(PARTITION, nonce, EPOCH_A, ReplicaStatus.VOTER))
    harness.receive(2, RecoveryReply(PARTITION, nonce, EPOCH_C, ReplicaStatus.VOTER))
    assert not harness.last_effects.persist
    assert harness.core.state(PARTITION).status is not ReplicaStatus.VOTER


def test_earlier_incarnation_of_peer_is_ignored() -> None:
    harness = Harness(voter_state())
    harness.advance(700)
    harness.receive(2, incarnation=6)
    effects = harness.receive(2, RequestVote(PARTITION, EPOCH_C, 1, False, 1), incarnation=5)
    assert not effects.persist
    assert not effects.send


def test_old_record_outside_the_seal_is_void() -> None:
    harness = Harness(voter_state(AppendRecord(PARTITION, EPOCH_A, (Put(1, b"", b"refused"),))))
    effects = harness.receive(2, Seal(PARTITION, EPOCH_C, 1, summary(EPOCH_C)))
    assert effects.forget == [(PARTITION, ((EPOCH_A, 1, 1),))]
    assert not harness.core.state(PARTITION).held


def test_seal_removes_message_acked_while_replica_was_down() -> None:
    """The replica holds the put but missed its ack and the election. No tombstone exists."""
    harness = Harness(voter_state(AppendRecord(PARTITION, EPOCH_A, (Put(1, b"", b"x"),))))
    harness.receive(2, Seal(PARTITION, EPOCH_C, 1, summary(EPOCH_C, ((EPOCH_A, 1, 2),), ())))
    assert not harness.core.state(PARTITION).held
    harness.sync()
    assert harness.sent(AppendReply, 2)


def test_seal_with_different_lineage_is_rejected() -> None:
    harness = Harness(voter_state())
    foreign_summary = Summary(EPOCH_C, LINEAGE + 1, (), (), ())
    effects = harness.receive(2, Seal(PARTITION, EPOCH_C, 1, foreign_summary))
    assert [event.name for event in effects.events] == ["origin_conflict"]
    assert not effects.persist


def test_damage_withdraws_replica_and_ends_leadership() -> None:
    harness = Harness(voter_state())
    harness.become_leader()
    effects = harness.record(harness.core.on_damage(PARTITION, ((EPOCH_A, 1, 1),), harness.now_ms))
    assert effects.persist == [WithdrawRecord(PARTITION, ((EPOCH_A, 1, 1),))]
    assert [lost.clean for lost in effects.lost] == [False]
    assert harness.core.state(PARTITION).status is ReplicaStatus.RECOVERING


def test_invalid_messages_change_nothing() -> None:
    huge = 2**53
    for message in (
        RequestVote(PARTITION, EPOCH_A, 1, False, 1),  # The epoch is not the sender's.
        Append(PARTITION, EPOCH_C, (Put(1, b"", b""), Put(1, b"", b""))),
        Append(PARTITION, EPOCH_C, ()),
        Append(PARTITION, EPOCH_C, (Ack(1, ((EPOCH_C, 5, 3),)),)),
        Append(PARTITION, EPOCH_C, (Ack(2, ((huge, 1, 1),)),)),
        # The seals below hold puts that their context does not cover, or are malformed.
        Seal(PARTITION, EPOCH_C, 1, summary(EPOCH_C, (), ((EPOCH_A, 1, 1),))),
        Seal(PARTITION, EPOCH_C, 1, Summary(EPOCH_C, LINEAGE, (), ((EPOCH_A, 2**43, b"\1"),), ())),
        Seal(
            PARTITION,
            EPOCH_C,
            1,
            Summary(EPOCH_C, LINEAGE, ((EPOCH_A, 1, huge),), ((64, 0, b"\1"),), ()),
        ),
        Seal(
            PARTITION,
            EPOCH_C,
            1,
            Summary(EPOCH_C, LINEAGE, ((EPOCH_A, 1, huge),), ((64, 0, b"\0"),), ()),
        ),
        Heartbeat(1, 10, 0, ((PARTITION, EPOCH_A),), ()),
        AppendReply(PARTITION, EPOCH_C, 1, False),
        Vote(PARTITION, EPOCH_C, ReplicaStatus.VOTER, summary()),
        Copies(PARTITION, EPOCH_C, (Copy(EPOCH_A, 1, b"", b""),), ()),
    ):
        harness = Harness(voter_state())
        harness.advance(700)
        effects = harness.receive(2, message)
        assert not effects.persist, message
        assert not effects.acquired, message


def test_silent_leader_is_replaced_within_two_seconds() -> None:
    """The election starts after the election timeout, or at lease expiry after a disconnect."""
    harness = Harness(voter_state())
    harness.receive(0, Heartbeat(1, 10, 0, ((PARTITION, EPOCH_A),), ()))
    assert 900 <= harness.wait_for_pre_vote() < 1_500
    harness = Harness(voter_state())
    harness.receive(0, Heartbeat(1, 10, 0, ((PARTITION, EPOCH_A),), ()))
    harness.core.on_peer_disconnected(0, harness.now_ms)
    assert 600 <= harness.wait_for_pre_vote() < 750


def test_peer_knowing_a_later_incarnation_is_reported_once() -> None:
    harness = Harness(fresh=True)
    effects = harness.receive(0, Heartbeat(1, 99, 0, (), ()))
    assert [event.name for event in effects.events] == ["outlived"]
    assert not harness.receive(0, Heartbeat(2, 99, 0, (), ())).events


def test_unknown_ring_version_does_not_block_elections() -> None:
    """A candidate used this ring version and lost its disk before it shared the ring itself."""
    harness = Harness(voter_state(EpochRecord(PARTITION, EPOCH_C, 4)))
    harness.advance(600)
    harness.wait_for_pre_vote()
    harness.receive(0, PreVoteReply(PARTITION, EPOCH_A, True, EPOCH_C, ReplicaStatus.VOTER))
    assert {message.ring for message in harness.sent(RequestVote)} == {4}, (
        "replicas reject lower versions"
    )
    (record,) = harness.last_effects.persist
    assert isinstance(record, EpochRecord)
    assert record.ring == 4
    harness.sync()
    harness.receive(0, Vote(PARTITION, record.epoch, ReplicaStatus.VOTER, summary()))
    assert {message.ring for message in harness.sent(Seal)} == {4}
