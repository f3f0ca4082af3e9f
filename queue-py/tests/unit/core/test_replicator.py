"""Step-by-step tests of replication rules that random simulations rarely exercise."""

from __future__ import annotations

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
    bodies_of,
    put_entry,
)
from message_queue.core.replication import (
    NEVER_MS,
    Accepted,
    AckDraft,
    Effects,
    NotLeader,
    PartitionState,
    PutDraft,
    ReplicationConfig,
    Replicator,
    RunDraft,
)
from message_queue.core.sequence_sets import SequenceSet

P = 0
EPOCH_A, EPOCH_B, EPOCH_C = MAX_NODES, MAX_NODES + 1, MAX_NODES + 2
ORIGIN = 77


def summary(
    sealed: int = EPOCH_A,
    context: tuple[tuple[int, int, int], ...] = (),
    held: tuple[tuple[int, int, int], ...] = (),
) -> Summary:
    return Summary(sealed, ORIGIN, context, SequenceSet(held).chunks(), ())


def member(*records: LogRecord) -> PartitionState:
    """Return the state of a voter that sealed epoch A and then applied `records`."""
    state = PartitionState(P)
    state.apply(EpochRecord(P, EPOCH_A, 1))
    state.apply(SealRecord(P, EPOCH_A, 1, summary()))
    for record in records:
        state.apply(record)
    return state


class Bench:
    """One node under test. The test plays the role of its peers."""

    def __init__(
        self,
        state: PartitionState | None = None,
        *,
        node: int = 1,
        now_ms: int = 1_000,
        fresh: bool = False,
        founding_ms: int = NEVER_MS,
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
                majority_bootstrap_ms=founding_ms,
            ),
            {} if state is None else {P: state},
            0,
            now_ms,
        )
        self.last = Effects()

    def hear(self, sender: int, *messages: PeerMessage, incarnation: int = 5) -> Effects:
        return self.did(self.core.receive_all(sender, incarnation, messages, self.now_ms))

    def did(self, fx: Effects) -> Effects:
        self.last = fx
        return fx

    def synced(self) -> Effects:
        return self.did(self.core.durable(self.core._step.batch, self.now_ms))

    def later(self, ms: int) -> Effects:
        self.now_ms += ms
        return self.did(self.core.tick(self.now_ms))

    def sent(self, kind: type[PeerMessage], to: int | None = None) -> list[PeerMessage]:
        return [m for t, m in self.last.send if isinstance(m, kind) and to in (None, t)]

    def stand(self) -> int:
        """Advance time until the node sends a pre-vote, and return the elapsed milliseconds."""
        began = self.now_ms
        while not any(isinstance(m, PreVote) for _, m in self.later(25).send):
            assert self.now_ms - began < 5_000
        return self.now_ms - began

    def sealed_alone(self) -> int:
        """Win an election and sync the seal only on this node. Return the new epoch."""
        self.stand()
        for peer in (0, 2):
            self.hear(peer, PreVoteReply(P, EPOCH_A, True, EPOCH_A, ReplicaStatus.VOTER))
        self.synced()
        epoch = 2 * MAX_NODES + 1
        self.hear(0, Vote(P, epoch, ReplicaStatus.VOTER, summary()))
        self.synced()
        return epoch

    def elected(self) -> None:
        """Win an election and get a majority for the seal, so that the node serves."""
        epoch = self.sealed_alone()
        self.hear(0, AppendReply(P, epoch, 0, False))
        assert [g.epoch for g in self.last.acquired] == [epoch]
        self.epoch = epoch


def records(fx: Effects) -> Iterable[str]:
    return [type(record).__name__ for record in fx.persist]


def test_a_vote_is_durable_before_it_is_answered() -> None:
    bench = Bench(member())
    bench.later(700)
    fx = bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1))
    assert records(fx) == ["EpochRecord"]
    assert not bench.sent(Vote)
    bench.synced()
    assert [m.epoch for m in bench.sent(Vote, 2)] == [EPOCH_C]


