"""Tests of `held` and `release` in code other than the function that has acquired the lock."""

import asyncio
import cmd
import contextlib
import io
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from fastapi import BackgroundTasks, FastAPI

import lock_manager
from lock_manager import blocking
from lock_support.shared_cluster import force_release, in_thread

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PERMITS = {"lock_type": "semaphore", "limit": 3}


# Permits that other code releases


@pytest.mark.parametrize("owner", [None, "jobs"])
def test_callbacks_return_the_permits_of_a_bounded_executor(client, name, owner):
    permits, three_run = client.lock(name, owner=owner, **PERMITS), threading.Barrier(3)
    with ThreadPoolExecutor(6) as pool:
        for _ in range(12):
            assert permits.acquire(timeout=60)
            pool.submit(three_run.wait, 60).add_done_callback(lambda _: permits.release())
    assert not client.holders(name)


@pytest.mark.parametrize("passes_method", [False, True])
async def test_background_tasks_return_the_permits_of_requests(client, name, passes_method):
    app, exports = FastAPI(), client.lock(name, **PERMITS)
    responses, may_finish = asyncio.Queue(), asyncio.Event()

    @app.get("/")
    def start_export(tasks: BackgroundTasks):
        if not exports.acquire(blocking=False):
            return "busy"
        tasks.add_task(may_finish.wait)
        tasks.add_task(exports.release if passes_method else lambda: exports.release())
        return "started"

    async def send(message):
        if "body" in message:
            responses.put_nowait(message["body"])

    for _ in range(2):
        scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
        async with asyncio.TaskGroup() as requests:
            for expected in [b'"started"'] * 3 + [b'"busy"'] * 2:
                requests.create_task(app(dict(scope), asyncio.Event().wait, send))
                assert await responses.get() == expected
            may_finish.set()
        may_finish.clear()
        assert not client.holders(name)


async def test_child_task_sees_and_releases_the_permit_of_its_context(async_client, name):
    permits, three_run = async_client.lock(name, **PERMITS), asyncio.Barrier(3)

    async def work(held):
        await three_run.wait()
        assert permits.held is held
        await permits.release()
        assert not held.remaining

    async with asyncio.TaskGroup() as tasks:
        for _ in range(9):
            await permits.acquire()
            tasks.create_task(work(permits.held))
    assert not await async_client.holders(name)


def test_concurrent_releases_end_different_permits(client, name, monkeypatch):
    permits, both_selected = client.lock(name, **PERMITS), threading.Barrier(2)
    select, selections = blocking.Lock._select, []

    def select_together(*args, **kwargs):
        selections.append(hold := select(*args, **kwargs))
        if len(selections) <= 2:
            both_selected.wait(60)
        return hold

    for _ in range(2):
        permits.acquire()
    monkeypatch.setattr(blocking.Lock, "_select", select_together)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: permits.release(), range(2)))
    assert not client.holders(name)


def test_release_spares_a_permit_whose_handle_was_returned(client, name):
    permits = client.lock(name, **PERMITS)
    held = in_thread(lambda: permits.acquire_handle())
    assert in_thread(lambda: permits.acquire())
    permits.release()
    held.release()
    assert not client.holders(name)


@pytest.mark.parametrize("has_one_dispatcher", [False, True])
def test_lost_permit_is_released_before_a_live_one(lock_cluster, client, name, has_one_dispatcher):
    permits = client.lock(name, ttl=3, **PERMITS)

    def acquire():
        assert permits.acquire()
        return permits.held

    def release():
        permits.release()

    first = acquire() if has_one_dispatcher else in_thread(acquire)
    force_release(lock_cluster, name)
    assert first.wait_lost(60)
    acquire()
    with pytest.raises(blocking.LeaseLost):
        in_thread(release)
    assert len(client.holders(name)) == 1
    in_thread(release)
    assert not client.holders(name)


async def test_earlier_worker_of_a_dispatcher_keeps_its_lost_hold(lock_cluster, async_client, name):
    lock, is_replaced = async_client.lock(name, ttl=3), asyncio.Event()

    async def work():
        await is_replaced.wait()
        assert lock.held.lost
        await lock.release()

    await lock.acquire()
    worker = asyncio.create_task(work())
    force_release(lock_cluster, name)
    assert await lock.held.wait_lost(60)
    await lock.acquire()
    is_replaced.set()
    with pytest.raises(lock_manager.LeaseLost):
        await worker
    assert await async_client.holders(name)


# Handlers that one thread or task dispatches


