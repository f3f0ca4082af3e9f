"""Tests of lock objects, decorators and elections, with both clients against a real cluster."""

import asyncio
import contextlib
import gc
import math
import os
import pickle
import socket
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import lock_manager
from lock_manager import blocking
from lock_support.shared_cluster import force_release

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.fixture
def ann(lock_cluster):
    with contextlib.closing(blocking.LockClient(lock_cluster.urls)) as client:
        yield client


@pytest.fixture
def bob(lock_cluster):
    with contextlib.closing(blocking.LockClient(",".join(lock_cluster.urls))) as client:
        yield client


@pytest.fixture
async def cyd(lock_cluster):
    async with lock_manager.LockClient(lock_cluster.urls) as client:
        yield client


# The blocking client


def test_interface_of_threading_lock(ann, bob):
    lock, other = ann.lock("plain"), bob.lock("plain")
    assert not lock.locked()
    assert lock.acquire() is True
    assert lock.locked()
    assert other.locked()
    assert other.acquire(blocking=False) is False
    assert other.acquire(timeout=0.05) is False
    assert lock.acquire(False) is False
    first_token = lock.held.fencing_token
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(other.acquire_handle)
        pool.submit(lock.release).result()  # Any thread may release the lock.
        assert waiting.result().fencing_token > first_token
    with pytest.raises(RuntimeError, match=r"not held.*owner="):
        other.release()  # This thread's own acquire has failed.
    waiting.result().release()
    for _ in range(2):
        with lock as held:
            assert 0 < held.remaining <= 10
    assert (held.remaining, held.lost, lock.held) == (0, False, None)


def test_threads_that_share_a_client_and_a_lock_object_exclude_each_other(ann):
    lock, holders, tokens = ann.lock("threads", wait=60), [], []

    def work(number):
        for _ in range(20):
            with lock as held:
                holders.append(number)
                tokens.append(held.fencing_token)
                assert len(ann.holders("threads")) == 1
                assert holders == [number]
                holders.pop()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert tokens == sorted(set(tokens))


def test_nesting_fails_immediately_unless_it_is_reentrant(ann, bob):
    with ann.lock("nested", reentrant=True) as outer:
        with (
            pytest.raises(blocking.NestedLock, match="reentrant=True"),
            ann.lock("nested", wait=600),
        ):
            pass
        with ann.lock("nested", reentrant=True) as inner:
            assert inner.fencing_token == outer.fencing_token
        assert bob.lock("nested").locked()
        with ThreadPoolExecutor(1) as pool:
            assert not pool.submit(ann.lock("nested", reentrant=True).acquire, False).result()
    assert not bob.lock("nested").locked()


def test_nested_locks_report_a_real_deadlock(ann, bob):
    both_hold = threading.Barrier(2)

    def work(client, first, second):
        with client.lock(first):
            both_hold.wait()
            try:
                with client.lock(second, wait=60):
                    return "acquired"
            except blocking.DeadlockDetected:
                return "deadlock"

    with ThreadPoolExecutor(2) as pool:
        outcomes = pool.map(work, (ann, bob), ("x", "y"), ("y", "x"))
        assert sorted(outcomes) == ["acquired", "deadlock"]


def test_decorator_guards_functions_generators_and_coroutines(ann, bob):
    def is_locked(order):
        return bob.lock(f"order:{order}").locked()

    guard = ann.lock(lambda order: f"order:{order}")

    @guard
    def function(order):
        return is_locked(order), is_locked(order + 1)

    @guard
    def generator(order):
        yield is_locked(order)
        yield is_locked(order)

    @guard
    async def coroutine(order):
        await asyncio.sleep(0)
        return is_locked(order)

    @guard
    async def async_generator(order):
        yield (yield is_locked(order))

    async def drive():
        steps = async_generator(4)
        return [
            await coroutine(3),
            await anext(steps),
            await steps.asend(7),
            await anext(steps, None),
        ]

    assert function(order=1) == (True, False)
    assert list(generator(2)) == [True, True]
    assert asyncio.run(drive()) == [True, True, 7, None]
    assert not any(map(is_locked, range(5)))
    with pytest.raises(TypeError, match="only as a decorator"):
        guard.acquire()
    with pytest.raises(TypeError, match="without the lock"):
        ann.lock("wrapped")(lambda: asyncio.sleep(0))()


def test_decorator_rejects_a_generator_behind_another_decorator(ann, bob):
    def generator():
        yield bob.lock("managed").locked()

    with pytest.raises(TypeError, match="without the lock"):
        ann.lock("managed")(contextlib.contextmanager(generator))()
    with contextlib.contextmanager(ann.lock("managed")(generator))() as is_locked:
        assert is_locked