def test_a_restarted_replica_keeps_the_lease_that_it_may_have_given() -> None:
    bench = Bench(member())
    bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1))
    assert bench.sent(Refusal), "the leader of epoch A may still be serving"
    bench.later(600)
    bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 2))
    assert records(bench.last) == ["EpochRecord"]


def test_the_leader_itself_ends_that_lease_by_naming_nothing() -> None:
    bench = Bench(member())
    bench.hear(0, Heartbeat(1, 9, 0, (), ()))
    bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1))
    assert bench.sent(Refusal), "the heartbeat was for an earlier incarnation of this node"
    bench.hear(0, Heartbeat(2, 10, 0, (), ()))
    bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1))
    assert records(bench.last) == ["EpochRecord"]


def test_a_peer_that_comes_is_greeted_at_once_by_the_name_of_its_life() -> None:
    bench = Bench(member())
    bench.did(bench.core.peer_connected(0, bench.now_ms))
    assert [b.peer_incarnation for b in bench.sent(Heartbeat, 0)] == [0], "not known yet"
    assert not bench.sent(Heartbeat, 2)
    bench.hear(0, Heartbeat(1, 9, 0, (), ()), incarnation=5)
    assert [b.peer_incarnation for b in bench.sent(Heartbeat, 0)] == [5], (
        "the reply does not wait for the next round"
    )
    bench.hear(0, Heartbeat(2, 10, 0, (), ()), incarnation=5)
    assert not bench.sent(Heartbeat)


def test_a_peer_whose_link_was_not_up_is_asked_again() -> None:
    bench = Bench(member())
    bench.stand()
    bench.did(bench.core.peer_connected(0, bench.now_ms))
    assert [type(m) for m in bench.sent(PreVote, 0)] == [PreVote]
    assert not bench.sent(PreVote, 2)
    for peer in (0, 2):
        bench.hear(peer, PreVoteReply(P, EPOCH_A, True, EPOCH_A, ReplicaStatus.VOTER))
    bench.synced()
    bench.did(bench.core.peer_connected(2, bench.now_ms))
    (request,) = bench.sent(RequestVote)
    bench.hear(2, Vote(P, request.epoch, ReplicaStatus.VOTER, summary()))
    bench.did(bench.core.peer_connected(2, bench.now_ms))
    assert not bench.sent(RequestVote), "the peer has already voted"


def test_who_refuses_while_all_are_starting_is_asked_again_soon() -> None:
    bench = Bench(member())
    bench.stand()
    for peer in (0, 2):
        bench.hear(peer, PreVoteReply(P, EPOCH_A, False, EPOCH_A, ReplicaStatus.VOTER))
    assert {to for to, m in bench.later(50).send if isinstance(m, PreVote)} == {0, 2}
    bench.later(3_000)
    bench.stand()
    assert not any(isinstance(m, PreVote) for _, m in bench.later(50).send)


def test_what_was_gained_is_told_at_the_next_tick() -> None:
    bench = Bench(member())
    bench.elected()
    told = [m.leads for _, m in bench.later(1).send if isinstance(m, Heartbeat)]
    assert told == [((P, bench.epoch),)] * 2


def test_a_lease_is_renewed_by_heartbeats_and_given_to_nobody_else() -> None:
    bench = Bench(member())
    for beat in range(1, 20):
        bench.later(100)
        bench.hear(0, Heartbeat(beat, 10, 0, ((P, EPOCH_A),), ()))
        assert not bench.sent(HeartbeatReply)[0].refused
    bench.later(500)
    bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1))
    assert bench.sent(Refusal)


def test_a_lease_needs_a_durable_epoch() -> None:
    bench = Bench(member())
    bench.hear(2, Heartbeat(1, 10, 0, ((P, EPOCH_C),), ()))
    assert bench.sent(HeartbeatReply)[0].refused, "the new epoch must be stored first"
    bench.hear(2, Heartbeat(2, 10, 0, ((P, EPOCH_C),), ()))
    assert bench.sent(HeartbeatReply)[0].refused, "not durable yet"
    bench.synced()
    bench.hear(2, Heartbeat(3, 10, 0, ((P, EPOCH_C),), ()))
    assert not bench.sent(HeartbeatReply)[0].refused


