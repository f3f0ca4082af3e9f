"""Tests that a batch waits only while requests keep arriving, and never on a timer."""

from __future__ import annotations

import asyncio

from lock_manager.vendor.nodekit.system.batching import MAX_ITERATIONS, BatchScheduler


class Inbox:
    """A fake inbox that can receive one request in each of `arriving` event loop iterations."""

    def __init__(self, arriving: int) -> None:
        self.waiting, self.arriving, self.went = 1, arriving, 0
        self.loop = asyncio.get_running_loop()
        self.batching = BatchScheduler(self.loop, lambda: self.waiting, self.go)

    def go(self) -> None:
        self.went += 1

    def arrive(self) -> None:
        if self.arriving:
            self.arriving -= 1
            self.waiting += 1
            self.loop.call_soon(self.arrive)


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_after_a_batch_of_one_nothing_is_waited_for() -> None:
    inbox = Inbox(arriving=0)
    assert inbox.batching.is_ready()
    inbox.batching.proposed(1)
    assert inbox.batching.is_ready()


async def test_after_a_larger_one_a_turn_without_requests_lets_the_batch_go_once() -> None:
    inbox = Inbox(arriving=5)
    inbox.batching.proposed(2)
    inbox.arrive()
    assert not inbox.batching.is_ready()
    assert not inbox.batching.is_ready()  # A second call must not start a second wait.
    await turns(4)
    assert inbox.went == 0
    await turns(10)
    assert (inbox.went, inbox.waiting) == (1, 6)
    assert inbox.batching.is_ready()
    inbox.batching.proposed(6)
    assert not inbox.batching.is_ready()


async def test_requests_without_end_do_not_hold_a_batch_back() -> None:
    inbox = Inbox(arriving=10 * MAX_ITERATIONS)
    inbox.batching.proposed(2)
    inbox.arrive()
    assert not inbox.batching.is_ready()
    await turns(MAX_ITERATIONS + 2)
    assert inbox.went == 1
