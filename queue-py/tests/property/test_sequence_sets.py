"""Property tests that compare LSN sets and merged record sets with simple models.

An LSN (log sequence number) is a pair (epoch, seq), and a span is an inclusive range of them:
(epoch, first, last).
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from message_queue.core.messages import Ack, LogEntry, Put, Set
from message_queue.core.replication.state import RecordSet, merge_records
from message_queue.core.sequence_sets import (
    Intervals,
    SequenceSet,
    join_spans,
    well_formed,
    well_formed_chunks,
)
from queue_support.lsn_sets import list_lsns

pytestmark = pytest.mark.full

EPOCHS = st.sampled_from([65, 130])
SPANS = st.lists(
    st.tuples(EPOCHS, st.integers(1, 3000), st.integers(0, 1500)).map(
        lambda drawn: (drawn[0], drawn[1], drawn[1] + drawn[2])  # (epoch, first, first + width)
    ),
    max_size=8,
)


def as_set(spans: object) -> set[tuple[int, int]]:
    return {(epoch, seq) for epoch, first, last in spans for seq in range(first, last + 1)}


@settings(deadline=None)
@given(SPANS, SPANS, SPANS)
def test_sequence_set_matches_python_set(added: list, removed: list, other: list) -> None:
    lsns = SequenceSet(added)
    model = as_set(added)
    for span in removed:
        assert as_set(lsns.remove_range(*span)) == model & as_set([span])
        model -= as_set([span])
    assert len(lsns) == len(model)
    assert set(list_lsns(lsns)) == model
    assert well_formed(lsns.spans())
    assert as_set(lsns.difference(SequenceSet(other)).spans()) == model - as_set(other)
    for span in other:
        assert as_set(lsns.within(span)) == model & as_set([span])
        assert as_set(lsns.outside((span,))) == as_set([span]) - model
    assert set(list_lsns(lsns.intersection(SequenceSet(other)))) == model & as_set(other)
    assert well_formed_chunks(lsns.chunks())
    assert SequenceSet.from_chunks(lsns.chunks()) == lsns
    assert len(SequenceSet.from_chunks(lsns.chunks())) == len(lsns)
    union = lsns.copy()
    union.update(SequenceSet(other))
    assert set(list_lsns(union)) == model | as_set(other)
    assert len(union) == len(model | as_set(other))


@settings(deadline=None)
@given(SPANS, SPANS)
def test_intervals_match_python_set(added: list, removed: list) -> None:
    intervals = Intervals(added)
    model = as_set(added)
    for span in removed:
        intervals.remove(*span)
        model -= as_set([span])
    assert as_set(intervals.spans()) == model
    assert join_spans(intervals.spans()) == intervals.spans(), "adjacent intervals are merged"
    for epoch in (65, 130):
        prefix_length = 0
        while (epoch, prefix_length + 1) in model:
            prefix_length += 1
        assert intervals.contiguous(epoch) == prefix_length
    for span in added:
        assert as_set(intervals.within(span)) == model & as_set([span])


def test_huge_span_is_processed_quickly() -> None:
    lsns = SequenceSet([(65, 1, 10)])
    assert lsns.remove_range(65, 1, 2**53) == ((65, 1, 10),)
    assert lsns.within((65, 1, 2**53)) == ()


@st.composite
def histories(draw: st.DrawFn) -> list[LogEntry]:
    """Generate one leader's entries: puts, acks of earlier puts, and changes to settings."""
    entries: list[LogEntry] = []
    for seq in range(1, draw(st.integers(1, 30)) + 1):
        puts = [entry.seq for entry in entries if isinstance(entry, Put)]
        kind = draw(st.sampled_from(["put", "put", "ack", "set"]))
        if kind == "ack" and puts:
            target = draw(st.sampled_from(puts))
            entries.append(Ack(seq, ((65, target, target),)))
        elif kind == "set":
            entries.append(
                Set(seq, draw(st.sampled_from("ab")), draw(st.sampled_from([b"", b"x"])))
            )
        else:
            entries.append(Put(seq, b"", b""))
    return entries


def apply_all(entries: list[LogEntry]) -> RecordSet:
    records = RecordSet()
    for entry in entries:
        records.apply(65, entry)
    return records


@settings(max_examples=200, deadline=None)
@given(st.data())
def test_merge_equals_applying_all_received_entries(data: st.DataObject) -> None:
    """Each replica may have any subset of the history, in any order and with duplicates."""
    history = data.draw(histories())
    replicas, received_seqs = [], set()
    for _ in range(data.draw(st.integers(1, 3))):
        received = data.draw(st.lists(st.sampled_from(history), max_size=40))
        received_seqs |= {entry.seq for entry in received}
        replicas.append(apply_all(received))
    merged = merge_records(replicas)
    expected = apply_all([entry for entry in history if entry.seq in received_seqs])
    assert merged.held == expected.held
    assert merged.context.spans() == expected.context.spans()
    assert merged.settings == expected.settings


def test_put_that_arrives_after_its_ack_is_not_held() -> None:
    records = RecordSet()
    records.apply(65, Ack(2, ((65, 1, 1),)))
    records.apply(65, Put(1, b"", b""))
    assert not records.held
    assert records.context.contiguous(65) == 2


def test_withdrawn_put_is_neither_held_nor_acked() -> None:
    damaged, intact = apply_all([Put(1, b"", b""), Put(2, b"", b"")]), apply_all([Put(1, b"", b"")])
    damaged.withdraw(((65, 1, 1),))
    assert merge_records([damaged, intact]).held.spans() == ((65, 1, 2),)