def test_older_epochs_are_refused_after_a_vote() -> None:
    bench = Bench(member())
    bench.later(700)
    bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1))
    fx = bench.hear(0, Append(P, EPOCH_A, (Put(1, b"", b"x"),)))
    assert not fx.persist
    assert [m.current_epoch for m in bench.sent(Refusal, 0)] == [EPOCH_C]


def test_a_batch_is_one_record_and_its_answer_waits_for_the_disk() -> None:
    bench = Bench(member())
    entries = (Put(1, b"", b"x"), Put(2, b"", b"y"))
    fx = bench.hear(0, Append(P, EPOCH_A, entries))
    assert fx.persist == [AppendRecord(P, EPOCH_A, entries)]
    assert not bench.sent(AppendReply)
    bench.synced()
    assert bench.sent(AppendReply, 0) == [AppendReply(P, EPOCH_A, 2, False)]
    bench.hear(0, Append(P, EPOCH_A, entries))
    assert not bench.last.persist, "a duplicate is acknowledged but not stored again"
    assert bench.sent(AppendReply, 0) == [AppendReply(P, EPOCH_A, 2, False)]


def test_only_a_prefix_is_acknowledged() -> None:
    bench = Bench(member())
    bench.hear(0, Append(P, EPOCH_A, (Put(3, b"", b"x"),)))
    bench.synced()
    assert bench.sent(AppendReply, 0) == [AppendReply(P, EPOCH_A, 0, True)]


def test_a_leader_serves_when_a_majority_has_its_seal_and_its_lease() -> None:
    bench = Bench(member())
    bench.elected()
    assert bench.core.may_serve(P, bench.now_ms)
    assert not bench.core.may_serve(P, bench.now_ms + 541), "leases end early at the leader"
    assert isinstance(bench.core.propose(P, (PutDraft(b"", b"x"),), bench.now_ms + 541), NotLeader)


def test_what_is_gained_and_lost_in_one_step_is_told_to_nobody() -> None:
    bench = Bench(member())
    epoch = bench.sealed_alone()
    later = Seal(P, 3 * MAX_NODES, 1, summary(3 * MAX_NODES))
    done = bench.hear(0, AppendReply(P, epoch, 0, False), later)
    assert (done.acquired, done.lost) == ([], [])
    assert not bench.core.may_serve(P, bench.now_ms)


def test_a_seal_on_one_disk_does_not_serve() -> None:
    bench = Bench(member())
    bench.sealed_alone()
    assert not bench.last.acquired
    assert not bench.core.may_serve(P, bench.now_ms)


def test_records_are_committed_by_a_majority_of_durable_copies() -> None:
    bench = Bench(member())
    bench.elected()
    accepted = bench.core.propose(
        P, (PutDraft(b"", b"x"), AckDraft(((EPOCH_A, 1, 1),))), bench.now_ms
    )
    assert isinstance(accepted, Accepted)
    assert (accepted.epoch, accepted.first) == (bench.epoch, 1)
    assert [to for to, m in accepted.effects.send if isinstance(m, Append)] == [0]
    assert not bench.hear(0, AppendReply(P, bench.epoch, 2, False)).committed, (
        "the leader's copy is not durable yet"
    )
    assert [c.upto for c in bench.synced().committed] == [2]


