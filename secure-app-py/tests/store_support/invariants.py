"""Invariants of the replication state machine, which the tests check after every step.

A violation is a bug, so these functions use `assert`, and a simulation stops at the first failure.
`core/replication/pair.py` defines the terms *decided*, *visible* and *in-step flag*.
"""

from collections.abc import Mapping

from secure_store.core.replication.effects import AppendLog, InstallSnapshot
from secure_store.core.replication.messages import Role
from secure_store.core.replication.pair import PairState, Phase
from secure_store.core.replication.records import Record, record_hash


def check_node(state: PairState) -> None:
    """Check the invariants of a single node."""
    assert state.visible_seq <= state.durable_seq <= state.last.seq, (
        "a record is visible before it is durable"
    )
    numbers = [op.number for op in state.in_flight]
    assert numbers == sorted(set(numbers)), "persist operations out of order"
    seqs = [write.seq for write in state.pending]
    assert seqs == sorted(set(seqs)), "pending writes out of order"
    assert not seqs or seqs[0] > state.visible_seq, "a decided write is still pending"
    assert not state.admitted, "an admitted write was neither appended nor dropped"
    session = state.session
    if session is not None and session.phase is Phase.LIVE:
        assert state.in_step, "the session is live without a durable in-step flag"
    if session is not None and session.phase is Phase.FOLLOWING:
        assert state.durable.role is Role.REPLICA, "a node that is not a replica is following"
    for saved in (state.durable, state.desired):
        assert saved.in_step or not saved.failover_armed, (
            "the primary may acknowledge alone although the replica may take over"
        )
        assert saved.failover_armed or not saved.witness_replica, (
            "the replica is reported to the witness although failover is not armed"
        )
    if state.durable.role is Role.PRIMARY:
        assert state.durable.cluster_id, "a primary has no cluster ID"
        assert state.durable.epoch >= 1, "a primary has no epoch"
    assert state.last.epoch <= state.desired.epoch, "a record's epoch is higher than the node's"
    assert in_flight_end(state) == state.last.seq, (
        "the last record is neither durable nor being written"
    )


def check_early_sends(state: PairState) -> None:
    """Check that records are sent before their fsync only if the in-step flag is durable."""
    session = state.session
    if session is None or session.phase not in (Phase.CATCHUP, Phase.LIVE):
        return
    if session.next_seq - 1 > state.durable_seq:
        assert state.durable.in_step, (
            "a record was sent before it was durable, without the in-step flag"
        )


def check_chain(cluster_id: str, records: list[Record]) -> None:
    """Check that a stored log has no gaps and that each record links to its predecessor."""
    for previous, record in zip([None, *records], records, strict=False):
        digest = record_hash(cluster_id, record.epoch, record.seq, record.prev_hash, record.payload)
        assert digest == record.hash, "a record's hash does not match its content"
        if previous is not None:
            assert record.seq == previous.seq + 1, "a gap in the log"
            assert record.prev_hash == previous.hash, "a record does not link to its predecessor"
            assert record.epoch >= previous.epoch, "the epoch decreases"


def check_pair(states: Mapping[str, PairState]) -> None:
    """Check the invariants that involve both nodes. `states` contains the running nodes."""
    primaries = [s for s in states.values() if s.durable.role is Role.PRIMARY]
    for a in primaries:
        for b in primaries:
            if a is not b and a.durable.cluster_id == b.durable.cluster_id:
                assert a.durable.epoch != b.durable.epoch, "two primaries in the same epoch"


def in_flight_end(state: PairState) -> int:
    """Return the last sequence number on disk once all in-flight operations have completed."""
    end = state.durable_seq
    for op in state.in_flight:
        match op:
            case AppendLog(_, records):
                end = records[-1].seq
            case InstallSnapshot(_, begin, _):
                end = begin.position.seq
            case _:
                pass
    return end
