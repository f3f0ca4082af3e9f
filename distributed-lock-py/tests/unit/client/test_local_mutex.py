"""Tests that `LocalMutexes` admits tasks one at a time, in arrival order."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from lock_manager.client.local_mutex import LocalMutexes


@asynccontextmanager
async def holding(mutexes: LocalMutexes, names: str, timeout_s: float) -> AsyncIterator[None]:
    """Hold the mutexes in `names`, a string in which each character is one name."""
    await mutexes.acquire(names, timeout_s)
    try:
        yield
    finally:
        mutexes.release(names)


async def enter(mutexes: LocalMutexes, order: list[str], label: str, names: str = "a") -> None:
    """Take the mutexes briefly, and record the entry and the exit in `order`."""
    async with holding(mutexes, names, 10):
        order.append(f"{label} in")
        await asyncio.sleep(0)
        order.append(f"{label} out")


async def test_task_arriving_during_handoff_waits_behind_next_waiter() -> None:
    mutexes, order = LocalMutexes(), list[str]()
    async with holding(mutexes, "a", 10):
        waiting = asyncio.create_task(enter(mutexes, order, "first"))
        await asyncio.sleep(0)
    await enter(mutexes, order, "second")
    await waiting
    assert order == ["first in", "first out", "second in", "second out"]


async def test_task_canceled_during_handoff_passes_mutex_on() -> None:
    mutexes, order = LocalMutexes(), list[str]()
    async with holding(mutexes, "a", 10):
        canceled = asyncio.create_task(enter(mutexes, order, "cancelled"))
        waiting = asyncio.create_task(enter(mutexes, order, "next"))
        await asyncio.sleep(0)
    canceled.cancel()
    await waiting
    assert order == ["next in", "next out"]


async def test_mutex_that_is_free_when_the_timer_fires_is_taken() -> None:
    mutexes = LocalMutexes()
    await mutexes.acquire("a", None)
    waiting = asyncio.create_task(mutexes.acquire("a", 0))
    await asyncio.sleep(0)
    mutexes.release("a")
    await waiting
    assert not mutexes.are_free("a")


async def test_zero_timeout_fails_even_during_handoff() -> None:
    mutexes, order = LocalMutexes(), list[str]()
    async with holding(mutexes, "ab", 0):
        waiting = asyncio.create_task(enter(mutexes, order, "first", "b"))
        await asyncio.sleep(0)
        with pytest.raises(TimeoutError):
            async with holding(mutexes, "b", 0):
                pass
    with pytest.raises(TimeoutError):
        async with holding(mutexes, "ab", 0):
            pass
    await waiting
    async with holding(mutexes, "ab", 0):
        pass