@pytest.mark.parametrize("options", [{"lock_type": "shared"}, {"reentrant": True}])
def test_interleaved_blocks_in_one_thread_end_their_own_holds(ann, bob, options):
    lock = ann.lock("interleaved", **options)

    def rows():
        with lock as held:
            yield held

    first, second = rows(), rows()
    for _ in first:
        held = next(second)
        first.close()
    assert held.remaining > 0
    assert [holder.fencing_token for holder in bob.holders("interleaved")] == [held.fencing_token]
    assert next(second, None) is None
    assert not bob.holders("interleaved")


def test_block_that_acquires_again_does_not_end_the_block_of_another_thread(ann):
    lock = ann.lock("again", lock_type="shared")

    def pause_inside_block():
        with lock:
            lock.release()
            lock.acquire()

    with lock as held, ThreadPoolExecutor(1) as pool:
        pool.submit(pause_inside_block).result()
        assert [holder.fencing_token for holder in ann.holders("again")] == [held.fencing_token]


def test_closing_ends_the_wait_of_another_thread(ann, bob):
    with ThreadPoolExecutor(1) as pool, bob.lock("closed", lock_type="shared"):
        waiting = pool.submit(ann.lock("closed", ttl_ms=None).acquire)
        reader = bob.lock("closed", lock_type="shared")
        while reader.acquire(blocking=False):  # A waiting writer keeps new readers out.
            reader.release()
        ann.close()
        with pytest.raises(RuntimeError, match="was closed"):
            waiting.result(timeout=60)
    assert not bob.holders("closed")


def test_client_with_a_ca_file_can_be_pickled(lock_cluster, monkeypatch):
    ca_file = pytest.importorskip("certifi").where()
    clients = [blocking.LockClient(lock_cluster.urls, tls=ca_file)]
    monkeypatch.setenv("LOCK_MANAGER_CA", ca_file)
    clients.append(blocking.LockClient(lock_cluster.urls))
    for client in clients:
        with pickle.loads(pickle.dumps(client)) as copy, copy.lock("pickled"):  # noqa: S301
            assert copy.leader("pickled").client_id == copy.client_id != client.client_id


def test_arguments_that_are_not_plain_json(lock_cluster):
    client_id = uuid.uuid4()
    with blocking.LockClient(lock_cluster.urls, client_id=client_id) as client:
        with client.lock("uuid", lock_type="shared"), client.lock("uuid", lock_type="shared"):
            assert all(each.client_id.startswith(str(client_id)) for each in client.holders("uuid"))
        with pytest.raises(lock_manager.InvalidArgument, match="JSON"):
            client.locks([{"lock_name": "a", "limit": 1, "note": object()}])


def test_manually_entered_lock_stays_held(ann, bob):
    held = ann.lock("manual").__enter__()
    gc.collect()
    with contextlib.ExitStack() as stack:
        stack.enter_context(ann.lock("stacked"))
        assert bob.lock("stacked").locked()
    assert (bob.lock("manual").locked(), bob.lock("stacked").locked()) == (True, False)
    ann.close()
    assert held.lost
    assert not bob.lock("manual").locked()


def test_leaving_the_client_in_one_thread_keeps_the_locks_of_another(ann, bob):
    def use_briefly():
        with ann:
            ann.lock("forgotten").acquire()

    with ann.lock("kept") as held, ThreadPoolExecutor(1) as pool:
        pool.submit(use_briefly).result()
        assert not held.lost
        assert (bob.lock("kept").locked(), bob.lock("forgotten").locked()) == (True, False)


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), KeyError("own"), None])
def test_loss_does_not_replace_the_exception_of_the_block(lock_cluster, ann, error):
    def work():
        with ann.lock("forced", ttl=timedelta(seconds=1.5)) as held:
            force_release(lock_cluster, "forced")
            assert held.wait_lost()
            if error is not None:
                raise error

    with pytest.raises(blocking.LeaseLost if error is None else type(error)):
        work()


def test_lease_is_renewed(ann, bob):
    with ann.lock("renewed", ttl_ms=2.5 * 1000, wait_ms=None) as held:
        assert not held.wait_lost(timeout=3.2)
        assert [holder.fencing_token for holder in bob.holders("renewed")] == [held.fencing_token]


def test_minimum_hold_outlasts_the_block(ann, bob):
    with ann.lock("nightly", min_hold=timedelta(hours=1)):
        pass
    assert not bob.lock("nightly").acquire(blocking=False)


def test_election_is_observed_across_a_leader_failure(lock_cluster, ann, bob):
    leaders = bob.observe("election")
    assert next(leaders) is None
    with ThreadPoolExecutor(1) as pool:
        change = pool.submit(next, leaders)
        with ann.campaign("election", "10.0.0.1:80", ttl=60) as held:
            leader = change.result()
            assert leader == bob.leader("election")
            assert (leader.value, leader.fencing_token) == ("10.0.0.1:80", held.fencing_token)
            assert leader.client_id.startswith(f"{socket.gethostname()}:{os.getpid()}:")
            change = pool.submit(next, leaders)
            lock_cluster.pause(lock_cluster.leader)
        assert change.result() is None
    leaders.close()