def test_under_load_the_follower_that_the_last_commit_did_without_is_spare() -> None:
    bench = Bench(member())
    bench.elected()
    bench.hear(2, AppendReply(P, bench.epoch, 0, False))

    def spare() -> list[int]:
        accepted = bench.core.propose(P, (PutDraft(b"", b"x"),), bench.now_ms)
        assert isinstance(accepted, Accepted)
        assert [to for to, _ in accepted.effects.send] == [0, 2], "both followers still get it"
        return list(accepted.effects.spare)

    def committed_by(*peers: int, upto: int) -> None:
        for peer in peers:
            bench.hear(peer, AppendReply(P, bench.epoch, upto, False))
        bench.synced()

    assert spare() == []
    committed_by(0, upto=1)
    assert spare() == [2]
    committed_by(2, upto=2)  # Now follower 0 is the slow one.
    assert spare() == [0]
    committed_by(0, 2, upto=3)  # Now the leader's own disk is the slow one.
    assert spare() == []
    committed_by(0, upto=4)
    bench.now_ms += 10
    assert spare() == [], "no follower is spare when the leader is idle"


def test_neighbours_that_share_a_meta_leave_as_one_entry_and_count_one_by_one() -> None:
    bench = Bench(member())
    bench.elected()
    drafts = (
        RunDraft(b"m", (b"a", b"b", b"")),
        AckDraft(((bench.epoch, 1, 1),)),
        RunDraft(b"n", (b"c",)),
        RunDraft(b"m", (b"d", b"e")),
    )
    accepted = bench.core.propose(P, drafts, bench.now_ms)
    assert isinstance(accepted, Accepted)
    (append,) = [m for _, m in accepted.effects.send if isinstance(m, Append)]
    first, ack, single, last = append.entries
    assert isinstance(first, Puts)
    assert isinstance(last, Puts)
    assert (first.seq, bodies_of(first)) == (1, [b"a", b"b", b""])
    assert ack == Ack(4, ((bench.epoch, 1, 1),))
    assert single == Put(5, b"n", b"c")
    assert (last.seq, bodies_of(last)) == (6, [b"d", b"e"])
    bench.synced()
    assert [c.upto for c in bench.hear(0, AppendReply(P, bench.epoch, 5, False)).committed] == [5]
    assert [c.upto for c in bench.hear(0, AppendReply(P, bench.epoch, 7, False)).committed] == [7]
    again = bench.core.propose(P, (PutDraft(b"", b"x"),), bench.now_ms)
    assert isinstance(again, Accepted)
    assert again.first == 8


def test_a_run_whose_first_was_acked_before_it_came_is_stored_for_the_others() -> None:
    bench = Bench(member(AppendRecord(P, EPOCH_A, (Ack(4, ((EPOCH_A, 1, 1),)),))))
    run = put_entry(1, b"", [b"a", b"b", b"c"])
    fx = bench.hear(0, Append(P, EPOCH_A, (run,)))
    assert fx.persist == [AppendRecord(P, EPOCH_A, (run,))]
    assert bench.core.state(P).held.spans() == ((EPOCH_A, 2, 3),)
    assert [m for _, m in bench.synced().send] == [AppendReply(P, EPOCH_A, 4, False)]


def test_a_claim_above_what_was_sent_is_ignored() -> None:
    bench = Bench(member())
    bench.elected()
    assert not bench.hear(0, AppendReply(P, bench.epoch, 99, False)).committed


def test_a_blank_node_among_members_does_not_stand_for_election() -> None:
    bench = Bench(fresh=True)
    bench.later(5_000)
    bench.stand()
    bench.hear(0, PreVoteReply(P, 0, True, EPOCH_A, ReplicaStatus.VOTER))
    assert not bench.last.persist, "one voter and an empty node are not a majority"


def test_two_blank_nodes_never_found_a_cluster_without_the_third() -> None:
    bench = Bench(fresh=True)
    for _ in range(3):
        bench.later(60_000)
        bench.stand()
        bench.hear(0, PreVoteReply(P, 0, True, 0, ReplicaStatus.EMPTY))
        assert not bench.last.persist


def test_told_to_found_with_a_majority_two_blank_nodes_first_wait_for_the_third() -> None:
    bench = Bench(fresh=True, founding_ms=3_000)
    bench.stand()
    bench.hear(0, PreVoteReply(P, 0, True, 0, ReplicaStatus.EMPTY))
    assert not bench.last.persist
    bench.later(3_000)
    bench.stand()
    bench.hear(0, PreVoteReply(P, 0, True, 0, ReplicaStatus.EMPTY))
    assert records(bench.last) == ["EpochRecord"]
    assert all(request.unanimous for request in bench.sent(RequestVote))


