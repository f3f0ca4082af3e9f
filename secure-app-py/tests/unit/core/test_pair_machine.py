"""Step-by-step tests of the replication state machine, with manual disks and message delivery.

A record is "decided" once it is committed and visible to reads. While the primary's `in_step` flag
is set, it acknowledges only writes that the replica has stored. It must durably clear the flag
before it acknowledges a write alone, which is called a degraded acknowledgment.
"""

from collections import deque

import pytest

from secure_store.core.replication import machine
from secure_store.core.replication.admission import rejection_reason
from secure_store.core.replication.effects import (
    DurableState,
    Effects,
    Fetched,
    LinkDown,
    LinkUp,
    LookedUp,
    Persisted,
    Promote,
    Received,
    Tick,
    WritesArrived,
    WritesPlanned,
)
from secure_store.core.replication.messages import (
    Conflict,
    HandoverReady,
    Hello,
    Mode,
    Reject,
    Role,
)
from secure_store.core.replication.pair import Phase
from secure_store.core.replication.records import EMPTY_LOG, Position, follows, next_record
from store_support.invariants import check_node


class ManualPair:
    """A primary A and a replica B whose progress the test controls.

    `sync(name)` completes a node's disk writes. `deliver()` delivers queued messages, and drops
    those addressed to the nodes in `unreachable`.
    """

    def __init__(self, mode: Mode = Mode.AVAILABLE) -> None:
        self.now_ms = 0
        self.in_transit: deque[tuple[str, object]] = deque()
        self.unreachable: set[str] = set()
        self.sent: list[tuple[str, object]] = []
        self.results: dict[str, list] = {"A": [], "B": []}
        self.last_op_number: dict[str, int] = {"A": 0, "B": 0}
        self.logs: dict[str, list] = {"A": [], "B": []}
        self.states = {}
        for name in "AB":
            self.states[name], effects = machine.start(
                node_id=name,
                url=name,
                durable=DurableState(),
                last=EMPTY_LOG,
                visible_seq=0,
                has_replica_flag=name == "A",
                may_bootstrap=False,
                requested_mode=mode if name == "A" else None,
                fresh_cluster_id="c",
                genesis=b"g",
                now_ms=0,
            )
            self.run_effects(name, effects)

    def run_effects(self, name: str, effects: Effects) -> None:
        for op in effects.persist:
            self.logs[name] += getattr(op, "records", ())
        if effects.persist:
            self.last_op_number[name] = effects.persist[-1].number
        peer = "B" if name == "A" else "A"
        for _, message in effects.send:
            self.sent.append((name, message))
            self.in_transit.append((peer, message))
        for look_up in effects.look_up:
            self.feed(name, LookedUp(look_up.link, look_up.seq, None, self.now_ms))
        for fetch in effects.fetch:
            records = [r for r in self.logs[name] if fetch.after_seq < r.seq <= fetch.up_to_seq]
            self.feed(name, Fetched(fetch.link, fetch.after_seq, tuple(records), self.now_ms))
        if effects.admit:
            entries = tuple((request, b"p%d" % request) for request in effects.admit)
            self.feed(name, WritesPlanned(entries, self.now_ms))
        check_node(self.states[name])
        self.results[name] += [
            *effects.done,
            *effects.reject,
            *effects.unknown,
            *effects.promotions,
        ]

    def feed(self, name: str, event) -> None:
        self.run_effects(name, machine.step(self.states[name], event))

    def sync(self, *names: str) -> None:
        """Complete the pending disk writes of the named nodes, or of both nodes by default."""
        for name in names or "AB":
            self.feed(name, Persisted(self.last_op_number[name], self.now_ms))

    def deliver(self) -> None:
        for _ in range(len(self.in_transit) + 50):
            if not self.in_transit:
                return
            recipient, message = self.in_transit.popleft()
            if recipient not in self.unreachable:
                self.feed(recipient, Received(1, message, self.now_ms))

    def settle(self) -> None:
        """Alternate disk writes and message delivery for enough rounds that both nodes are idle."""
        for _ in range(10):
            self.sync()
            self.deliver()

    def connect(self) -> None:
        self.sync()
        self.feed("B", LinkUp(1, False, self.now_ms))
        self.feed("A", LinkUp(1, True, self.now_ms))
        self.settle()

    def write(self, request: int) -> None:
        """Submit a write with the ID `request` to node A."""
        self.feed("A", WritesArrived((request,), self.now_ms))

    def advance(self, duration_ms: int) -> None:
        """Advance time in ticks, delivering messages after each one."""
        deadline = self.now_ms + duration_ms
        while self.now_ms < deadline:
            self.now_ms += 50
            for name in "AB":
                self.feed(name, Tick(self.now_ms))
            self.deliver()


