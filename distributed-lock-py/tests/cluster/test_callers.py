"""Tests that a hold belongs to its task, thread or greenlet, in its context."""

import asyncio
import contextlib
import contextvars
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import greenlet
import pytest
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse

import lock_manager
from lock_manager import blocking
from lock_support.shared_cluster import force_release

pytestmark = [pytest.mark.cluster, pytest.mark.full]

both_modes = pytest.mark.parametrize("reentrant", [False, True])


@pytest.fixture(params=["copied context", "greenlets", "greenlets in one context"])
def run_job(request):
    """Return a function that runs jobs as separate callers, all on the same thread."""
    shared = contextvars.Context()
    with ThreadPoolExecutor(1) as pool:
        yield {
            "copied context": lambda job: pool.submit(contextvars.copy_context().run, job).result(),
            "greenlets": lambda job: greenlet.greenlet(job).switch(),
            "greenlets in one context": lambda job: greenlet.greenlet(shared.run).switch(job),
        }[request.param]


def hold(lock):
    with lock as held:
        yield held


def as_generator(lock):
    steps = hold(lock)
    return partial(next, steps), steps.close


def as_decorated_generator(lock):
    steps = lock(pause)()
    return partial(next, steps), steps.close


def pause():
    yield


def as_context_manager(lock):
    manager = contextlib.contextmanager(hold)(lock)
    return manager.__enter__, partial(manager.__exit__, None, None, None)


def as_exit_stack(lock):
    stack = contextlib.ExitStack()
    return partial(stack.enter_context, lock), stack.close


def as_methods(lock):
    return lock.__enter__, lambda: lock.__exit__(None, None, None)


def as_acquire(lock):
    def begin():
        if not lock.acquire():
            raise blocking.LockTimeout

    return begin, lock.release


FORMS = [
    as_generator,
    as_decorated_generator,
    as_context_manager,
    as_exit_stack,
    as_methods,
    as_acquire,
]


@both_modes
@pytest.mark.parametrize("form", FORMS)
def test_jobs_on_one_thread_take_turns(client, name, run_job, form, reentrant):
    lock = client.lock(name, reentrant=reentrant, wait=0.02)
    enter, leave = form(lock)
    run_job(enter)
    with pytest.raises(blocking.LockTimeout) as raised:
        run_job(form(lock)[0])
    assert not isinstance(raised.value, blocking.NestedLock)
    leave()
    assert not client.holders(name)


@pytest.mark.parametrize("form", FORMS[:-1])
def test_function_reenters_what_it_has_entered(client, name, form):
    lock = client.lock(name, reentrant=True, wait=0)
    enter, leave = form(lock)
    enter()
    with lock as held:
        assert [holder.fencing_token for holder in client.holders(name)] == [held.fencing_token]
    with pytest.raises(blocking.NestedLock):
        client.lock(name).acquire()
    leave()
    assert not client.holders(name)


def delegate(steps):
    yield from steps


def relay(steps):
    for step in steps:  # noqa: UP028 - the loop is under test
        yield step


@pytest.mark.parametrize("wrap", [iter, delegate, relay])
def test_loop_body_shares_the_hold_of_its_generator(client, name, wrap):
    lock, tokens = client.lock(name, reentrant=True, wait=0), []
    for _, outer in enumerate(wrap(hold(lock))):
        with pytest.raises(blocking.NestedLock):
            client.lock(name).acquire()
        with lock as inner:
            tokens += [outer.fencing_token, inner.fencing_token]
    assert tokens == [tokens[0]] * 2


def test_hold_that_was_popped_from_its_stack_is_not_shared(client, name):
    def dispatch():
        with contextlib.ExitStack() as stack:
            stack.enter_context(client.lock(name))
            return stack.pop_all()

    job = dispatch()
    with pytest.raises(blocking.NestedLock, match="owner="):
        dispatch()
    job.close()
    assert not client.holders(name)


def test_context_manager_may_pop_its_stack(client, name):
    lock = client.lock(name, reentrant=True, wait=0)

    class Transaction:
        def __enter__(self):
            with contextlib.ExitStack() as stack:
                held = stack.enter_context(lock)
                self.stack = stack.pop_all()
            return held

        def __exit__(self, *error):
            self.stack.close()

    with Transaction() as outer, lock as inner:
        assert outer.fencing_token == inner.fencing_token


def test_context_managers_nest(client, name):
    lock = client.lock(name, reentrant=True, wait=0)
    manager = contextlib.contextmanager(hold)

    def read_token():
        with manager(lock) as held:
            return held.fencing_token

    with manager(lock) as outer, manager(lock) as inner:
        assert outer.fencing_token == inner.fencing_token == read_token()
        assert contextvars.copy_context().run(read_token) == outer.fencing_token


def test_loop_reenters_its_own_holds(client, name):
    lock = client.lock(name, reentrant=True, wait=0, owner="loop")

    def begin():
        return lock.acquire()

    with contextlib.ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(lock)
    for acquired in ([lock.acquire() for _ in range(20)], [begin() for _ in range(20)]):
        assert all(acquired)
        for _ in acquired:
            lock.release()
    assert not client.holders(name)


