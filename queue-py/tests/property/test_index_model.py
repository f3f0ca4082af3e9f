"""Property tests that compare the index with a dict, and the backlog with a sorted list.

The index tests use partition 7. A put is a stored record, identified by its log sequence number
(LSN). Its meta holds the fields other than the body, and its locator is its position on disk.
"""

import os
import sys
from array import array

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from message_queue.core.delivery.backlog import Backlog, PurgedBacklog
from message_queue.core.delivery.index import (
    BLOCK_BITS,
    BLOCK_SIZE,
    FRAME_BYTES,
    Index,
    IndexView,
)
from message_queue.core.delivery.message import (
    DedupeMark,
    MessageMeta,
    PlainMeta,
    encode_meta,
    reduce_meta,
)
from message_queue.core.ids import pack_lsn, unpack_lsn
from message_queue.core.sequence_sets import SequenceSet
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
).map(encode_meta) | st.just(b"not a valid meta")


class IndexMachine(RuleBasedStateMachine):
    """Random operations, applied to both the index and a dict of (locator, meta, size) by LSN."""

    def __init__(self) -> None:
        super().__init__()
        self.index = Index()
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
            self.index.put(7, lsn, locator, meta, size)
            self.model[lsn] = locator, meta, size

    @rule(
        lsn=LSNS,
        segment=st.integers(1, 3),
        meta=METAS,
        sizes=st.lists(st.integers(0, 5000), min_size=1, max_size=40),
    )
    def put_run(self, lsn: int, segment: int, meta: bytes, sizes: list[int]) -> None:
        locator = pack_locator(segment, lsn % 1000, sum(sizes) + 50)
        self.index.put_run(7, lsn, locator, meta, array("I", sizes))
        for offset, size in enumerate(sizes):
            self.model[lsn + offset] = locator, meta, size

    @rule(lsn=LSNS)
    def drop(self, lsn: int) -> None:
        self.index.drop(7, lsn)
        self.model.pop(lsn, None)

    @rule(low=LSNS, width=st.sampled_from([0, 3, 9, 1200, 1 << 38]))
    def drop_span(self, low: int, width: int) -> None:
        epoch, first = unpack_lsn(low)
        self.index.drop_spans(7, ((epoch, first, first + width),))
        self.model = {lsn: put for lsn, put in self.model.items() if not low <= lsn <= low + width}

    @rule()
    def restart(self) -> None:
        """Replace the index with one that was written to a snapshot and read back."""
        frames = [encode(page) for page in pages(self.index)]
        end = SnapshotEnd(len(frames), sys.byteorder, (1, 8), (), 0)
        self.index = parse(MAGIC + b"".join(frames) + encode(end)).index

    @invariant()
    def matches_model(self) -> None:
        index, view = self.index, IndexView(self.index, 7)
        assert list(index.lsns(7)) == sorted(self.model)
        assert index.count() == len(self.model)
        live: dict[int, tuple[int, int]] = {}
        for lsn, (locator, meta, size) in self.model.items():
            assert index.locator(7, lsn) == locator
            assert view.sizes(lsn, 1)[0] == size
            entry = view.index_entry(lsn)
            plain = entry and PlainMeta(entry.queue, entry.priority, entry.enqueued_ms)
            extras = index.blocks(7)[lsn >> BLOCK_BITS].extras or {}
            extra = b"" if plain else extras[lsn % BLOCK_SIZE]
            assert reduce_meta(meta) == (plain or extra)
            puts, total = live.get(segment_of(locator), (0, 0))
            live[segment_of(locator)] = puts + 1, total + size + FRAME_BYTES + len(extra)
        assert {segment: (usage.puts, usage.bytes) for segment, usage in index.live.items()} == live
        queue_names = {
            reduced.queue
            for _, stored_meta, _ in self.model.values()
            if isinstance(reduced := reduce_meta(stored_meta), PlainMeta)
        }
        assert len(index.names._numbers) == len(queue_names), "unused queue names must be freed"

    @invariant()
    def chunks_describe_every_put_once(self) -> None:
        held = SequenceSet()
        for lsn in self.model:
            held.add(*unpack_lsn(lsn))
        held.add(65, 900)  # This put is held but not indexed.
        index_view = IndexView(self.index, 7)
        seen: dict[int, int] = {}
        unindexed_lsns = []
        for chunk in held.iter_chunks():
            description = index_view.describe_chunk(*chunk)
            for _, _, bits, total in description.plain:
                lsns = [description.base + n for n in range(1024) if bits >> n & 1]
                assert total == sum(self.model[lsn][2] for lsn in lsns)
                assert not seen.keys() & set(lsns)
                seen.update(dict.fromkeys(lsns, 1))
            for lsn, _, size in description.others:
                assert size == self.model[lsn][2]
                assert lsn not in seen
                seen[lsn] = 2
            unindexed_lsns += [
                description.base + n for n in range(1024) if description.missing >> n & 1
            ]
        assert sorted(seen) == sorted(self.model)
        assert unindexed_lsns == [pack_lsn(65, 900)]


TestIndex = IndexMachine.TestCase
TestIndex.settings = settings(
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "20")),
    stateful_step_count=20,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)

STEPS = st.lists(
    st.tuples(
        st.sampled_from(["add", "take_first", "take_by_lsn", "purge"]), st.integers(0, 9), LSNS
    ),
    max_size=60,
)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(STEPS, st.booleans())
def test_backlog_is_ordered_by_priority_and_lsn(
    steps: list[tuple[str, int, int]], rejected: bool
) -> None:
    backlog, model = Backlog(), set[tuple[int, int]]()
    for action, priority, lsn in steps:
        if action == "add" and all(lsn != model_lsn for _, model_lsn in model):
            backlog.add_run(lsn, 1, priority, 3)
            model.add((-priority, lsn))
        elif action == "take_first" and model:
            head = backlog.head()
            assert head is not None
            assert (-head[0], head[1]) == min(model)
            assert backlog.take_first(head[0], 1, None) == [(head[1], head[1])]
            backlog.bytes -= 3
            model.remove(min(model))
        elif action == "take_by_lsn":
            assert backlog.has(lsn, priority) == ((-priority, lsn) in model)
            removed = backlog.take_span(priority, lsn, lsn)
            assert removed == ((-priority, lsn) in model)
            backlog.bytes -= 3 * removed
            model.discard((-priority, lsn))
        elif action == "purge":
            levels: dict[int, SequenceSet] = {}
            for base, level, bits in backlog.chunks(1 << 99):
                levels.setdefault(level, SequenceSet()).add_chunk(base, bits)
            purged = PurgedBacklog("q", tuple(levels.items()), backlog.bytes)
            backlog.begin_purge(purged)
            assert purged.messages == len(model)
            assert backlog.count == 0
            assert backlog.held == len(model)
            if rejected:
                backlog.cancel_purge(purged)
            else:
                model.clear()
                backlog.finish_purge(purged)
        assert backlog.count == backlog.held == len(model)
        assert backlog.bytes == 3 * len(model)
        assert backlog.purging_bytes == 0
        assert backlog.oldest() == min((model_lsn for _, model_lsn in model), default=None)
        for priority in range(10):
            lsns = sorted(
                model_lsn for negated_priority, model_lsn in model if negated_priority == -priority
            )
            spans = backlog.after(priority, 0, 3)
            assert [lsn for first, last in spans for lsn in range(first, last + 1)] == lsns[:3]
