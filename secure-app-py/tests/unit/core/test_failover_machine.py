"""Tests of orders of events that the failover simulation reaches too rarely."""

from typing import Any

from msgspec.structs import replace

from secure_store.core.replication import machine
from secure_store.core.replication.effects import (
    DurableState,
    Effects,
    Event,
    LinkDown,
    LinkUp,
    Persisted,
    Received,
    Tick,
    VerdictReceived,
    WritesArrived,
)
from secure_store.core.replication.messages import (
    Ack,
    Hello,
    InStep,
    LeaseRequest,
    Mode,
    Records,
    Role,
    Welcome,
)
from secure_store.core.replication.pair import Phase
from secure_store.core.replication.records import EMPTY_LOG, Position, next_record
from secure_store.core.replication.witness import Outcome, Verdict, WitnessRecord

FIRST = next_record("c", EMPTY_LOG, 1, b"1")
SECOND = next_record("c", FIRST.position, 1, b"2")
RECORD = WitnessRecord("w", "c", epoch=1, primary_id="a", revision=2, replica_id="b")
ARMED_PRIMARY = DurableState(
    Role.PRIMARY,
    "c",
    epoch=1,
    in_step=True,
    peer_url="b",
    peer_id="b",
    witness_id="w",
    failover_armed=True,
    witness_replica="b",
    witness_revision=2,
)


class Node:
    """A state machine whose disk completes every operation immediately."""

    def __init__(self, name: str, durable: DurableState, last: Position) -> None:
        self.state, _ = machine.start(
            node_id=name,
            url=name,
            durable=durable,
            last=last,
            visible_seq=last.seq,
            has_replica_flag=False,
            may_bootstrap=False,
            requested_mode=None,
            fresh_cluster_id="unused",
            genesis=b"",
            now_ms=0,
            has_witness=True,
        )

    def step(self, event: Event) -> Effects:
        effects = machine.step(self.state, event)
        while self.state.in_flight:
            machine.step(self.state, Persisted(self.state.last_op_number, event.now_ms))
        return effects

    def receive_verdict(self, outcome: Outcome, sent_ms: int, now_ms: int, **changes: Any) -> None:
        self.step(VerdictReceived(Verdict(sent_ms, outcome, replace(RECORD, **changes)), now_ms))

    def connect_replica(self, name: str, last: Position) -> None:
        self.step(LinkUp(1, True, 0))
        self.step(Received(1, Welcome(name, "c", 1, last, name, log_id=""), 0))

    def connect_primary(self, last: Position, now_ms: int) -> None:
        self.step(Received(now_ms, Hello("a", "c", 1, last, Mode.AVAILABLE, True, "a"), now_ms))


def test_verdict_about_earlier_report_does_not_let_primary_continue_alone() -> None:
    node = Node("a", ARMED_PRIMARY, FIRST.position)
    node.connect_replica("b", FIRST.position)
    node.step(LinkDown(1, 0))
    node.receive_verdict(Outcome.LEASED, 100, 100)
    node.step(WritesArrived((1,), 100))
    node.step(Tick(1_100))
    assert (node.state.durable.witness_replica, node.state.durable.witness_revision) == ("", 3)

    node.receive_verdict(Outcome.LEASED, 1_000, 1_110)
    assert node.state.durable.in_step
    node.receive_verdict(Outcome.LEASED, 1_100, 1_120, revision=3, replica_id="")
    node.step(Tick(1_150))
    assert not node.state.durable.in_step


def test_other_replica_is_not_accepted_while_witness_lists_previous_one() -> None:
    node = Node("a", ARMED_PRIMARY, FIRST.position)
    node.connect_replica("c", EMPTY_LOG)
    assert (node.state.session, node.state.durable.peer_id) == (None, "b")


def test_wiped_replica_is_not_in_step_until_it_has_every_record() -> None:
    node = Node("a", ARMED_PRIMARY, FIRST.position)
    node.state.recent[1] = FIRST
    node.connect_replica("b", EMPTY_LOG)
    assert node.state.session is not None
    assert node.state.session.phase is Phase.CATCHUP
    node.step(Received(1, Ack(1, 1), 1))
    assert node.state.session.phase is Phase.LIVE


def test_replica_ignores_election_from_before_primary_reconnected() -> None:
    durable = DurableState(Role.REPLICA, "c", 1, confirmed_in_step=True, witness_id="w")
    node = Node("b", durable, FIRST.position)
    elected = {"epoch": 2, "primary_id": "b", "revision": 0, "replica_id": ""}
    node.connect_primary(FIRST.position, 2_000)
    node.step(Received(2_000, LeaseRequest(0, "w"), 2_000))
    node.receive_verdict(Outcome.ELECTED, 1_900, 4_000, **elected)
    assert node.state.durable.role is Role.REPLICA
    node.receive_verdict(Outcome.ELECTED, 4_000, 4_001, **elected)
    assert node.state.is_primary


def test_new_replica_is_catching_up_even_after_restart() -> None:
    node = Node("b", DurableState(), EMPTY_LOG)
    node.connect_primary(SECOND.position, 1)
    node.step(Received(1, Records(1, (FIRST,), 2), 1))
    node = Node("b", node.state.durable, FIRST.position)
    assert node.state.desired.first_copy_seq == 2
    node.connect_primary(SECOND.position, 2)
    node.step(Received(2, Records(1, (SECOND,), 2), 2))
    assert node.state.desired.first_copy_seq == 0
    assert not node.state.has_all_writes(2)
    node.step(Received(2, InStep(), 2))
    assert node.state.has_all_writes(2)
