"""Property tests that a run is equivalent to its individual puts.

A put is a log entry that stores one message. A run stores consecutive messages in a single entry.
"""

from hypothesis import given, settings
from hypothesis import strategies as st

from message_queue.core.messages import (
    Ack,
    Append,
    AppendRecord,
    Copy,
    CopyRecord,
    LogEntry,
    Put,
    Puts,
    is_valid_message,
    last_seq,
    put_entry,
    seq_count,
    well_formed_run,
)
from message_queue.core.replication.state import RecordSet
from message_queue.storage.records import RecordPuts, UnreadableRecordError, decode, encode
from queue_support.replication_invariants import expand_runs

EPOCH = 65


@st.composite
def histories(draw: st.DrawFn) -> list[LogEntry]:
    """Generate consecutive entries: runs, and acks of earlier or later LSNs."""
    entries: list[LogEntry] = []
    seq = draw(st.sampled_from([1, 1020]))
    first = seq
    for _ in range(draw(st.integers(1, 8))):
        if draw(st.booleans()):
            bodies = draw(st.lists(st.binary(max_size=9), min_size=1, max_size=12))
            entries.append(put_entry(seq, draw(st.sampled_from([b"m", b""])), bodies))
        else:
            low = draw(st.integers(first, seq + 9))
            entries.append(Ack(seq, ((EPOCH, low, draw(st.integers(low, low + 9))),)))
        seq = last_seq(entries[-1]) + 1
    return entries


def apply_all(entries: list[LogEntry]) -> RecordSet:
    records = RecordSet()
    for entry in entries:
        records.apply(EPOCH, entry)
    return records


@settings(max_examples=150, deadline=None)
@given(st.data())
def test_run_equals_its_puts_in_any_order_and_with_duplicates(data: st.DataObject) -> None:
    history = data.draw(histories())
    received = data.draw(st.lists(st.sampled_from(history), max_size=20))
    from_runs, from_puts = apply_all(received), apply_all(list(expand_runs(received)))
    assert from_runs.held == from_puts.held
    assert from_runs.context.spans() == from_puts.context.spans()
    assert sum(map(seq_count, history)) == len(list(expand_runs(history)))


@settings(max_examples=100, deadline=None)
@given(histories())
def test_every_body_is_found_by_lsn(history: list[LogEntry]) -> None:
    record = decode(encode(AppendRecord(3, EPOCH, tuple(history))))
    puts = RecordPuts(record)
    expected = {
        EPOCH << 40 | entry.seq: (entry.meta, entry.body)
        for entry in expand_runs(history)
        if isinstance(entry, Put)
    }
    for lsn in range((EPOCH << 40) + history[0].seq - 1, (EPOCH << 40) + last_seq(history[-1]) + 2):
        assert puts.find(3, lsn) == expected.pop(lsn, None)
        assert puts.find(4, lsn) is None
    assert not expected


@settings(max_examples=100, deadline=None)
@given(
    st.dictionaries(
        st.tuples(st.sampled_from([EPOCH, EPOCH + 1]), st.integers(1, 8)),
        st.tuples(st.sampled_from([b"m", b""]), st.binary(max_size=9)),
    ),
    st.sampled_from([sorted, list]),
)
def test_every_copied_body_is_found_by_lsn(expected, order) -> None:
    puts = RecordPuts(
        CopyRecord(3, EPOCH, tuple(Copy(*at, *expected[at]) for at in order(expected)))
    )
    for epoch in (EPOCH, EPOCH + 1):
        for seq in range(10):
            assert puts.find(3, epoch << 40 | seq) == expected.get((epoch, seq))


def test_inconsistent_sizes_are_rejected_from_peers_and_files() -> None:
    good = put_entry(1, b"", [b"ab", b"c"])
    assert isinstance(good, Puts)
    assert well_formed_run(good)
    leader = EPOCH  # The leader's position is epoch % 1024.
    assert is_valid_message(leader, Append(1, EPOCH, (good, Ack(3, ((EPOCH, 1, 2),)))))
    assert not is_valid_message(leader, Append(1, EPOCH, (good, Ack(2, ((EPOCH, 1, 1),)))))
    for bad in (
        Puts(1, b"", b"", b""),
        Puts(1, b"", b"\x02\0\0", b"ab"),
        Puts(1, b"", b"\x02\0\0\0", b"a"),
        Puts(1, b"", b"\xff\xff\xff\xff", b"a"),
    ):
        assert not is_valid_message(leader, Append(1, EPOCH, (bad,)))
        try:
            decode(encode(AppendRecord(1, EPOCH, (bad,))))
        except UnreadableRecordError:
            continue
        raise AssertionError("decode accepted a malformed run")
