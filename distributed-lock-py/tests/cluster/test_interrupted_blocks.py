"""Tests of `held.lost` in blocks that end while a thread may still be doing their work."""

import asyncio
from contextlib import aclosing

import pytest

from lock_manager.client.protocol import LockProtocol

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.fixture
def handles():
    return []


@pytest.fixture
def lost_at_release(monkeypatch, handles):
    """Return a list to which each release first adds `lost` of the first handle."""
    results, release = [], LockProtocol.release

    def record(*args, **kwargs):
        results.append(handles[0].lost)
        return release(*args, **kwargs)

    monkeypatch.setattr(LockProtocol, "release", record)
    return results


@pytest.mark.parametrize("form", ["block", "function", "generator"])
async def test_canceled_block_is_lost_before_its_release(
    async_client, name, handles, lost_at_release, form, caplog
):
    lock, has_started = async_client.lock(name, ttl=60), asyncio.Event()

    async def work(held):
        handles.append(held)
        has_started.set()
        await asyncio.Event().wait()

    async def block():
        async with lock as held:
            await work(held)

    @lock
    async def function():
        await work(lock.held)

    @lock
    async def steps():
        yield await work(lock.held)

    async def generator():
        await anext(steps())

    task = asyncio.create_task(
        {"block": block, "function": function, "generator": generator}[form]()
    )
    await has_started.wait()
    watcher = asyncio.create_task(handles[0].wait_lost())
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert set(lost_at_release) == {True}
    assert await watcher
    assert not await async_client.holders(name)
    assert not caplog.records
    with pytest.raises(RuntimeError):
        handles[0].release()


async def test_timeout_in_a_reentered_block_affects_only_its_own_handle(async_client, name):
    async with async_client.lock(name, ttl=60) as outer:
        with pytest.raises(TimeoutError):
            async with async_client.lock(name, reentrant=True) as inner, asyncio.timeout(0):
                await asyncio.Event().wait()
        assert (inner.lost, inner.remaining, outer.lost) == (True, 0, False)
        assert await async_client.holders(name)


async def test_failed_task_group_is_a_loss(async_client, name):
    async def fail():
        raise ValueError

    with pytest.raises(ExceptionGroup):
        async with async_client.lock(name, ttl=60) as held, asyncio.TaskGroup() as group:
            group.create_task(fail())
    assert held.lost


async def test_closed_generator_is_lost(async_client, name):
    async def steps():
        async with async_client.lock(name, ttl=60) as held:
            yield held

    async with aclosing(steps()) as generator:
        held = await anext(generator)
    assert held.lost


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [(KeyboardInterrupt, True), (SystemExit, True), (ValueError, False), (TimeoutError, True)],
)
def test_only_an_interruption_marks_a_blocking_hold_as_lost(
    client, name, handles, lost_at_release, error, is_lost, caplog
):
    def work():
        with client.lock(name, ttl=60) as held:
            handles.append(held)
            raise error

    with pytest.raises(error):
        work()
    assert lost_at_release == [is_lost]
    assert not client.holders(name)
    assert not caplog.records


def test_interruption_after_the_release_is_no_loss(client, name, handles):
    def work():
        with client.lock(name, ttl=60) as held:
            handles.append(held)
            held.release()
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        work()
    assert not handles[0].lost
