"""Tests of `RaftLog`: terms, conflict hints, writes and durability."""

from hypothesis import given, settings
from hypothesis import strategies as st

from lock_manager.core.raft import Configuration, EntryKind, LogEntry, Snapshot
from lock_manager.core.raft.log import RaftLog
from lock_support.raft_invariants import DiskImage

# Each step is (operation, number, extra). The number is an entry count or an index. The extra
# value is the term increase for "append", the number of entries to keep for "compact", and
# whether the snapshot matches the log for "install".
steps = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.integers(1, 4), st.integers(0, 2)),
        st.tuples(st.just("truncate"), st.integers(0, 12), st.just(0)),
        st.tuples(st.just("compact"), st.integers(0, 12), st.integers(0, 3)),
        st.tuples(st.just("install"), st.integers(0, 14), st.integers(0, 1)),
        st.tuples(st.just("write"), st.just(0), st.just(0)),
        st.tuples(st.just("synced"), st.just(0), st.just(0)),
    ),
    max_size=60,
)


class Model:
    """A simple reference model of the log's observable state."""

    def __init__(self) -> None:
        self.terms: dict[int, int] = {}  # The term of each retained entry, by index.
        self.base = (0, 0)  # The index and term of the last compacted entry.

    @property
    def last_index(self) -> int:
        return max(self.terms, default=self.base[0])

    def term(self, index: int) -> int | None:
        return self.base[1] if index == self.base[0] else self.terms.get(index)


def entry(index: int, term: int) -> LogEntry:
    return LogEntry(index, term, EntryKind.COMMAND, b"%d" % index)


@settings(max_examples=300, deadline=None)
@given(steps)
def test_log_matches_reference_model(steps: list[tuple[str, int, int]]) -> None:
    log, model = RaftLog(Snapshot(), ()), Model()
    disk, writes = DiskImage(), []
    term = 1
    for operation, number, extra in steps:
        match operation:
            case "append":
                term += extra
                new_entries = [entry(model.last_index + 1 + i, term) for i in range(number)]
                log.append(new_entries)
                model.terms.update({item.index: item.term for item in new_entries})
            case "truncate":
                index = max(number, log.snapshot.index + 1, model.base[0] + 1)
                log.truncate_from(index)
                model.terms = {
                    entry_index: entry_term
                    for entry_index, entry_term in model.terms.items()
                    if entry_index < index
                }
                term += 1
            case "compact":
                index = min(log.snapshot.index + number, model.last_index)
                snapshot_term = model.term(index)
                if index <= log.snapshot.index or snapshot_term is None:
                    continue
                log.compact(
                    Snapshot(index, snapshot_term, Configuration(), b""), keep_entries=extra
                )
                base = max(model.base[0], index - extra)
                model.base = (base, model.term(base) or 0)
                model.terms = {
                    entry_index: entry_term
                    for entry_index, entry_term in model.terms.items()
                    if entry_index > base
                }
            case "install":
                index = log.snapshot.index + number
                if index <= log.snapshot.index or index < model.base[0]:
                    continue
                known_term = model.term(index)
                snapshot_term = known_term if known_term is not None and extra else term + 1
                term = max(term, snapshot_term)
                log.install(Snapshot(index, snapshot_term, Configuration(), b""))
                keeps_tail = known_term == snapshot_term
                model.terms = {
                    entry_index: entry_term
                    for entry_index, entry_term in model.terms.items()
                    if keeps_tail and entry_index > index
                }
                model.base = (index, snapshot_term)
            case "write":
                if (write := log.take_write(None)) is not None:
                    writes.append(write)
            case "synced" if writes:
                write = writes.pop(0)
                disk.apply(write)
                log.mark_durable(write.seq)
        assert_log_matches_model(log, model)
        # Every entry that the log considers durable must be on the disk.
        durable_index = log.durable_index
        durable_term = log.term_at(durable_index)
        assert disk.last_index >= min(durable_index, model.last_index)
        if durable_term is not None:
            assert disk.contains(durable_index, durable_term), durable_index
    while (write := log.take_write(None)) is not None:
        writes.append(write)
    for write in writes:
        disk.apply(write)
        log.mark_durable(write.seq)
    assert log.durable_index == log.last_index
    reloaded = RaftLog(disk.snapshot, disk.restored.entries)
    expected_terms = {i: log.term_at(i) for i in range(log.snapshot.index, log.last_index + 1)}
    assert {
        i: reloaded.term_at(i) for i in range(reloaded.base_index, reloaded.last_index + 1)
    } == expected_terms


def assert_log_matches_model(log: RaftLog, model: Model) -> None:
    assert log.last_index == model.last_index
    assert (log.base_index, log.base_term) == model.base
    assert log.last_term == model.term(model.last_index)
    for index in range(model.last_index + 3):
        assert log.term_at(index) == model.term(index)
        for term in range(6):
            candidates = [
                entry_index
                for entry_index in range(model.base[0] + 1, min(index, model.last_index) + 1)
                if (model.term(entry_index) or 0) <= term
            ]
            assert log.last_index_not_above(index, term) == max(candidates, default=model.base[0])


def test_batch_respects_limits_but_has_at_least_one_entry() -> None:
    log = RaftLog(Snapshot(), ())
    log.append([LogEntry(i, 1, EntryKind.COMMAND, b"x" * 100) for i in range(1, 11)])
    assert [log_entry.index for log_entry in log.batch(3, 4, 10_000)[0]] == [3, 4, 5, 6]
    assert [log_entry.index for log_entry in log.batch(3, 99, 350)[0]] == [3, 4, 5]
    assert [log_entry.index for log_entry in log.batch(9, 99, 1)[0]] == [9]


def test_in_flight_write_does_not_make_replacement_entries_durable() -> None:
    """Entry 2 goes from term 2 to term 3 and back, with all three writes still in flight.

    The first write matches the final log, but it must not make entry 2 durable, because the second
    write will overwrite that entry on the disk (an ABA problem).
    """
    log = RaftLog(Snapshot(), ())
    log.append([entry(1, 1), entry(2, 2)])
    first = log.take_write(None)
    log.truncate_from(2)
    log.append([entry(2, 3)])
    second = log.take_write(None)
    log.truncate_from(2)
    log.append([entry(2, 2)])
    third = log.take_write(None)
    assert first is not None
    assert second is not None
    assert third is not None
    log.mark_durable(first.seq)
    assert log.durable_index == 1
    log.mark_durable(second.seq)
    assert log.durable_index == 1
    log.mark_durable(third.seq)
    assert log.durable_index == 2
