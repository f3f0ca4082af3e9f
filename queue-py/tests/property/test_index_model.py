"""Property tests that compare the index with a dict, and the backlog with a sorted list."""

from __future__ import annotations

import os
import sys
from array import array

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from message_queue.core.delivery.backlog import Backlog, PurgedBacklog
from message_queue.core.delivery.message import (
    DedupeMark,
    MessageMeta,
    PlainMeta,
    digest,
    encode_meta,
)
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.sequence_sets import SequenceSet
from message_queue.storage.index import FRAME_BYTES, Index, PartitionIndexView
from message_queue.storage.segments import pack_locator, segment_of
from message_queue.storage.snapshot import MAGIC, SnapshotEnd, encode, pages, parse

LSNS = st.builds(
    pack_lsn,
    st.sampled_from([65, 129, 1 << 40]),
    # Sequence numbers within a block, at a block boundary, and in a distant block.
    st.one_of(st.integers(1, 40), st.integers(1015, 1030), st.integers(1 << 39, (1 << 39) + 3)),
)
METAS = st.sampled_from(
    [
        MessageMeta("a", 5, 6),
        MessageMeta("b", 7, 8, b'{"k":1}', priority=9),
        MessageMeta("a", 9, 10, b"{}", group="g"),
        MessageMeta("c", 9, 10, expires_ms=77),
        DedupeMark("a", "id", 1, 99),
    ]
).map(encode_meta) | st.just(b"none of ours")


class IndexMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.sut = Index()
        self.model: dict[int, tuple[int, bytes, int]] = {}

    @rule(
        lsns=st.lists(LSNS, min_size=1, max_size=30),
        segment=st.integers(1, 4),
        meta=METAS,
        size=st.integers(0, 5000),
    )
    def put(self, lsns: list[int], segment: int, meta: bytes, size: int) -> None:
        for lsn in lsns:
            locator = pack_locator(segment, lsn % 1000, size + 50)
            self.sut.put(7, lsn, locator, meta, size)
            self.model[lsn] = locator, meta, size

    @rule(
        lsn=LSNS,
        segment=st.integers(1, 3),
        meta=METAS,
        sizes=st.lists(st.integers(0, 5000), min_size=1, max_size=40),
    )
    def put_run(self, lsn: int, segment: int, meta: bytes, sizes: list[int]) -> None:
        locator = pack_locator(segment, lsn % 1000, sum(sizes) + 50)
        self.sut.put_run(7, lsn, locator, meta, array("I", sizes))
        for offset, size in enumerate(sizes):
            self.model[lsn + offset] = locator, meta, size

    @rule(lsn=LSNS)
    def drop(self, lsn: int) -> None:
        self.sut.drop(7, lsn)
        self.model.pop(lsn, None)

    @rule(low=LSNS, width=st.sampled_from([0, 3, 9, 1200, 1 << 38]))
    def drop_span(self, low: int, width: int) -> None:
        epoch, first = unpack_lsn(low)
        self.sut.drop_spans(7, ((epoch, first, first + width),))
        self.model = {d: p for d, p in self.model.items() if not low <= d <= low + width}

    @rule()
    def restart(self) -> None:
        """Replace the index with one that was written to a snapshot and read back."""
        frames = [encode(page) for page in pages(self.sut)]
        end = SnapshotEnd(len(frames), sys.byteorder, (1, 8), (), 0)
        self.sut = parse(MAGIC + b"".join(frames) + encode(end)).index

    @invariant()
    def agree(self) -> None:
        sut = self.sut
        assert list(sut.lsns(7)) == sorted(self.model)
        assert sut.count() == len(self.model)
        live: dict[int, tuple[int, int]] = {}
        for lsn, (locator, meta, size) in self.model.items():
            place = sut.get(7, lsn)
            assert place is not None
            assert place.locator == locator == sut.locator(7, lsn)
            assert place.body_bytes == size
            index_entry = digest(meta)
            assert index_entry == (place.plain if place.plain is not None else place.meta)
            puts, total = live.get(segment_of(locator), (0, 0))
            live[segment_of(locator)] = puts + 1, total + size + FRAME_BYTES
        assert {s: (found.puts, found.bytes) for s, found in sut.live.items()} == live
        used = {c.queue for _, m, _ in self.model.values() if isinstance(c := digest(m), PlainMeta)}
        assert len(sut.names) == len(used), "unused queue names must be freed"

    @invariant()
    def a_takeover_sees_every_message_once(self) -> None:
        held = SequenceSet()
        for lsn in self.model:
            held.add(*unpack_lsn(lsn))
        held.add(65, 900)  # This put is held but not indexed.
        index_view = PartitionIndexView(self.sut, 7)
        seen: dict[int, int] = {}
        missing = []
        for chunk in held.iter_chunks():
            part = index_view.describe_chunk(*chunk)
            for _, _, bits, total in part.plain:
                lsns = [part.base + n for n in range(1024) if bits >> n & 1]
                assert total == sum(self.model[lsn][2] for lsn in lsns)
                assert not seen.keys() & set(lsns)
                seen.update(dict.fromkeys(lsns, 1))
            for lsn, _, size in part.others:
                assert size == self.model[lsn][2]
                assert lsn not in seen
                seen[lsn] = 2
            missing += [part.base + n for n in range(1024) if part.missing >> n & 1]
        assert sorted(seen) == sorted(self.model)
        assert missing == [pack_lsn(65, 900)]


TestIndex = IndexMachine.TestCase
TestIndex.settings = settings(
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "20")),
    stateful_step_count=20,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)

STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "first", "name", "purge"]), st.integers(0, 9), LSNS),
    max_size=60,
)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(STEPS, st.booleans())
def test_a_backlog_is_a_list_sorted_by_priority_and_lsn(
    steps: list[tuple[str, int, int]], refused: bool
) -> None:
    sut, model = Backlog(), set[tuple[int, int]]()
    for what, priority, lsn in steps:
        if what == "add" and all(lsn != other for _, other in model):
            sut.add_run(lsn, 1, priority, 3)
            model.add((-priority, lsn))
        elif what == "first" and model:
            head = sut.head()
            assert head is not None
            assert (-head[0], head[1]) == min(model)
            assert sut.take_first(head[0], 1, None) == [(head[1], head[1])]
            sut.bytes -= 3
            model.remove(min(model))
        elif what == "name":
            assert sut.has(lsn, priority) == ((-priority, lsn) in model)
            left = sut.take_span(priority, lsn, lsn)
            assert left == ((-priority, lsn) in model)
            sut.bytes -= 3 * left
            model.discard((-priority, lsn))
        elif what == "purge":
            levels: dict[int, SequenceSet] = {}
            for base, level, bits in sut.chunks(1 << 99):
                levels.setdefault(level, SequenceSet()).add_chunk(base, bits)
            purged = PurgedBacklog("q", tuple(levels.items()), sut.bytes)
            sut.begin_purge(purged)
            assert purged.messages == len(model)
            assert sut.count == 0
            assert sut.held == len(model)
            if refused:
                sut.cancel_purge(purged)
            else:
                model.clear()
                sut.finish_purge(purged)
        assert sut.count == sut.held == len(model)
        assert sut.bytes == 3 * len(model)
        assert sut.purging_bytes == 0
        assert sut.oldest() == min((d for _, d in model), default=None)
        for priority in range(10):
            mine = sorted(d for p, d in model if p == -priority)
            assert sut.first(priority, 3) == mine[:3]