@pytest.fixture
def pair() -> ManualPair:
    pair = ManualPair()
    pair.connect()
    return pair


def test_new_pair_connects_and_gets_in_step(pair: ManualPair) -> None:
    assert pair.states["A"].session.phase is Phase.LIVE
    assert pair.states["B"].durable.role is Role.REPLICA
    assert pair.states["A"].durable.in_step
    assert pair.states["B"].visible_seq == 1


def test_decided_records_are_dropped_from_memory(pair: ManualPair) -> None:
    pair.write(1)
    pair.settle()
    assert [state.recent for state in pair.states.values()] == [{}, {}]


def test_write_is_decided_after_both_fsyncs_in_either_order(pair: ManualPair) -> None:
    pair.write(1)
    pair.deliver()
    pair.sync("A")
    pair.deliver()
    assert pair.results["A"] == []
    pair.sync("B")
    pair.deliver()
    assert pair.results["A"][0].degraded is False
    pair.write(2)
    pair.deliver()
    pair.sync("B")
    pair.deliver()
    assert len(pair.results["A"]) == 1
    assert pair.states["B"].visible_seq == 2, "the record is not on the primary's disk yet"
    pair.sync("A")
    pair.deliver()
    assert len(pair.results["A"]) == 2
    assert pair.states["B"].visible_seq == 3, (
        "the replica serves the record before the acknowledgment"
    )


def test_unresponsive_replica_times_out_after_one_second(pair: ManualPair) -> None:
    pair.unreachable = {"B"}
    pair.write(1)
    pair.sync("A")
    pair.advance(900)
    assert pair.results["A"] == []
    pair.advance(200)
    assert pair.states["A"].durable.in_step
    assert pair.results["A"] == [], "the cleared flag is not durable yet"
    pair.sync("A")
    assert pair.results["A"][0].degraded is True


def test_no_degraded_ack_until_in_step_flag_is_durably_cleared(pair: ManualPair) -> None:
    pair.unreachable = {"B"}
    pair.write(1)
    append_op = pair.last_op_number["A"]
    pair.advance(1_100)
    assert not pair.states["A"].desired.in_step
    pair.feed("A", Persisted(append_op, pair.now_ms))
    assert pair.states["A"].durable_seq == 2
    assert pair.results["A"] == [], "after a crash, the flag would still be set"
    pair.sync("A")
    assert pair.results["A"][0].degraded is True


def test_stale_replica_receives_only_durable_records() -> None:
    pair = ManualPair()
    pair.sync()
    pair.advance(1_100)
    for request in range(400):
        pair.write(request)
    pair.sync("A")
    pair.feed("B", LinkUp(1, False, pair.now_ms))
    pair.feed("A", LinkUp(1, True, pair.now_ms))
    for _ in range(2):
        pair.sync("B")
        pair.deliver()
    session = pair.states["A"].session
    assert session.phase is Phase.CATCHUP
    # After the connection deadline, the primary accepts writes without the replica.
    pair.now_ms += 1_100
    pair.write(1_000)
    pair.deliver()
    assert pair.states["A"].last.seq == 402
    assert session.next_seq <= 402, "record 402 is not durable yet"
    pair.settle()
    assert pair.states["A"].session.phase is Phase.LIVE
    assert pair.states["B"].visible_seq == 402


def test_write_waits_for_link_only_until_deadline() -> None:
    pair = ManualPair()
    pair.sync()
    pair.write(1)
    assert pair.results["A"] == []
    pair.connect()
    assert pair.results["A"][0].degraded is False
    disconnected = ManualPair()
    disconnected.sync()
    disconnected.now_ms = 600
    disconnected.write(1)
    disconnected.advance(500)
    disconnected.sync("A")
    assert disconnected.results["A"][0].degraded is True


def test_strict_mode_distinguishes_unknown_from_rejected() -> None:
    pair = ManualPair(Mode.STRICT)
    pair.connect()
    pair.unreachable = {"B"}
    pair.write(1)
    pair.sync("A")
    pair.advance(1_100)
    assert pair.results["A"] == [(1, "Replica did not confirm in time")]
    pair.write(2)
    pair.advance(1_100)
    assert pair.results["A"][1].reason == "Replica is not reached"