def test_environment_provides_the_urls(lock_cluster, monkeypatch):
    monkeypatch.setenv("LOCK_MANAGER_URL", ",".join(lock_cluster.urls).replace("http://", ""))
    with blocking.LockClient() as client, client.lock("environment", wait=math.inf) as held:
        assert held.fencing_token


# The asyncio client


async def test_interface_of_asyncio_lock(cyd, bob):
    lock = cyd.lock("async")
    assert await lock.acquire() is True
    assert lock.locked() is True
    assert await asyncio.create_task(lock.acquire(timeout=0.01)) is False
    waiting = asyncio.create_task(lock.acquire_handle())
    lock.release()  # As with asyncio.Lock, the result does not have to be awaited.
    held = await waiting
    assert [holder.fencing_token for holder in await cyd.holders("async")] == [held.fencing_token]
    await held.release()
    assert not lock.locked()
    assert not bob.lock("async").locked()


async def test_acquired_lock_reports_its_loss_without_canceling_the_task(lock_cluster, cyd):
    lock = cyd.lock("reported", ttl=1.5)
    await lock.acquire()
    force_release(lock_cluster, "reported")
    await lock.held.wait_lost()
    assert lock.held.remaining == 0
    with pytest.raises(lock_manager.LeaseLost):
        await lock.release()


async def test_canceled_acquire_that_reached_no_node_needs_no_release(caplog):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        async with lock_manager.LockClient(f"127.0.0.1:{unused.getsockname()[1]}") as client:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.lock("unsent").acquire(timeout=600), 0.2)
    assert not caplog.records


async def test_task_reenters_only_its_own_hold(cyd):
    lock = cyd.lock("task", reentrant=True)
    async with lock as outer:
        async with lock as inner:
            assert inner.fencing_token == outer.fencing_token
        assert await asyncio.create_task(lock.acquire(blocking=False)) is False
        with pytest.raises(lock_manager.NestedLock):
            await cyd.lock("task").acquire()
        assert await cyd.holders("task")
    assert not await cyd.holders("task")


async def test_candidates_lead_in_turn(cyd, ann):
    async with contextlib.aclosing(cyd.observe("turns")) as leaders:
        with ann.campaign("turns", "first"):
            assert (await anext(leaders)).value == "first"
            second = cyd.campaign("turns", "second")
            waiting = asyncio.create_task(second.acquire())
        await waiting
        while (leader := await anext(leaders)) is None:
            continue
        assert leader.value == "second" == (await cyd.leader("turns")).value
        second.release()
        assert await anext(leaders) is None


async def test_block_that_acquires_again_does_not_end_the_block_of_another_task(cyd):
    lock = cyd.lock("async again", lock_type="shared")

    async def pause_inside_block():
        async with lock:
            await lock.release()
            await lock.acquire()

    async with lock as held:
        await asyncio.create_task(pause_inside_block())
        holders = await cyd.holders("async again")
        assert [holder.fencing_token for holder in holders] == [held.fencing_token]


async def test_async_lock_is_available_again_without_awaiting_release(cyd):
    lock = cyd.lock("unawaited")
    for _ in range(3):
        assert await lock.acquire(blocking=False)
        lock.release()


async def test_closing_async_client_releases_acquired_lock(lock_cluster, cyd):
    async with lock_manager.LockClient(lock_cluster.urls) as client:
        lock = client.lock("left held", ttl_ms=None)
        await lock.acquire()
    assert lock.held.lost
    assert await cyd.holders("left held") == []


def test_lock_is_locked_during_minimum_hold_time(ann, bob):
    name = "reserved/../?#é"
    with ann.lock(name, min_hold=600):
        pass
    assert bob.lock(name).locked()


@pytest.mark.parametrize("option", [{"min_hold": 60}, {"value": "inner"}, {"permits": 2}])
def test_reentering_does_not_ignore_options(ann, option):
    options = {"lock_type": "semaphore", "limit": 3, "reentrant": True}
    with (
        ann.lock("reentered", **options),
        pytest.raises(blocking.InvalidArgument, match=next(iter(option))),
    ):
        ann.lock("reentered", **options, **option).acquire()


def test_decorator_guards_static_and_class_methods(ann, bob):
    class Jobs:
        @ann.lock("static")
        @staticmethod
        def static():
            return bob.lock("static").locked()

        @ann.lock(lambda cls: cls.__name__)
        @classmethod
        def by_class(cls):
            return bob.lock("Jobs").locked()

    assert (Jobs().static(), Jobs().by_class()) == (True, True)
