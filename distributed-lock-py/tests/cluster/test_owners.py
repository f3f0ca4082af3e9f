"""Tests of explicit owners and handles, and of default owners that no compiler may change."""

import asyncio
import contextlib
import dis
import sys
import textwrap
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import flask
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


@pytest.mark.parametrize("helper", ["wait_for", "to_thread"])
async def test_former_holder_never_gets_the_next_hold(
    lock_cluster, client, async_client, name, helper
):
    uses_thread = helper == "to_thread"
    lock = (client if uses_thread else async_client).lock(name, ttl=3)

    async def acquire():
        await (
            asyncio.to_thread(lock.acquire) if uses_thread else asyncio.wait_for(lock.acquire(), 60)
        )
        return lock.held

    first = await acquire()
    force_release(lock_cluster, name)
    second = await asyncio.create_task(acquire())
    assert lock.held is first is not second
    for error in (blocking.LeaseLost, RuntimeError):
        with pytest.raises(error):
            await (asyncio.to_thread(lock.release) if uses_thread else lock.release())
        assert lock.held is None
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


@pytest.mark.parametrize("program", range(4))
def test_spelling_is_irrelevant_and_no_bytecode_is_read(client, name, lock, monkeypatch, program):
    def begin():
        assert lock.acquire()

    def work():
        assert can_enter(lock)

    def run_steps():
        begin()
        work()

    def take_one(suffix):
        assert client.lock(name + suffix).acquire()

    def take_several():
        for suffix in ("", "2"):
            take_one(suffix)

    def use_alias():
        take = lock.acquire
        assert [take() for _ in range(2)] == [True, True]

    def use_expression():
        assert all(each.acquire() for each in [lock])
        work()

    monkeypatch.setattr(dis, "Bytecode", None)
    with client:
        (run_steps, take_several, use_alias, use_expression)[program]()
        assert sys.gettrace() or sys._getframe().f_trace is None
    assert not client.holders(name)


JOB_LOOPS = {
    "for step in (job, other):\n  step()": True,
    "for step in [job, other]: step()": True,
    "for _ in range(2):\n  other()": True,
    "[job() for _ in range(2)]": True,
    "jobs = [other, job]\nwhile jobs:\n  jobs.pop()()": False,
    "jobs = [job, other]\nfor each in jobs:\n  each()": False,
    "jobs = [lambda: job()] * 2\nfor each in jobs:\n  each()": False,
    "for each in [job] * 2:\n  each()": False,
    "for _ in range(2):\n  run(job)": False,
    "for _ in range(2):\n  take_all()": True,
    "for _ in range(2):\n  run(take_all)": False,
}
JOBS = """
def job(): results.append(lock.acquire() and can_enter(lock))
def other(): job()
def take_all(): results.append(all(each.acquire() for each in [lock]))
def run(function): function()
"""


@pytest.mark.parametrize("is_top_level", [False, True])
@pytest.mark.parametrize("loop", JOB_LOOPS, ids=range(len(JOB_LOOPS)))
def test_loop_is_a_pool_unless_it_calls_its_steps_by_name(lock, loop, is_top_level):
    source, results = JOBS + loop, []
    if not is_top_level:
        source = f"def main():{textwrap.indent(source, '  ')}\nmain()"
    exec(source, {"lock": lock, "results": results, "can_enter": can_enter})  # noqa: S102
    assert results == [True, JOB_LOOPS[loop]]


async def test_jobs_that_a_task_defines_exclude_each_other(async_client, name):
    lock, results = async_client.lock(name, reentrant=True, wait=0), []

    async def job():
        results.append(await lock.acquire() and await lock.acquire())

    jobs = [job, job]
    while jobs:
        await jobs.pop()()
    assert results == [True, False]


async def test_steps_that_a_task_names_are_one_caller(async_client, name):
    lock = async_client.lock(name, reentrant=True, wait=0)

    async def begin():
        assert await lock.acquire()

    for step in (begin, begin):
        await step()


def test_hooks_of_one_flask_request_are_one_caller(lock):
    app, results = flask.Flask(__name__), []
    for _ in range(2):
        app.before_request(lambda: results.append(lock.acquire()))

    def serve():
        for _ in range(2):
            app.test_client().get("/")

    serve()
    assert results == [True, True, False, False]


async def test_synchronous_steps_of_one_asgi_request_are_one_caller(lock):
    async def serve():
        return [await sync_to_async(step)(lock) for step in (blocking.Lock.acquire, can_enter)]

    assert await asyncio.create_task(serve()) == [True, True]
    assert await asyncio.create_task(serve()) == [False, False]


def test_results_do_not_depend_on_the_addresses_of_frames(lock):
    manager = contextlib.contextmanager(hold)

    def nest():
        with manager(lock), manager(lock):
            return True

    def job(number):
        return lock.acquire() if number else lock.acquire(blocking=False)

    assert all(nest() for _ in range(10))
    with ThreadPoolExecutor(1) as pool:
        assert sum(pool.map(job, range(30))) == 1


def test_variables_of_an_ended_job_are_freed(client, name):
    is_freed = threading.Event()

    def job():
        variable = threading.Event()
        weakref.finalize(variable, is_freed.set)
        client.lock(name, ttl=3).acquire()

    in_thread(job)
    assert is_freed.wait(60)


def test_loop_body_includes_its_handlers_and_no_others(lock):
    rows, results = hold(lock), []
    try:
        for _ in rows:
            try:
                int("x")
            except ValueError:
                results.append(can_enter(lock))
                raise
            finally:
                results.append(can_enter(lock))
    except ValueError:
        results.append(can_enter(lock))
    assert results == [True, True, False]


async def test_async_loop_body_includes_handlers_and_a_final_break(async_client, name):
    lock = async_client.lock(name, reentrant=True, wait=0)

    async def generate():
        async with lock:
            yield

    async with contextlib.aclosing(generate()) as rows:
        try:
            int(await asyncio.sleep(0, "x"))
        except ValueError:
            async for _ in rows:
                try:
                    int("x")
                except ValueError:
                    assert await lock.acquire()
                    await lock.release()
                break
        assert not await lock.acquire()


def test_conflict_between_releases_names_the_remedy(lock, caplog):
    rows = hold(lock)
    next(rows)
    with pytest.raises(blocking.LockHeld, match="owner="), lock:
        pass
    assert "owner=" in caplog.text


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
