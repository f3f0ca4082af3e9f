"""Tests of the limits on response size and memory usage."""

from __future__ import annotations

import platform
import subprocess
import sys
import tracemalloc
from array import array
from pathlib import Path

import pytest

from message_queue.core.delivery.backlog import IndexEntry, WaitingBatches
from message_queue.core.delivery.in_flight import InFlightBatch, Leased
from message_queue.core.delivery.invariants import check
from message_queue.core.delivery.message import MessageMeta, Verdict
from message_queue.core.delivery.partition_queues import MAX_IDLE_QUEUES, PartitionQueues
from message_queue.core.ids import pack_lsn
from message_queue.core.operations import MAX_RESPONSE_BYTES

MEGABYTE = 1 << 20


class Disk:
    """An index in which every message exists and has the given size."""

    def __init__(self, size: int) -> None:
        self.size = size

    def index_entry(self, lsn: int) -> IndexEntry:
        return IndexEntry("q", 0, self.size, 0)

    def sizes(self, first: int, count: int) -> array[int]:
        return array("I", [self.size]) * count


def lsns(taken: list[Leased]) -> list[int]:
    found: list[int] = []
    for each in taken:
        found += range(each.first, each.last + 1) if isinstance(each, InFlightBatch) else [each.lsn]
    return found


@pytest.mark.parametrize("on_disk", [False, True])
@pytest.mark.parametrize("together", [1, 20])
def test_who_asks_for_a_thousand_large_messages_gets_what_an_answer_can_carry(
    on_disk: bool, together: int
) -> None:
    size = MEGABYTE // together
    sut = PartitionQueues(3, Disk(size))  # type: ignore[arg-type]  # partial fake
    body = bytes(size)
    meta = MessageMeta("q", 0, 0)
    first = pack_lsn(3, 1)
    for n in range(0, 10 * together, together):
        sut.put_run(first + n, meta, [body] * together, not on_disk, 0)
    if not on_disk:
        check(sut)
    seen: list[int] = []
    answers = 0
    while taken := sut.take("q", 1000, 60_000, 0):
        answers += 1
        assert size * len(lsns(taken)) <= MAX_RESPONSE_BYTES + MEGABYTE
        seen += lsns(taken)
    assert seen == list(range(first, first + 10 * together)), (
        "each message is delivered once, in order"
    )
    assert answers in (2, 3)
    if not on_disk:
        check(sut)


def test_one_message_is_delivered_however_large() -> None:
    sut = PartitionQueues(3)
    sut.put_run(
        pack_lsn(3, 1), MessageMeta("q", 0, 0), [bytes(2 * MAX_RESPONSE_BYTES)] * 2, True, 0
    )
    for lsn in (pack_lsn(3, 1), pack_lsn(3, 2)):
        assert lsns(sut.take("q", 10, 60_000, 0)) == [lsn]


def test_queues_are_counted_and_those_that_fell_empty_do_not_pile_up() -> None:
    tracemalloc.start()
    sut = PartitionQueues(3)
    for n in range(900):
        sut.put_run(pack_lsn(3, n + 1), MessageMeta(f"q{n}", n, n), [b""], True, 0)
    takes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert takes / 2 < sut.memory_bytes < takes * 2
    for n in range(900, 3_000):
        lsn = pack_lsn(3, n + 1)
        sut.put_run(lsn, MessageMeta(f"q{n}", n, n), [b""], True, 0)
        assert sut.settle(lsn, None) is Verdict.DONE
        sut.remove_all([(lsn, lsn)], 0)
    assert len(sut.queue_names()) <= MAX_IDLE_QUEUES
    assert {f"q{n}" for n in range(900)} <= set(sut.queue_names()), "non-empty queues are kept"


def test_a_lease_that_is_extended_for_hours_leaves_no_timers_behind() -> None:
    sut = PartitionQueues(3)
    for n in range(1, 6):
        sut.put_run(pack_lsn(3, n), MessageMeta("q", 0, 0, expires_ms=99_999_999), [b""], True, 0)
    taken = lsns(sut.take("q", 3, 1_000, 0))
    for now in range(10_000):
        assert sut.extend(taken[now % 3], None, 30_000_000, now) is Verdict.DONE
    assert len(sut.timers.all()) < 2_000
    check(sut)
    sut.tick(30_000_000 + 9_999)
    check(sut)
    assert sut.counts("q").ready == 5, "the leases have expired"
    sut.tick(99_999_999)
    assert len(sut.drain()[1]) == 5, "the messages have expired"


def test_a_group_forgets_those_that_left_behind_a_head_that_stays() -> None:
    sut = PartitionQueues(3)
    sut.put_run(
        pack_lsn(3, 1), MessageMeta("q", 0, 0, group="g", ready_at_ms=1 << 40), [b""], True, 0
    )
    kept = pack_lsn(3, 2)
    sut.put_run(kept, MessageMeta("q", 0, 0, group="g"), [b""], True, 0)
    for n in range(3, 800):
        lsn = pack_lsn(3, n)
        sut.put_run(lsn, MessageMeta("q", 0, 0, group="g"), [b""], True, 0)
        assert sut.settle(lsn, None) is Verdict.DONE
        sut.remove_all([(lsn, lsn)], 0)
    check(sut)
    assert len(sut.by_name["q"].groups["g"].behind) < 200
    sut.settle(pack_lsn(3, 1), None)
    sut.remove_all([(pack_lsn(3, 1), pack_lsn(3, 1))], 0)
    assert lsns(sut.take("q", 9, 1_000, 0)) == [kept]


@pytest.mark.parametrize("headers", [None, bytes(1000)])
@pytest.mark.parametrize("together", [1, 100])
def test_what_waits_in_memory_is_counted_with_all_that_hangs_on_it(
    headers: bytes | None, together: int
) -> None:
    tracemalloc.start()
    waiting_batches = WaitingBatches()
    for n in range(0, 1000, together):
        own = headers + b"%d" % n if headers is not None else None
        meta = MessageMeta("q", 1_000_000 + n, 1_000_000 + n, headers=own)
        waiting_batches.add(
            pack_lsn(3, n + 1), meta, [b"body %d" % (n + k) for k in range(together)]
        )
    takes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert takes / 2 < waiting_batches.bytes < takes * 2
    for lsn in list(waiting_batches.lsns()):
        assert waiting_batches.take_batch("q", 0, lsn, lsn).bodies is not None
    assert waiting_batches.bytes == 0


BUFFERS = """
from resource import RUSAGE_SELF, getpagesize, getrusage
from message_queue.node.memory_budget import retain_freed_memory

retain_freed_memory()
before = getrusage(RUSAGE_SELF).ru_minflt
for _ in range(50):
    buffers = [b"x" * (1 << 20) for _ in range(8)]
    del buffers
print((getrusage(RUSAGE_SELF).ru_minflt - before) * getpagesize() >> 20)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the setting applies only to glibc")
def test_the_buffers_of_one_batch_serve_the_next() -> None:
    service = Path(__file__).parents[3]
    fresh_mib = subprocess.check_output([sys.executable, "-c", BUFFERS], cwd=service, timeout=60)
    assert int(fresh_mib) < 40  # The script allocates 400 MiB in total.
