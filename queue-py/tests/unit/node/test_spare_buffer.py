"""Tests of when the appends for spare followers are sent, and of how they are merged."""

import asyncio
from collections.abc import Callable

import pytest

from message_queue.core.messages import (
    Append,
    AppendReply,
    ConsumerLeases,
    Put,
    is_valid_message,
    put_entry,
)
from message_queue.node.pacing.spare_buffer import (
    MAX_CHECKS,
    MAX_DELAYED_BYTES,
    Outgoing,
    SpareBuffer,
    merge_appends,
)

EPOCH = 1024  # An epoch of node 0.
NEEDED, SPARE = 1, 2


def append(partition: int, *seqs: int, body: bytes = b"x") -> Append:
    return Append(partition, EPOCH, tuple(Put(seq, b"", body) for seq in seqs))


class Harness:
    """A buffer whose timer runs only when the test calls `check`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[Outgoing] = []
        self.stalled_partitions: set[int] = set()
        self.buffer = SpareBuffer(
            self.sent.extend, lambda append: append.partition not in self.stalled_partitions
        )
        self._timers: list[tuple[asyncio.Handle, Callable[[], None]]] = []
        monkeypatch.setattr(asyncio.get_running_loop(), "call_later", self._call_later)

    def _call_later(self, _: float, callback: Callable[[], None]) -> asyncio.Handle:
        handle = asyncio.Handle(callback, (), asyncio.get_running_loop())
        self._timers.append((handle, callback))
        return handle

    def check(self) -> None:
        timers, self._timers = self._timers, []
        for handle, callback in timers:
            if not handle.cancelled():
                callback()

    def delay(self, *appends: Append) -> None:
        self.buffer.send([(SPARE, message) for message in appends], (SPARE,))


async def test_spare_receives_merged_appends_after_the_delay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness(monkeypatch)
    harness.buffer.send([(NEEDED, append(0, 1)), (SPARE, append(0, 1))], (SPARE,))
    harness.delay(append(7, 1), append(0, 2))
    for _ in range(MAX_CHECKS):
        assert harness.sent == [(NEEDED, append(0, 1))]
        harness.check()
    assert harness.sent[1:] == [(SPARE, append(0, 1, 2)), (SPARE, append(7, 1))]
    harness.check()
    assert len(harness.sent) == 3


async def test_overdue_commit_of_any_partition_ends_the_delay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness(monkeypatch)
    harness.stalled_partitions.add(7)
    harness.delay(append(0, 1))
    harness.delay(append(7, 1), append(0, 2))
    harness.check()
    assert harness.sent == [], "the stalled append has not waited for a whole interval yet"
    harness.check()
    assert harness.sent == [(SPARE, append(0, 1, 2)), (SPARE, append(7, 1))]


async def test_only_replies_overtake_delayed_appends(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(monkeypatch)
    reply, leases = AppendReply(9, EPOCH + SPARE, 1, False), ConsumerLeases(0, EPOCH, b"")
    harness.delay(append(0, 1))
    harness.buffer.send([(SPARE, reply), (SPARE, leases)], ())
    harness.delay(append(0, 2))
    harness.buffer.send([(SPARE, append(0, 3))], ())
    expected = [reply, append(0, 1), leases, append(0, 2), append(0, 3)]
    assert harness.sent == [(SPARE, message) for message in expected]


async def test_delayed_bytes_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(monkeypatch)
    body = bytes(MAX_DELAYED_BYTES // 2)
    harness.delay(append(0, 1, body=body))
    assert harness.sent == []
    harness.delay(append(0, 2, body=body))
    assert harness.sent == [(SPARE, append(0, 1, 2, body=body))]


def test_only_consecutive_appends_of_one_epoch_are_merged() -> None:
    run = Append(0, EPOCH, (put_entry(1, b"", [b"a", b"b"]),))
    later_epoch = Append(0, 2 * EPOCH, append(0, 6).entries)
    merged = list(merge_appends([run, append(0, 3), append(0, 5), later_epoch]))
    assert merged == [
        Append(0, EPOCH, run.entries + append(0, 3).entries),
        append(0, 5),
        later_epoch,
    ]
    assert all(is_valid_message(0, message) for message in merged)
