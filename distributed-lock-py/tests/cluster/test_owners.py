"""Tests of explicit owners and of handles."""

import asyncio
import contextlib
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from asgiref.sync import sync_to_async

import lock_manager
from lock_manager import blocking
from lock_support.shared_cluster import force_release, in_thread

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.fixture
def lock(client, name):
    return client.lock(name, reentrant=True, wait=0)


def hold(lock):
    with lock as held:
        yield held


def can_enter(lock):
    if held := lock.acquire_handle():
        held.release()
    return held is not None


def test_owner_spans_generators_threads_and_lock_objects(client, name):
    def lock_of(owner):
        return client.lock(name, reentrant=True, wait=0, owner=owner)

    rows = hold(lock_of(0))
    token = next(rows).fencing_token
    assert in_thread(lock_of(0).acquire)
    assert not any(can_enter(lock_of(other)) for other in (1, None))
    rows.close()
    assert (lock_of(0).held.fencing_token, lock_of(1).held) == (token, None)
    lock_of(0).release()
    assert not client.holders(name)
    with pytest.raises(blocking.InvalidArgument):
        lock_of([])


async def test_owner_spans_tasks(async_client, name):
    lock = async_client.lock(name, reentrant=True, wait=0, owner="job")
    async with lock as outer:
        inner = await asyncio.create_task(lock.acquire_handle())
        await outer.release()
    assert inner.remaining > 0
    await inner.release()
    assert not await async_client.holders(name)


def test_ambiguous_call_raises_and_handles_end_their_own_holds(lock_cluster, client, name):
    lock = client.lock(name)
    first = in_thread(lock.acquire_handle)
    force_release(lock_cluster, name)
    second = in_thread(lock.acquire_handle)
    for call in (lock.release, lambda: lock.held):
        with pytest.raises(blocking.AmbiguousHold):
            in_thread(call)
    with pytest.raises(blocking.LeaseLost):
        first.release()
    assert client.leader(name).fencing_token == second.fencing_token
    second.release()
    with pytest.raises(RuntimeError):
        second.release()


async def test_former_holder_never_gets_the_next_hold(lock_cluster, client, async_client, name):
    lock = async_client.lock(name, ttl=3)

    async def acquire():
        await asyncio.wait_for(lock.acquire(), 60)
        return lock.held

    first = await acquire()
    force_release(lock_cluster, name)
    second = await asyncio.create_task(acquire())
    assert lock.held is first is not second
    for error in (blocking.LeaseLost, RuntimeError):
        with pytest.raises(error):
            await lock.release()
        assert lock.held is None
    assert client.leader(name).fencing_token == second.fencing_token


async def test_helper_threads_acquire_and_release_for_a_task(lock_cluster, client, name):
    lock = client.lock(name, ttl=3)
    for _ in range(3):
        await asyncio.to_thread(lock.acquire)
        assert lock.held.remaining
        await asyncio.to_thread(lock.release)
    await asyncio.to_thread(lock.acquire)
    force_release(lock_cluster, name)
    second = await asyncio.to_thread(lock.acquire_handle)
    with pytest.raises(blocking.AmbiguousHold, match="owner="):
        await asyncio.to_thread(lock.release)
    assert client.leader(name).fencing_token == second.fencing_token


def test_second_release_of_a_thread_spares_the_next_hold(lock):
    def succeed():
        return lock.acquire()

    lock.acquire()
    lock.release()
    assert in_thread(succeed)
    with pytest.raises(RuntimeError):
        lock.release()


async def test_thread_of_a_task_sees_its_hold(async_client, name):
    lock = async_client.lock(name)
    async with lock as held:
        assert await asyncio.to_thread(lambda: lock.held) is held


async def test_synchronous_steps_of_one_asgi_request_are_one_caller(lock):
    def enter(lock):
        with contextlib.suppress(blocking.LockHeld):
            return bool(lock.__enter__())
        return False

    async def serve():
        return [await sync_to_async(step)(lock) for step in (enter, can_enter)]

    assert await asyncio.create_task(serve()) == [True, True]
    assert await asyncio.create_task(serve()) == [False, False]


def test_variables_of_an_ended_job_are_freed(client, name):
    is_freed = threading.Event()

    def job():
        variable = threading.Event()
        weakref.finalize(variable, is_freed.set)
        client.lock(name, ttl=3).acquire()

    in_thread(job)
    assert is_freed.wait(60)


@pytest.mark.parametrize("steps", [1, 2])
async def test_loss_cancels_a_stack_that_a_generator_filled(
    lock_cluster, async_client, name, steps
):
    async def fill(stack):
        yield await stack.enter_async_context(async_client.lock(name, ttl=3))

    async def work():
        async with contextlib.AsyncExitStack() as stack, contextlib.aclosing(fill(stack)) as rows:
            for _ in range(steps):
                await anext(rows, None)
            force_release(lock_cluster, name)
            await asyncio.Event().wait()

    with pytest.raises(blocking.LeaseLost):
        await work()


def test_cycle_among_the_threads_of_one_client_is_found(client):
    both_hold = threading.Barrier(2)

    def work(names):
        with contextlib.suppress(blocking.DeadlockDetected), client.lock(names[0]):
            both_hold.wait(60)
            with client.lock(names[1], wait=60):
                return True
        return False

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(work, ["xy", "yx"])) == [False, True]


async def test_locks_can_be_mocked():
    assert mock.create_autospec(blocking.Lock, instance=True).acquire()
    assert await mock.create_autospec(lock_manager.Lock, instance=True).acquire()