def test_a_node_whose_peers_know_it_is_no_founder() -> None:
    bench = Bench(fresh=True)
    bench.hear(0, Heartbeat(1, 3, 0, (), ()))
    assert bench.core.state(P).status is ReplicaStatus.RECOVERING
    bench.later(3_000)
    bench.stand()
    bench.hear(0, PreVoteReply(P, 0, True, 0, ReplicaStatus.EMPTY))
    assert not bench.last.persist


def test_a_lost_disk_counts_only_when_witnesses_attest() -> None:
    bench = Bench(fresh=True)
    seal = Seal(P, EPOCH_A, 1, summary(EPOCH_A, ((EPOCH_A, 1, 1),), ((EPOCH_A, 1, 1),)))
    bench.hear(0, seal)
    assert bench.sent(Pull, 0) == [Pull(P, EPOCH_A, ((EPOCH_A, 1, 1),))]
    inquiries = bench.sent(RecoveryRequest)
    assert len(inquiries) == 2
    nonce = inquiries[0].nonce
    bench.hear(0, Copies(P, EPOCH_A, (Copy(EPOCH_A, 1, b"", b"x"),), ()))
    assert records(bench.last) == ["CopyRecord"]
    bench.hear(0, RecoveryReply(P, nonce, EPOCH_A, ReplicaStatus.VOTER))
    assert not bench.last.persist, "one witness is not enough"
    bench.hear(2, RecoveryReply(P, nonce, EPOCH_A, ReplicaStatus.VOTER))
    assert records(bench.last) == ["SealRecord"]
    assert not bench.sent(AppendReply)
    bench.synced()
    assert bench.sent(AppendReply, 0) == [AppendReply(P, EPOCH_A, 1, False)]


def test_a_witness_of_a_later_leader_stops_the_copy() -> None:
    bench = Bench(fresh=True)
    bench.hear(0, Seal(P, EPOCH_A, 1, summary()))
    nonce = bench.sent(RecoveryRequest)[0].nonce
    bench.hear(0, RecoveryReply(P, nonce, EPOCH_A, ReplicaStatus.VOTER))
    bench.hear(2, RecoveryReply(P, nonce, EPOCH_C, ReplicaStatus.VOTER))
    assert not bench.last.persist
    assert bench.core.state(P).status is not ReplicaStatus.VOTER


def test_an_earlier_life_of_a_peer_is_not_heard() -> None:
    bench = Bench(member())
    bench.later(700)
    bench.hear(2, incarnation=6)
    fx = bench.hear(2, RequestVote(P, EPOCH_C, 1, False, 1), incarnation=5)
    assert not fx.persist
    assert not fx.send


def test_an_older_record_outside_the_sealed_union_is_void() -> None:
    bench = Bench(member(AppendRecord(P, EPOCH_A, (Put(1, b"", b"refused"),))))
    fx = bench.hear(2, Seal(P, EPOCH_C, 1, summary(EPOCH_C)))
    assert fx.forget == [(P, ((EPOCH_A, 1, 1),))]
    assert not bench.core.state(P).held


def test_an_acked_message_of_an_absent_replica_does_not_come_back() -> None:
    """The replica holds the put but missed its ack and the election. No tombstone exists."""
    bench = Bench(member(AppendRecord(P, EPOCH_A, (Put(1, b"", b"x"),))))
    bench.hear(2, Seal(P, EPOCH_C, 1, summary(EPOCH_C, ((EPOCH_A, 1, 2),), ())))
    assert not bench.core.state(P).held
    bench.synced()
    assert bench.sent(AppendReply, 2)


def test_another_clusters_state_is_refused() -> None:
    bench = Bench(member())
    stranger = Summary(EPOCH_C, ORIGIN + 1, (), (), ())
    fx = bench.hear(2, Seal(P, EPOCH_C, 1, stranger))
    assert [note.name for note in fx.events] == ["origin_conflict"]
    assert not fx.persist


