"""Example-based tests for the index. See also `tests/property/test_index_model.py`.

The tests use partition 7. A span is an inclusive range of records: (epoch, first, last).
"""

from array import array

from message_queue.core.delivery.index import Index
from message_queue.core.delivery.message import MessageMeta, encode_meta
from message_queue.core.ids import pack_lsn
from message_queue.storage.segments import pack_locator

EPOCH = 1025
META = encode_meta(MessageMeta("q", 5, 6))


def test_drop_spans_includes_both_ends() -> None:
    index = Index()
    index.put_run(7, pack_lsn(EPOCH, 1), pack_locator(1, 0, 900), META, array("I", [9] * 40))
    index.drop_spans(7, ((EPOCH, 5, 30), (EPOCH, 40, 40)))
    assert list(index.lsns(7)) == [pack_lsn(EPOCH, seq) for seq in (*range(1, 5), *range(31, 40))]
    assert index.count() == 13
    index.drop_spans(7, ((EPOCH, 1, 40),))
    assert index.count() == 0
    assert not index.live, "the segment has no live puts"
