"""Tests that `LocalMutexes` admits tasks one at a time, in arrival order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from lock_manager.client.local_mutex import LocalMutexes


@asynccontextmanager
async def taken(turns: LocalMutexes, names: str, within_s: float) -> AsyncIterator[None]:
    turn = await turns.acquire(names, within_s)
    try:
        yield
    finally:
        turn.release()


async def enter(turns: LocalMutexes, order: list[str], who: str, names: str = "a") -> None:
    async with taken(turns, names, 10):
        order.append(f"{who} in")
        await asyncio.sleep(0)
        order.append(f"{who} out")


async def test_who_comes_between_a_release_and_the_next_ones_waking_waits_behind_it() -> None:
    turns, order = LocalMutexes(), list[str]()
    async with taken(turns, "a", 10):
        waits = asyncio.create_task(enter(turns, order, "first"))
        await asyncio.sleep(0)
    await enter(turns, order, "second")
    await waits
    assert order == ["first in", "first out", "second in", "second out"]


async def test_who_is_cancelled_when_woken_passes_the_turn_on() -> None:
    turns, order = LocalMutexes(), list[str]()
    async with taken(turns, "a", 10):
        cancelled = asyncio.create_task(enter(turns, order, "cancelled"))
        waits = asyncio.create_task(enter(turns, order, "next"))
        await asyncio.sleep(0)
    cancelled.cancel()
    await waits
    assert order == ["next in", "next out"]


async def test_a_try_does_not_wait_not_even_for_a_turn_that_is_being_handed_over() -> None:
    turns, order = LocalMutexes(), list[str]()
    async with taken(turns, "ab", 0):
        waits = asyncio.create_task(enter(turns, order, "first", "b"))
        await asyncio.sleep(0)
        with pytest.raises(TimeoutError):
            async with taken(turns, "b", 0):
                pass
    with pytest.raises(TimeoutError):
        async with taken(turns, "ab", 0):
            pass
    await waits
    async with taken(turns, "ab", 0):
        pass
