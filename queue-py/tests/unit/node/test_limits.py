"""Tests of the limits on response size and memory usage.

An LSN (log sequence number) identifies a message. A run is a sequence of messages with consecutive
LSNs that share their metadata.
"""

import platform
import subprocess
import sys
import tracemalloc
from array import array
from itertools import count
from pathlib import Path

import pytest

from message_queue.core.delivery.backlog import WaitingBatches
from message_queue.core.delivery.in_flight import InFlightBatch, Leased
from message_queue.core.delivery.index import IndexEntry
from message_queue.core.delivery.message import MessageMeta, Receipt, Settings, Verdict
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.queue_table import MAX_IDLE_QUEUES
from message_queue.core.ids import pack_lsn
from message_queue.core.operations import MAX_RESPONSE_BYTES, Consume
from queue_support.delivery_helpers import all_timers, cached_lsns
from queue_support.delivery_invariants import check

MEGABYTE = 1 << 20


class FakeIndex:
    """An index in which every message exists and has the given size."""

    def __init__(self, size: int) -> None:
        self.size = size

    def index_entry(self, lsn: int) -> IndexEntry:
        return IndexEntry("q", 0, self.size, 0)

    def sizes(self, first: int, count: int) -> array[int]:
        return array("I", [self.size]) * count


def leased_lsns(leased: list[Leased]) -> list[int]:
    """Return the LSN of every leased message, with batches expanded."""
    result: list[int] = []
    for item in leased:
        result += (
            range(item.first, item.last + 1) if isinstance(item, InFlightBatch) else [item.lsn]
        )
    return result


@pytest.mark.parametrize("on_disk", [False, True])
@pytest.mark.parametrize("run_length", [1, 20])
def test_large_consume_is_limited_by_response_size(on_disk: bool, run_length: int) -> None:
    size = MEGABYTE // run_length
    queues = PartitionQueues(3, FakeIndex(size))  # type: ignore[arg-type]  # partial fake
    body = bytes(size)
    meta = MessageMeta("q", 0, 0)
    first_lsn = pack_lsn(3, 1)
    for n in range(0, 10 * run_length, run_length):
        queues.put_run(first_lsn + n, meta, [body] * run_length, not on_disk, 0)
    if not on_disk:
        check(queues)
    delivered_lsns: list[int] = []
    response_count = 0
    while leased := queues.dispatcher.take(Consume("q", 1000, visibility_ms=60_000), 0):
        response_count += 1
        assert size * len(leased_lsns(leased)) <= MAX_RESPONSE_BYTES + MEGABYTE
        delivered_lsns += leased_lsns(leased)
    assert delivered_lsns == list(range(first_lsn, first_lsn + 10 * run_length)), (
        "each message is delivered once, in order"
    )
    assert response_count in (2, 3)
    if not on_disk:
        check(queues)


def test_oversized_message_is_delivered_alone() -> None:
    queues = PartitionQueues(3)
    queues.put_run(
        pack_lsn(3, 1), MessageMeta("q", 0, 0), [bytes(2 * MAX_RESPONSE_BYTES)] * 2, True, 0
    )
    for lsn in (pack_lsn(3, 1), pack_lsn(3, 2)):
        assert leased_lsns(queues.dispatcher.take(Consume("q", 10, visibility_ms=60_000), 0)) == [
            lsn
        ]


def use_queue(queues: PartitionQueues, name: str, seq: int) -> None:
    """Store one message in a queue, and ack it."""
    lsn = pack_lsn(3, seq)
    queues.put_run(lsn, MessageMeta(name, 0, 0), [b""], True, 0)
    assert queues.leases.settle(lsn, None) is Verdict.DONE
    queues.remove_all([(lsn, lsn)], 0)


def test_queues_count_toward_memory_and_idle_ones_are_dropped() -> None:
    tracemalloc.start()
    queues = PartitionQueues(3)
    for n in range(900):
        queues.put_run(pack_lsn(3, n + 1), MessageMeta(f"q{n}", n, n), [b""], True, 0)
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert allocated / 2 < queues.table.memory_bytes < allocated * 2
    for n in range(900, 3_000):
        use_queue(queues, f"q{n}", n + 1)
    not_empty, most_recent = range(900), range(3_000 - MAX_IDLE_QUEUES, 3_000)
    assert queues.table.queue_names() == [f"q{n}" for n in (*not_empty, *most_recent)]