def test_reentered_hold_outlives_the_outer_block(client, name):
    lock = client.lock(name, reentrant=True, wait=0)

    def begin():
        with lock:
            lock.acquire()

    begin()
    assert client.holders(name)
    with pytest.raises(blocking.AmbiguousHold):
        lock.acquire()
    lock.release()
    assert not client.holders(name)


def test_decorated_generator_keeps_its_hold_on_another_thread(client, name):
    lock, tokens = client.lock(name, reentrant=True, wait=0), []

    def reenter():
        with lock as held:
            tokens.append(held.fencing_token)
        with pytest.raises(blocking.NestedLock):
            client.lock(name).acquire()

    @lock
    def rows():
        try:
            while True:
                yield reenter()
        finally:
            reenter()

    steps = rows()
    next(steps)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, steps).result()
        pool.submit(steps.close).result()
    assert tokens == [tokens[0]] * 3
    assert not client.holders(name)


@pytest.mark.parametrize(("reentrant", "depth"), [(False, 1), (True, 1), (True, 3)])
def test_condition_releases_the_lock_while_it_waits(client, name, reentrant, depth):
    condition, items = threading.Condition(client.lock(name, reentrant=reentrant, wait=60)), []

    def produce():
        for item in range(3):
            with condition:
                items.append(item)
                condition.notify()

    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        for _ in range(depth):
            stack.enter_context(condition)
        for _ in range(2):
            assert not condition.wait(0)
        producer = pool.submit(produce)
        assert condition.wait_for(lambda: len(items) == 3, 60)
        assert client.holders(name)
    producer.result()
    assert not client.holders(name)
    with pytest.raises(RuntimeError):
        condition.notify()


def test_abandoned_generator_releases_its_lock(client, name):
    def read_first_row():
        rows = hold(client.lock(name))
        next(rows)

    read_first_row()
    assert not client.holders(name)


def test_exit_stacks_end_their_own_holds(client, name, run_job):
    lock = client.lock(name, lock_type="shared")
    stacks = [contextlib.ExitStack() for _ in range(3)]
    handles = [run_job(partial(stack.enter_context, lock)) for stack in stacks]
    run_job(stacks[1].close)
    assert [held.remaining > 0 for held in handles] == [True, False, True]


def test_leaving_the_client_keeps_the_lock_of_an_earlier_job(client, name):
    client.lock(name).acquire()
    with client:
        client.lock(f"{name}:inside").acquire()
    assert not client.holders(f"{name}:inside")
    assert client.holders(name)


def test_other_threads_leave_the_clients_blocks_concurrently(client, name):
    """FastAPI ends a `def` dependency on any thread of its pool."""
    stacks = [contextlib.ExitStack() for _ in range(2000)]
    for stack in stacks:
        stack.enter_context(client)
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(contextlib.ExitStack.close, stacks))
    finally:
        sys.setswitchinterval(interval_s)
    with client:  # A block that was left open would keep this one from releasing the lock.
        client.lock(name).acquire()
    assert not client.holders(name)


async def request(app, path):
    """Send a GET request to an ASGI application, and return the body of the response."""
    chunks = []

    async def send(message):
        chunks.append(message.get("body", b""))

    scope = {"type": "http", "method": "GET", "path": path, "query_string": b"", "headers": []}
    await app(scope, asyncio.Event().wait, send)
    return b"".join(chunks)


@both_modes
@pytest.mark.parametrize("path", ["/dependency", "/async_dependency", "/stream"])
async def test_fastapi_requests_take_turns(client, async_client, name, path, reentrant):
    app, inside, entered = FastAPI(), [], threading.Semaphore(0)

    @contextlib.contextmanager
    def exclusively(held):
        inside.append(held)
        entered.release()
        yield held
        assert inside == [held]
        inside.clear()

    def guard():
        with client.lock(name, reentrant=reentrant, wait=60) as held, exclusively(held):
            yield held

    async def async_guard():
        async with async_client.lock(name, reentrant=reentrant, wait=60) as held:
            with exclusively(held):
                yield held

    for route, dependency in (("/dependency", guard), ("/async_dependency", async_guard)):

        @app.get(route)
        async def pay(held=Depends(dependency)):  # noqa: B008
            await asyncio.sleep(0.05)
            return held.fencing_token

    @app.get("/stream")
    def stream():
        return StreamingResponse(part for held in guard() for part in [*" " * 50, token_of(held)])

    def token_of(held):
        return str(held.fencing_token)

    responses = []
    for _ in range(4):  # Each request starts while the thread of the previous one is idle.
        responses.append(asyncio.create_task(request(app, path)))
        assert await asyncio.to_thread(entered.acquire, timeout=60)
    assert len({int(body) for body in await asyncio.gather(*responses)}) == 4


async def test_tasks_do_not_share_a_blocking_hold(client, name):
    lock = client.lock(name, reentrant=True, wait=0)

    async def run():
        return lock.acquire()

    assert await run()
    assert not await asyncio.create_task(run())


# The asyncio client