@pytest.mark.parametrize("uses_block", [False, True])
async def test_handlers_of_one_connection_share_its_permit(async_client, name, uses_block):
    seats, all_connected = async_client.lock(name, **PERMITS), asyncio.Barrier(3)

    class Viewer:
        async def connect(self):
            self.held = await (seats.__aenter__() if uses_block else seats.acquire_handle())
            await all_connected.wait()

        async def disconnect(self):
            assert seats.held is self.held
            await (seats.__aexit__(None, None, None) if uses_block else seats.release())
            assert not self.held.remaining

    async def serve(viewer, messages):
        for message in messages:
            await getattr(viewer, message)()

    await asyncio.gather(*(serve(Viewer(), ["connect", "disconnect"] * 2) for _ in range(3)))
    assert not await async_client.holders(name)


async def test_second_release_of_a_handler_spares_another_connection(async_client, name):
    seats = async_client.lock(name, **PERMITS)

    async def connect():
        await seats.acquire()

    async def disconnect():
        await seats.release()

    async def serve(handlers):
        for handler in handlers:
            await handler()

    await asyncio.create_task(serve([connect]))
    with pytest.raises(RuntimeError, match="not held"):
        await asyncio.create_task(serve([connect, disconnect, disconnect]))
    assert len(await async_client.holders(name)) == 1


async def test_asyncio_condition_wakes_consumers_repeatedly(async_client, name):
    condition, items, waits = asyncio.Condition(async_client.lock(name)), [], asyncio.Semaphore(0)

    async def consume():
        async with condition:
            while not items:
                waits.release()
                await condition.wait()
            return items.pop()

    consumers = asyncio.gather(consume(), consume())
    for item, waiting_count in enumerate((2, 1)):
        for _ in range(waiting_count):
            await waits.acquire()
        async with condition:
            items.append(item)
            condition.notify_all()
    assert sorted(await consumers) == [0, 1]


def test_commands_lock_and_unlock_after_an_earlier_block(client, name):
    lock, results = client.lock(name), []

    class Shell(cmd.Cmd):
        use_rawinput = False

        def do_lock(self, _):
            results.append(lock.acquire(blocking=False))

        def do_unlock(self, _):
            lock.release()

        def do_quit(self, _):
            return True

    with lock:
        pass
    Shell(stdin=io.StringIO("lock\nlock\nunlock\nlock\nunlock\nquit\n")).cmdloop()
    assert (results, client.holders(name)) == ([True, False, True], [])


def test_one_handler_unlocks_after_an_earlier_call_has_failed(client, name):
    lock = client.lock(name)

    def handle(path):
        return lock.acquire(blocking=False) if path == "/lock" else lock.release()

    with ThreadPoolExecutor(1) as pool:
        paths = ["/lock", "/lock", "/unlock"] * 2
        assert list(pool.map(handle, paths)) == [True, False, None] * 2


# Callers without a hold


@pytest.mark.parametrize("holder", ["other thread", "other client first"])
@pytest.mark.parametrize("form", ["acquire", "helper", "block"])
def test_failed_job_does_not_reach_another_hold(client, name, holder, form):
    lock, other = client.lock(name, wait=0), client.lock(name)

    def take():
        return lock.acquire()

    def job():
        if form == "block":
            with pytest.raises(blocking.LockHeld), lock:
                pass
        else:
            assert not (take() if form == "helper" else lock.acquire())
        if holder == "other client first":
            held.release()
            assert in_thread(take)
        assert lock.held is None
        with pytest.raises(RuntimeError, match="not held"):
            lock.release()

    with ThreadPoolExecutor(1) as pool:
        if holder == "other client first":
            held = other.acquire_handle()
        else:
            assert take()
        pool.submit(job).result()
    assert client.holders(name)


@pytest.mark.parametrize("failure", ["busy", "canceled", "wait_for"])
async def test_failed_child_task_does_not_reach_its_parents_hold(async_client, name, failure):
    lock = async_client.lock(name)

    async def job():
        with contextlib.suppress(TimeoutError):
            if failure == "wait_for":
                await asyncio.wait_for(lock.acquire(), 0.01)
            else:
                async with asyncio.timeout(0.01):
                    await lock.acquire(blocking=failure == "canceled")
        assert lock.held is None
        with pytest.raises(RuntimeError, match="not held"):
            lock.release()

    await lock.acquire()
    await asyncio.create_task(job())
    await lock.release()


# Costs


def test_acquire_costs_no_more_with_many_locks(client, name):
    def count_calls(number):
        calls = []
        sys.setprofile(lambda frame, *_: calls.append("ownership" in frame.f_code.co_filename))
        try:
            lock = client.lock(f"{name}{number}", ttl_ms=None)
            assert lock.acquire()
        finally:
            sys.setprofile(None)
        return sum(calls)

    counts = [count_calls(number) for number in range(100)]
    assert max(counts[20:]) <= 2 * counts[0]
    with pytest.raises(blocking.NestedLock):
        client.lock(f"{name}7").acquire()