def test_handover_waits_until_replica_has_all_records(pair: ManualPair) -> None:
    pair.write(1)
    pair.feed("B", Promote(9, False, 0))
    pair.deliver()
    assert not any(isinstance(message, HandoverReady) for _, message in pair.sent)
    pair.write(2)
    assert pair.results["A"][-1].reason == "The primary is handing over"
    pair.settle()
    assert (
        next(message for _, message in pair.sent if isinstance(message, HandoverReady)).last.seq
        == 2
    )
    assert pair.states["B"].is_primary
    assert pair.states["B"].durable.epoch == 2
    assert pair.states["A"].desired.role is Role.REPLICA
    assert any(getattr(outcome, "ok", False) for outcome in pair.results["B"])


def test_rejection_reason_matches_write_outcome() -> None:
    def reason_of(pair: ManualPair, name: str = "A") -> str:
        return rejection_reason(pair.states[name], pair.now_ms)

    pair = ManualPair()
    pair.sync()
    assert reason_of(pair) == "", "a new primary may proceed alone"
    pair.connect()
    assert reason_of(pair) == ""
    pair.feed("B", Promote(9, False, 0))
    pair.write(1)
    pair.unreachable = {"B"}
    pair.deliver()
    assert reason_of(pair) == "The primary is handing over"
    strict = ManualPair(Mode.STRICT)
    strict.connect()
    assert reason_of(strict) == ""
    strict.feed("A", LinkDown(1, 0))
    strict.advance(2_000)
    assert reason_of(strict) == "Replica is not reached"
    strict.write(1)
    strict.advance(1_100)
    assert strict.results["A"][-1].reason == reason_of(strict)


def test_primary_resumes_after_rejected_promotion(pair: ManualPair) -> None:
    pair.write(1)  # The write is never synced, so the handover times out.
    pair.feed("B", Promote(9, False, 0))
    pair.advance(2_100)
    assert [outcome.ok for outcome in pair.results["B"]] == [False]
    assert pair.states["B"].session is None
    pair.feed("A", LinkDown(1, pair.now_ms))
    pair.connect()
    pair.write(2)
    pair.settle()
    assert pair.results["A"][-1].request == 2
    assert not hasattr(pair.results["A"][-1], "reason")


def test_primary_of_old_epoch_is_rejected_and_demoted(pair: ManualPair) -> None:
    pair.feed("B", LinkDown(1, 0))
    pair.feed("B", Promote(9, True, 0))
    pair.sync("B")
    assert pair.states["B"].is_primary
    pair.feed("A", LinkDown(1, 0))
    pair.feed("A", LinkUp(2, True, 0))
    hello = next(message for _, message in reversed(pair.sent) if isinstance(message, Hello))
    pair.in_transit.clear()
    pair.feed("B", Received(7, hello, 0))
    rejection = next(message for _, message in reversed(pair.sent) if isinstance(message, Reject))
    assert rejection.epoch == 2
    pair.feed("A", Received(2, rejection, 0))
    assert pair.states["A"].desired.role is Role.REPLICA


def test_replica_of_another_cluster_blocks_writes() -> None:
    pair = ManualPair()
    pair.sync()
    pair.feed("A", LinkUp(1, True, 0))
    pair.in_transit.clear()
    pair.feed("A", Received(1, Reject(Conflict.FOREIGN_CLUSTER, 1), 0))
    pair.write(1)
    assert pair.results["A"][0].reason == "Replica belongs to another cluster"


def test_follows_checks_cluster_sequence_hash_and_epoch() -> None:
    first = next_record("c", EMPTY_LOG, 1, b"x")
    second = next_record("c", first.position, 1, b"y")
    assert follows("c", EMPTY_LOG, (first, second))
    assert not follows("d", EMPTY_LOG, (first, second)), "another cluster"
    assert not follows("c", EMPTY_LOG, (second,)), "a gap"
    assert not follows("c", Position(1, 1, b"z" * 32), (second,)), "wrong previous hash"
    epoch_3_record = next_record("c", first.position, 3, b"y")
    assert not follows(
        "c", epoch_3_record.position, (next_record("c", epoch_3_record.position, 2, b"z"),)
    ), "decreasing epoch"
