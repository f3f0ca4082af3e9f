"""Tests of the asyncio client on event loops that are blocked, short-lived or concurrent."""

import asyncio
import gc
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from lock_manager.client.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_requests_are_sent_from_the_callers_thread(async_client, name, monkeypatch):
    senders, post = set(), Cluster.post

    def record(cluster, path, body, **options):
        senders.add((path, threading.current_thread()))
        return post(cluster, path, body, **options)

    monkeypatch.setattr(Cluster, "post", record)
    monkeypatch.setattr("lock_manager.client.watchdog.Watchdog.watch", lambda *_: None)
    lock = async_client.lock(name, ttl=600)
    async with lock:
        pass
    await lock.acquire()
    await lock.release()
    assert senders == {(path, threading.current_thread()) for path in ("/acquire", "/release")}


@pytest.mark.parametrize("form", ["dropped", "stored", "awaited by a task", "canceled"])
async def test_release_completes_while_the_loop_is_blocked(async_client, client, name, form):
    lock = async_client.locks([name, f"{name}2"], ttl_ms=None)
    held = await lock.acquire_handle()
    release = lock.release()
    if form == "dropped":
        release = None
    elif form == "awaited by a task":
        release = asyncio.create_task(release)
        await asyncio.sleep(0)
    elif form == "canceled":
        asyncio.create_task(release).cancel()
        release = None
    with client.locks([name, f"{name}2"], wait=60):
        pass
    if release is not None:
        await release
    assert not await held.wait_lost()


async def test_stored_release_completes_on_a_running_loop(async_client, name):
    lock = async_client.lock(name, ttl_ms=None)
    await lock.acquire()
    release = lock.release()
    assert await lock.acquire(timeout=60)
    await release
    assert await async_client.holders(name)


async def test_first_acquire_outlasts_a_block_longer_than_its_wait(async_client, name):
    acquire = asyncio.create_task(async_client.lock(name, wait=2).acquire())
    await asyncio.sleep(0)
    time.sleep(3)  # noqa: ASYNC251 - block the loop
    assert await acquire


@pytest.mark.filterwarnings("error")
def test_each_short_lived_loop_closes_its_connections(client, name):
    @client.lock(name)
    async def view():
        return True

    assert all(asyncio.run(view()) for _ in range(5))
    client.close()
    gc.collect()


# The collector finalizes a loop that was never closed, and the loop's generators, in any order. If
# a generator comes first, asyncio schedules its `aclose` on a loop that will not run again.
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore:coroutine method 'aclose'")
def test_client_does_not_keep_a_discarded_loop_alive(client, name, caplog):
    @client.lock(name)
    async def view():
        return weakref.ref(asyncio.get_running_loop())

    loops = [asyncio.SelectorEventLoop().run_until_complete(view()) for _ in range(5)]
    asyncio.run(view())
    for _ in range(2):  # The first collection only runs the finalizers.
        gc.collect()
    assert [loop() for loop in loops] == [None] * 5
    assert "Task was destroyed" not in caplog.text


@pytest.mark.filterwarnings("error")
async def test_read_on_a_short_lived_loop_closes_its_connection(async_client, name):
    for _ in range(3):
        assert await asyncio.to_thread(asyncio.run, async_client.holders(name)) == []
    gc.collect()


async def test_canceled_close_leaves_no_connection(async_client, name, monkeypatch):
    loop, transports = asyncio.get_running_loop(), []

    async def record(*args, connect=loop.create_connection, **kwargs):
        transport, protocol = await connect(*args, **kwargs)
        transports.append(transport)
        return transport, protocol

    monkeypatch.setattr(loop, "create_connection", record)
    async with async_client.lock(name):
        await async_client.holders(name)
    closing = asyncio.create_task(async_client.close())
    while not closing.done():  # A cancel scope of anyio cancels every await too.
        await asyncio.sleep(0)
        closing.cancel()
    assert transports
    assert all(transport.is_closing() for transport in transports)


async def test_tasks_of_concurrent_loops_take_turns(async_client, name):
    inside, tokens = [], []

    async def work():
        for _ in range(10):
            async with async_client.lock(name, wait=60) as held:
                inside.append(held)
                await asyncio.sleep(0)
                assert inside == [held]
                tokens.append(inside.pop().fencing_token)

    async def work_twice():
        await asyncio.gather(work(), work())

    await asyncio.gather(*(asyncio.to_thread(asyncio.run, work_twice()) for _ in range(3)), work())
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 70


async def test_loop_that_ends_leaves_no_hold_and_no_waiter(async_client, client, name):
    async def start_and_return():
        lock = async_client.lock(name, ttl_ms=None)
        await lock.acquire()
        waiting = asyncio.create_task(async_client.lock(name, lock_type="shared").acquire())
        await async_client.holders(name)
        lock.release()
        return waiting

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(asyncio.run, start_and_return()).result().cancelled()
    assert client.lock(name).acquire(timeout=60)


async def test_closing_ends_a_wait_on_another_loop(async_client, client, name):
    async def wait():
        with pytest.raises(RuntimeError, match="closed"):
            await async_client.lock(name, ttl_ms=None).acquire()
        return asyncio.current_task().cancelling()

    with client.lock(name, lock_type="shared"):
        waiting = asyncio.ensure_future(asyncio.to_thread(asyncio.run, wait()))
        reader = client.lock(name, lock_type="shared")
        while await asyncio.to_thread(reader.acquire, False):  # A waiting writer keeps readers out.
            reader.release()
        await async_client.close()
        assert await waiting == 0
    assert not client.holders(name)