def test_unused_queues_do_not_displace_live_ones() -> None:
    queues, seqs = PartitionQueues(3), count(1)
    live = ("busy", "polled", "waiting", "configured", "refilled")
    for name in live:
        use_queue(queues, name, next(seqs))
    queues.dispatcher.wait(1, Consume("waiting", 1))
    queues.configure("configured", Settings(), 0)
    queues.put_run(pack_lsn(3, next(seqs)), MessageMeta("refilled", 0, 0), [b""], True, 0)
    for n in range(3 * MAX_IDLE_QUEUES):
        use_queue(queues, f"reply{n}", next(seqs))
        assert all(map(queues.table.exists, (*live, f"reply{n}")))
        if n % (MAX_IDLE_QUEUES // 2) == 0:
            use_queue(queues, "busy", next(seqs))
            queues.dispatcher.wait(2, Consume("polled", 1))
            queues.dispatcher.cancel(2)
        check(queues)
    queues.dispatcher.cancel(1)
    for n in range(MAX_IDLE_QUEUES):
        use_queue(queues, f"later{n}", next(seqs))
    assert list(filter(queues.table.exists, live)) == ["configured", "refilled"]


def test_purged_queues_are_forgotten_too() -> None:
    queues = PartitionQueues(3)
    for n in range(2 * MAX_IDLE_QUEUES):
        first = pack_lsn(3, 2 * n + 1)
        queues.put_run(first, MessageMeta(f"q{n}", 0, 0), [b"", b""], True, 0)
        queues.purges.begin(f"q{n}")
        _, backlog, _ = queues.purges.take_slice(f"q{n}", first + 1, 1000)
        queues.purges.end(f"q{n}", 0)
        assert backlog is not None
        queues.purges.on_committed(backlog)
    assert len(queues.table.by_name) == MAX_IDLE_QUEUES


def test_repeated_extends_do_not_leak_timers() -> None:
    queues = PartitionQueues(3)
    for n in range(1, 6):
        queues.put_run(
            pack_lsn(3, n), MessageMeta("q", 0, 0, expires_ms=99_999_999), [b""], True, 0
        )
    leased = leased_lsns(queues.dispatcher.take(Consume("q", 3, visibility_ms=1_000), 0))
    for now_ms in range(10_000):
        assert (
            queues.leases.extend(leased[now_ms % 3], Receipt(3, 1), 30_000_000, now_ms)
            is Verdict.DONE
        )
    assert len(all_timers(queues.table.timers)) < 2_000
    check(queues)
    queues.tick(30_000_000 + 9_999)
    check(queues)
    assert queues.table.counts("q").ready == 5, "the leases have expired"
    queues.tick(99_999_999)
    # The second item of the result is the list of removals.
    assert len(queues.drain()[1]) == 5, "the messages have expired"


def test_blocked_group_does_not_leak_removed_messages() -> None:
    """The group's first message is delayed, so it blocks the later ones while they are acked."""
    queues = PartitionQueues(3)
    queues.put_run(
        pack_lsn(3, 1), MessageMeta("q", 0, 0, group="g", ready_at_ms=1 << 40), [b""], True, 0
    )
    survivor = pack_lsn(3, 2)
    queues.put_run(survivor, MessageMeta("q", 0, 0, group="g"), [b""], True, 0)
    for n in range(3, 800):
        lsn = pack_lsn(3, n)
        queues.put_run(lsn, MessageMeta("q", 0, 0, group="g"), [b""], True, 0)
        assert queues.leases.settle(lsn, None) is Verdict.DONE
        queues.remove_all([(lsn, lsn)], 0)
    check(queues)
    assert len(queues.table.by_name["q"].groups["g"].behind) < 200
    queues.leases.settle(pack_lsn(3, 1), None)
    queues.remove_all([(pack_lsn(3, 1), pack_lsn(3, 1))], 0)
    assert leased_lsns(queues.dispatcher.take(Consume("q", 9, visibility_ms=1_000), 0)) == [
        survivor
    ]


@pytest.mark.parametrize("headers", [None, bytes(1000)])
@pytest.mark.parametrize("run_length", [1, 100])
def test_memory_estimate_includes_headers_and_overhead(
    headers: bytes | None, run_length: int
) -> None:
    tracemalloc.start()
    waiting_batches = WaitingBatches()
    for n in range(0, 1000, run_length):
        unique_headers = headers + b"%d" % n if headers is not None else None
        meta = MessageMeta("q", 1_000_000 + n, 1_000_000 + n, headers=unique_headers)
        waiting_batches.add(
            pack_lsn(3, n + 1), meta, [b"body %d" % (n + k) for k in range(run_length)]
        )
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert allocated / 2 < waiting_batches.bytes < allocated * 2
    for lsn in cached_lsns(waiting_batches):
        assert waiting_batches.take_batch("q", 0, lsn, lsn).bodies is not None
    assert waiting_batches.bytes == 0


PAGE_FAULT_SCRIPT = """
from resource import RUSAGE_SELF, getpagesize, getrusage
from message_queue.node.partition.memory_budget import retain_freed_memory

retain_freed_memory()
before = getrusage(RUSAGE_SELF).ru_minflt
for _ in range(50):
    buffers = [b"x" * (1 << 20) for _ in range(8)]
    del buffers
print((getrusage(RUSAGE_SELF).ru_minflt - before) * getpagesize() >> 20)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the setting applies only to glibc")
def test_freed_buffers_are_reused() -> None:
    service_dir = Path(__file__).parents[3]
    faulted_mib = subprocess.check_output(
        [sys.executable, "-c", PAGE_FAULT_SCRIPT], cwd=service_dir, timeout=60
    )
    assert int(faulted_mib) < 40  # The script allocates 400 MiB in total.
