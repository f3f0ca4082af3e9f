"""Tests that a batch waits only while requests keep arriving, and never on a timer."""

import asyncio

from lock_manager.vendor.nodekit.system.batching import MAX_ITERATIONS, BatchGate


class FakeInbox:
    """An inbox that starts with one request.

    After `arrive()` is called, it receives one request per event loop iteration, `arrivals` in
    total.
    """

    def __init__(self, arrivals: int) -> None:
        self.request_count, self.arrivals_left, self.flush_count = 1, arrivals, 0
        self.loop = asyncio.get_running_loop()
        self.batching = BatchGate(self.loop, lambda: self.request_count, self.flush)

    def flush(self) -> None:
        self.flush_count += 1

    def arrive(self) -> None:
        if self.arrivals_left:
            self.arrivals_left -= 1
            self.request_count += 1
            self.loop.call_soon(self.arrive)


async def run_iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_no_delay_after_batch_of_one() -> None:
    inbox = FakeInbox(arrivals=0)
    assert inbox.batching.is_ready()
    inbox.batching.record_batch(1)
    assert inbox.batching.is_ready()


async def test_batch_is_flushed_once_when_requests_stop_arriving() -> None:
    inbox = FakeInbox(arrivals=5)
    inbox.batching.record_batch(2)
    inbox.arrive()
    assert not inbox.batching.is_ready()
    assert not inbox.batching.is_ready()  # A second call must not start a second wait.
    await run_iterations(4)
    assert inbox.flush_count == 0
    await run_iterations(10)
    assert (inbox.flush_count, inbox.request_count) == (1, 6)
    assert inbox.batching.is_ready()
    inbox.batching.record_batch(6)
    assert not inbox.batching.is_ready()


async def test_continuous_requests_do_not_delay_batch_forever() -> None:
    inbox = FakeInbox(arrivals=10 * MAX_ITERATIONS)
    inbox.batching.record_batch(2)
    inbox.arrive()
    assert not inbox.batching.is_ready()
    await run_iterations(MAX_ITERATIONS + 2)
    assert inbox.flush_count == 1