def test_damage_takes_a_node_out_of_the_majority_and_a_leader_out_of_its_place() -> None:
    bench = Bench(member())
    bench.elected()
    fx = bench.did(bench.core.damaged(P, ((EPOCH_A, 1, 1),), bench.now_ms))
    assert fx.persist == [WithdrawRecord(P, ((EPOCH_A, 1, 1),))]
    assert [lost.clean for lost in fx.lost] == [False]
    assert bench.core.state(P).status is ReplicaStatus.RECOVERING


def test_hostile_messages_change_nothing() -> None:
    huge = 2**53
    for message in (
        RequestVote(P, EPOCH_A, 1, False, 1),  # The epoch is not the sender's.
        Append(P, EPOCH_C, (Put(1, b"", b""), Put(1, b"", b""))),
        Append(P, EPOCH_C, ()),
        Append(P, EPOCH_C, (Ack(1, ((EPOCH_C, 5, 3),)),)),
        Append(P, EPOCH_C, (Ack(2, ((huge, 1, 1),)),)),
        Seal(P, EPOCH_C, 1, summary(EPOCH_C, (), ((EPOCH_A, 1, 1),))),  # Held but not covered.
        Seal(P, EPOCH_C, 1, Summary(EPOCH_C, ORIGIN, (), ((EPOCH_A, 2**43, b"\1"),), ())),
        Seal(P, EPOCH_C, 1, Summary(EPOCH_C, ORIGIN, ((EPOCH_A, 1, huge),), ((64, 0, b"\1"),), ())),
        Seal(P, EPOCH_C, 1, Summary(EPOCH_C, ORIGIN, ((EPOCH_A, 1, huge),), ((64, 0, b"\0"),), ())),
        Heartbeat(1, 10, 0, ((P, EPOCH_A),), ()),
        AppendReply(P, EPOCH_C, 1, False),
        Vote(P, EPOCH_C, ReplicaStatus.VOTER, summary()),
        Copies(P, EPOCH_C, (Copy(EPOCH_A, 1, b"", b""),), ()),
    ):
        bench = Bench(member())
        bench.later(700)
        fx = bench.hear(2, message)
        assert not fx.persist, message
        assert not fx.acquired, message


def test_a_silent_leader_is_replaced_within_two_seconds() -> None:
    """The election starts after the election timeout, or at lease expiry after a disconnect."""
    bench = Bench(member())
    bench.hear(0, Heartbeat(1, 10, 0, ((P, EPOCH_A),), ()))
    assert 900 <= bench.stand() < 1_500
    bench = Bench(member())
    bench.hear(0, Heartbeat(1, 10, 0, ((P, EPOCH_A),), ()))
    bench.core.peer_disconnected(0, bench.now_ms)
    assert 600 <= bench.stand() < 750


def test_a_node_whose_clock_went_back_with_its_disk_is_told_so() -> None:
    bench = Bench(fresh=True)
    fx = bench.hear(0, Heartbeat(1, 99, 0, (), ()))
    assert [note.name for note in fx.events] == ["outlived"]
    assert not bench.hear(0, Heartbeat(2, 99, 0, (), ())).events, "once"


def test_a_ring_that_nobody_can_tell_any_more_stops_no_election() -> None:
    """A candidate used this ring version and lost its disk before it shared the ring itself."""
    bench = Bench(member(EpochRecord(P, EPOCH_C, 4)))
    bench.later(600)
    bench.stand()
    bench.hear(0, PreVoteReply(P, EPOCH_A, True, EPOCH_C, ReplicaStatus.VOTER))
    assert {m.ring for m in bench.sent(RequestVote)} == {4}, "replicas reject lower versions"
    (record,) = bench.last.persist
    assert isinstance(record, EpochRecord)
    assert record.ring == 4
    bench.synced()
    bench.hear(0, Vote(P, record.epoch, ReplicaStatus.VOTER, summary()))
    assert {m.ring for m in bench.sent(Seal)} == {4}
