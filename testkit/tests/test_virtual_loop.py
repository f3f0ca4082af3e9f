"""Tests for the virtual event loop and its simulated processes."""

import asyncio
import inspect
import time
from random import Random

import pytest

from testkit.sim.virtual_loop import DeadlockError, VirtualLoop, current_process, run_virtually

FINALLY_RAN = -1  # A marker in the list of ticks that cannot be mistaken for a time.


async def record_ticks(ticks: list[float]) -> None:
    """Append the time once per second, and `FINALLY_RAN` if the `finally` block runs."""
    loop = asyncio.get_running_loop()
    try:
        while True:
            await asyncio.sleep(1)
            ticks.append(loop.time())
    finally:
        ticks.append(FINALLY_RAN)


def test_sleep_and_blocking_calls_use_virtual_time() -> None:
    async def main(loop: VirtualLoop) -> tuple[float, int]:
        await asyncio.sleep(3600)
        started_s = loop.time()
        assert await asyncio.to_thread(lambda: 7) == 7
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 // 0)
        assert 0 < loop.time() - started_s < 0.01
        return loop.time(), loop.iterations

    started_s = time.monotonic()
    now_s, iterations = run_virtually(main, Random(1))
    assert now_s > 3600
    assert iterations < 50
    assert time.monotonic() - started_s < 30


def test_pause_defers_callbacks_and_kill_drops_them() -> None:
    ticks: list[float] = []

    async def main(loop: VirtualLoop) -> None:
        process = loop.process("p", offset_ms=500, drift=0.5)
        process.spawn(record_ticks(ticks))
        calling_processes = []
        process.call(lambda: calling_processes.append(current_process()))
        await asyncio.sleep(2.5)
        assert calling_processes == [process]
        assert ticks == [1, 2]
        assert process.now_ms() == 500 + 3_750  # The offset, plus 2.5 s on a clock 50% fast.
        process.pause()
        await asyncio.sleep(5)
        assert ticks == [1, 2]
        process.resume()
        await asyncio.sleep(1.2)
        assert ticks == [1, 2, 7.5, 8.5]
        process.kill()
        await asyncio.sleep(5)

    run_virtually(main, Random(1))
    # The `finally` block may run when the loop is closed, so ignore later entries.
    assert ticks[:4] == [1, 2, 7.5, 8.5]
    assert FINALLY_RAN not in ticks[:4]


def test_waiting_forever_raises_deadlock_error() -> None:
    async def main(loop: VirtualLoop) -> None:
        await loop.create_future()

    with pytest.raises(DeadlockError):
        run_virtually(main, Random(1))


def test_run_closes_the_tasks_that_its_cleanup_creates() -> None:
    ticks: list[float] = []
    cleanup = record_ticks(ticks)

    async def main(loop: VirtualLoop) -> None:
        async def work() -> None:
            try:
                await asyncio.sleep(100)
            finally:
                tasks.append(loop.create_task(cleanup))

        tasks = [loop.create_task(work())]
        await asyncio.sleep(1)

    run_virtually(main, Random(1))
    # Otherwise, Python would warn that the coroutine was never awaited.
    assert inspect.getcoroutinestate(cleanup) == inspect.CORO_CLOSED


def test_run_closes_the_coroutines_that_its_cleanup_gathers() -> None:
    cleanup = record_ticks([])

    async def main(loop: VirtualLoop) -> None:
        async def work() -> None:
            try:
                await asyncio.sleep(100)
            finally:
                await asyncio.gather(cleanup)

        loop.process("node").spawn(work())
        await asyncio.sleep(1)

    run_virtually(main, Random(1))
    assert inspect.getcoroutinestate(cleanup) == inspect.CORO_CLOSED
