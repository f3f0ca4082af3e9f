"""Programs in which one thread or task runs unrelated work, with and without `owner=`."""

import asyncio
import contextlib
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import flask
import pytest

import lock_manager
from lock_manager import blocking
from lock_support.shared_cluster import force_release, in_thread

pytestmark = [pytest.mark.cluster, pytest.mark.full]

both_modes = pytest.mark.parametrize("reentrant", [False, True])


def hold(lock):
    with lock as held:
        yield held


async def hold_async(lock):
    async with lock as held:
        yield held


@both_modes
def test_job_requests_a_lock_that_its_thread_has_left_held(client, name, reentrant):
    lock = client.lock(name, reentrant=reentrant)
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(lambda: lock.acquire_handle()).result()
        with pytest.raises(
            blocking.AmbiguousHold if reentrant else blocking.NestedLock, match="owner="
        ):
            pool.submit(lambda: lock.acquire_handle()).result()
    held.release()
    assert not client.holders(name)


@both_modes
def test_jobs_with_their_own_owners_take_turns(client, name, reentrant):
    def take():
        return client.lock(name, reentrant=reentrant, owner=object()).acquire_handle()

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(take).result()
        waiting = pool.submit(take)
        first.release()
        assert waiting.result().fencing_token > first.fencing_token


def test_dispatcher_requests_a_lock_that_it_has_handed_to_a_worker(client, name):
    held = client.lock(name).acquire_handle()
    with pytest.raises(blocking.NestedLock, match="owner="):
        client.lock(name).acquire_handle()
    assert not client.lock(name).acquire(blocking=False)
    in_thread(held.release)
    assert not client.holders(name)


@pytest.mark.parametrize("has_owner", [False, True])
def test_view_reenters_the_lock_of_before_request(client, name, has_owner):
    app = flask.Flask(__name__)
    app.testing = True

    def lock():
        owner = id(flask.request.environ) if has_owner else None
        return client.lock(name, reentrant=True, owner=owner)

    @app.before_request
    def begin():
        flask.g.held = lock().acquire_handle()

    @app.get("/")
    def view():
        with lock() as held:
            return str(held.fencing_token == flask.g.held.fencing_token)

    app.teardown_request(lambda _: flask.g.held.release())
    if has_owner:
        assert app.test_client().get("/").text == "True"
    else:
        with pytest.raises(blocking.AmbiguousHold, match="owner="):
            app.test_client().get("/")
    assert not client.holders(name)


def test_caller_without_a_hold_releases_one_of_several_permits(client, name):
    permits = client.lock(name, lock_type="semaphore", limit=3)
    for _ in range(3):
        assert permits.acquire()
    for remaining_count in (2, 1, 0):
        in_thread(lambda: permits.release())
        assert len(client.holders(name)) == remaining_count


@both_modes
def test_thread_requests_the_lock_of_its_suspended_generator(client, name, reentrant):
    lock = client.lock(name, reentrant=reentrant, wait=0.02)
    rows = hold(lock)
    outer = next(rows)
    if reentrant:
        with lock as inner:
            assert inner.fencing_token == outer.fencing_token
    else:
        with pytest.raises(blocking.NestedLock, match="owner="):
            lock.acquire()
    assert outer.remaining
    rows.close()
    assert not client.holders(name)


@both_modes
def test_suspended_generator_with_its_own_owner_excludes_its_thread(client, name, reentrant):
    with contextlib.closing(hold(client.lock(name, reentrant=reentrant, owner=object()))) as rows:
        next(rows)
        assert not client.lock(name, reentrant=reentrant).acquire(timeout=0.02)


@pytest.mark.parametrize("owner", [None, "export"])
def test_generator_reenters_its_lock_on_another_thread(client, name, owner):
    lock = client.lock(name, reentrant=True, wait=0.02, owner=owner)

    def rows():
        with lock as outer:
            yield outer.fencing_token
            with lock as inner:
                yield inner.fencing_token

    with contextlib.closing(rows()) as steps:
        token = next(steps)
        if owner:
            assert in_thread(lambda: next(steps)) == token
        else:
            with pytest.raises(blocking.LockTimeout, match="owner="):
                in_thread(lambda: next(steps))
    assert not client.holders(name)


async def test_loop_over_a_generator_that_loses_its_lock(lock_cluster, async_client, name):
    async def consume():
        async with contextlib.aclosing(hold_async(async_client.lock(name, ttl=3))) as rows:
            async for _ in rows:
                force_release(lock_cluster, name)
                await asyncio.Event().wait()

    with pytest.raises(lock_manager.LeaseLost):
        await consume()


async def test_lost_lock_of_a_generator_whose_task_has_ended(lock_cluster, async_client, name):
    async with contextlib.aclosing(hold_async(async_client.lock(name, ttl=3))) as rows:
        held = await asyncio.ensure_future(anext(rows))
        force_release(lock_cluster, name)
        assert await held.wait_lost(60)
        assert await async_client.lock(name).acquire(timeout=60)


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("is_in_cycle", [False, True])
def test_dropped_generator_releases_its_lock(client, name, is_in_cycle):
    def read_first_row():
        variables = [hold(client.lock(name))]
        variables.append(variables if is_in_cycle else None)
        next(variables[0])

    read_first_row()
    if is_in_cycle:
        gc.collect()
    assert in_thread(lambda: client.lock(name).acquire(timeout=60))


def test_worker_thread_does_not_reenter_the_block_that_started_it(client, name):
    lock, results = client.lock(name, reentrant=True, wait=0), []
    with lock:
        worker = threading.Thread(target=lambda: results.append(lock.acquire()))
        worker.start()
        worker.join()
    assert results == [False]


def test_event_loop_inside_a_block_is_part_of_it(client, name):
    async def nest():
        with pytest.raises(blocking.NestedLock):
            client.lock(name).acquire()
        with client.lock(name, reentrant=True) as inner:
            return inner.fencing_token

    with client.lock(name) as outer:
        assert asyncio.run(nest()) == outer.fencing_token


def test_discarded_exit_stack_keeps_its_hold(client, name):
    lock = client.lock(name)
    with contextlib.ExitStack() as stack:
        held = stack.enter_context(lock)
        stack.pop_all()
    gc.collect()
    assert not held.lost
    held.release()
    assert not client.holders(name)