async def hold_async(lock):
    async with lock as held:
        yield held


async def test_generators_that_one_task_steps_are_one_owner(async_client, name):
    lock = async_client.lock(name)
    async with contextlib.aclosing(hold_async(lock)) as rows:
        await anext(rows)
        with pytest.raises(lock_manager.NestedLock, match="owner="):
            await anext(hold_async(lock))


async def test_decorated_async_generator_keeps_its_hold_in_another_task(async_client, name):
    lock = async_client.lock(name, reentrant=True, wait=0)

    @lock
    async def rows():
        yield lock.held.fencing_token
        with pytest.raises(lock_manager.NestedLock):
            await async_client.lock(name).acquire()
        async with lock as inner:
            yield inner.fencing_token

    steps = rows()
    first, second, _ = [await asyncio.ensure_future(anext(steps, None)) for _ in range(3)]
    assert first == second
    assert not await async_client.holders(name)


async def test_async_context_managers_nest(async_client, name):
    lock = async_client.lock(name, reentrant=True, wait=0)
    manager = contextlib.asynccontextmanager(hold_async)
    async with manager(lock) as outer, manager(lock) as inner:
        assert outer.fencing_token == inner.fencing_token
        assert not await asyncio.create_task(lock.acquire())
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            await stack.enter_async_context(lock)
    assert not await async_client.holders(name)


async def test_async_generators_end_their_own_holds(async_client, name):
    lock = async_client.lock(name, lock_type="shared")
    streams = [hold_async(lock) for _ in range(3)]
    handles = [await anext(stream) for stream in streams]
    await streams[1].aclose()
    assert [held.remaining > 0 for held in handles] == [True, False, True]
    await streams[0].aclose()
    await streams[2].aclose()


async def test_eager_task_is_another_caller(async_client, name):
    lock = async_client.lock(name, reentrant=True, wait=0)

    async def rows():
        async with lock:
            loop = asyncio.get_running_loop()
            yield await asyncio.eager_task_factory(loop, lock.acquire())

    assert [is_acquired async for is_acquired in rows()] == [False]


# Decorated functions


def test_decorated_calls_see_their_own_handles(client, name):
    lock, both_hold = client.lock(lambda key: f"{name}:{key}"), threading.Barrier(2)

    @lock
    def function(key):
        both_hold.wait(60)
        return lock.held.names

    @lock
    def generator(key):
        yield lock.held.names

    @lock
    async def coroutine(key):
        return lock.held.names

    with ThreadPoolExecutor(2) as pool:
        names = list(pool.map(function, range(2)))
    names += [*generator(2), asyncio.run(coroutine(3))]
    assert names == [(f"{name}:{key}",) for key in range(4)]
    assert lock.held is None


def test_interleaved_decorated_generators_see_their_own_handles(client, name):
    lock = client.lock(lambda key: f"{name}:{key}")

    @lock
    def rows(depth):
        for _ in rows(depth - 1) if depth else range(2):
            yield lock.held.names

    assert list(rows(1)) == [(f"{name}:1",)] * 2


async def test_decorated_async_calls_see_their_own_handles(async_client, name):
    lock, both_hold = async_client.lock(lambda key: f"{name}:{key}"), asyncio.Barrier(2)

    @lock
    async def coroutine(key):
        await both_hold.wait()
        return lock.held.names

    @lock
    async def generator(key):
        yield lock.held.names

    names = await asyncio.gather(coroutine(0), coroutine(1))
    names += [each async for each in generator(2)]
    assert names == [(f"{name}:{key}",) for key in range(3)]
    assert lock.held is None


# Holds that have ended


@both_modes
def test_lost_lock_is_acquired_again(lock_cluster, client, name, reentrant):
    lock, handles = client.lock(name, ttl=3, reentrant=reentrant), queue.Queue()

    def elect():
        for _ in range(2):
            lock.acquire()
            handles.put(held := lock.held)
            was_lost = held.wait_lost()
        return was_lost

    with ThreadPoolExecutor(1) as pool:
        elector = pool.submit(elect)
        first = handles.get(timeout=60)
        force_release(lock_cluster, name)
        assert handles.get(timeout=60) is lock.held is not first
        lock.release()
        assert elector.result(timeout=60) is False
    assert not client.holders(name)


def test_release_after_a_loss_spares_the_next_holder(lock_cluster, client, name):
    lock = client.lock(name, ttl=3)
    lock.acquire()
    force_release(lock_cluster, name)
    assert lock.held.wait_lost()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire).result()
    with pytest.raises(blocking.LeaseLost):
        lock.release()
    assert client.holders(name)


@both_modes
async def test_lost_async_lock_is_acquired_again(lock_cluster, async_client, name, reentrant):
    lock = async_client.lock(name, ttl=3, reentrant=reentrant)
    await lock.acquire()
    force_release(lock_cluster, name)
    assert await lock.held.wait_lost()
    assert await lock.acquire(timeout=60)
    watchdog = asyncio.create_task(lock.held.wait_lost())
    await lock.release()
    assert await watchdog is False
    assert not await async_client.holders(name)
