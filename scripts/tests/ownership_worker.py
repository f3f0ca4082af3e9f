"""The workers of test_ownership.py. Each function in `PROGRAMS` is one way to write a worker.

Usage: ownership_worker.py PROGRAM NAME LEASE. NAME is a lock or a queue. LEASE is a number of
seconds or "none", which for a queue means its own setting. The workers and the test communicate
through files in the working directory. The programs use only what release 0.7.0 offers too.
"""

import asyncio
import fcntl
import gc
import math
import multiprocessing
import os
import signal
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor  # noqa: F401 - see `child`
from contextlib import suppress
from pathlib import Path

PROGRAM, NAME, LEASE = sys.argv[1:]
LEASE_S = None if LEASE == "none" else float(LEASE)
PROGRAMS = {}


def announce(file):
    Path(file).touch()


def wait_for(file):
    while not Path(file).exists():
        time.sleep(0.01)


def work(is_lost=lambda: False):
    """Record each step of a job until the test ends it. The job locks its journal meanwhile."""
    with open("journal", "a", buffering=1) as journal:
        fcntl.flock(journal, fcntl.LOCK_EX)
        while not Path("finish").exists():
            # In this order, the step proves that `lost` was read after the successor had started.
            role = "second" if Path("successor").exists() else "alone"
            print(role, "lost" if is_lost() else "held", file=journal)
            time.sleep(0.02)


def start(function, *arguments, daemon=False):
    thread = threading.Thread(target=function, args=arguments, daemon=daemon)
    thread.start()
    return thread


def on_trigger(function):
    start(lambda: (wait_for("trigger"), function()), daemon=True)


def fork_and_exit():
    if (pid := os.fork()) == 0:
        sys.exit()  # This leaves the parent's blocks, and runs its exit handlers.
    os.waitpid(pid, 0)


def program(function):
    PROGRAMS[function.__name__] = function
    return function


@program
def command():
    work()


# --- Locks ---


def lock_client():
    from lock_manager.blocking import LockClient

    return LockClient()


def lock_of(client):
    return client.lock(NAME, wait=math.inf, ttl_ms=LEASE_S and LEASE_S * 1000)


@program
def lock_successor():
    with lock_of(lock_client()):
        announce("successor")
        time.sleep(3600)


@program
def lock_block():
    with lock_of(lock_client()) as held:
        work(lambda: held.lost)


@program
def lock_exiting_handler():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    lock_block()


@program
def lock_failed_acquires():
    def fail():
        lock = client.lock(NAME)
        for _ in range(10):
            assert not lock.acquire(timeout=0.05)
            with suppress(RuntimeError):
                lock.release()
            asyncio.run(withdraw())

    async def withdraw():
        from lock_manager import LockClient

        async with LockClient() as other:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.05), lock_of(other):
                    announce("successor")

    client = lock_client()
    with lock_of(client) as held:
        on_trigger(fail)
        work(lambda: held.lost)


@program
def lock_fork_and_collect():
    with lock_of(lock_client()) as held:
        job = start(work, lambda: held.lost)
        wait_for("trigger")
        gc.collect()
        fork_and_exit()
        job.join()


@program
def lock_close():
    client = lock_client()
    with lock_of(client) as held:
        on_trigger(client.close)
        work(lambda: held.lost)


@program
def lock_collected_generator():
    def steps():
        with lock_of(client) as held:
            yield held

    client = lock_client()
    generators = [steps()]
    held = next(generators[0])
    job = start(work, lambda: held.lost)
    wait_for("trigger")
    generators.clear()
    job.join()


def run_lock_job(job):
    from lock_manager import LockClient

    async def main():
        async with LockClient() as client, lock_of(client) as held:
            await job(lambda: held.lost)

    asyncio.run(main())


async def work_in_loop(is_lost):
    work(is_lost)


@program
def lock_blocked_loop():
    run_lock_job(work_in_loop)


@program
def lock_to_thread():
    run_lock_job(lambda is_lost: asyncio.to_thread(work, is_lost))


@program
def lock_child():
    """Exit without joining a child. The imports above register its exit handler before ours."""
    lock_of(lock_client()).acquire()
    multiprocessing.get_context("fork").Process(target=work).start()


@program
def lock_exit_handler():
    """Exit while a daemon thread works, for which an earlier exit handler waits."""
    import atexit

    atexit.register(lambda: job.join())
    job = start(lock_block, daemon=True)
    wait_for("trigger")


# --- Queues ---


def subscribe(client):
    announce("subscribing")
    return client.consume(NAME, visibility=LEASE_S)


def queue_client():
    from message_queue.blocking import QueueClient

    return QueueClient()


def work_on(message):
    with message:
        work(lambda: message.lost)


@program
def queue_successor():
    client = queue_client()
    announce("successor-subscribing")
    with next(client.consume(NAME, visibility=600)):
        announce("successor")
        time.sleep(3600)


@program
def queue_block():
    work_on(next(subscribe(queue_client())))


@program
def queue_exiting_handler():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    queue_block()


@program
def queue_extension():
    message = next(subscribe(queue_client()))
    message.extend(visibility=3600)
    work_on(message)


@program
def queue_fork_and_collect():
    with next(subscribe(queue_client())) as message:
        job = start(work, lambda: message.lost)
        wait_for("trigger")
        gc.collect()
        fork_and_exit()
        job.join()


@program
def queue_close():
    client = queue_client()
    on_trigger(client.close)
    work_on(next(subscribe(client)))


@program
def queue_exit():
    start(work_on, next(subscribe(queue_client())), daemon=True)
    wait_for("trigger")


@program
def queue_thread_pool():
    with queue_client() as client, ThreadPoolExecutor(2) as pool:
        for message in subscribe(client):
            pool.submit(work_on, message)


def run_queue_job(job, on_sigterm=None):
    from message_queue import QueueClient

    async def main():
        if on_sigterm:
            task = asyncio.current_task()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, on_sigterm, task)
        async with QueueClient() as client, await anext(subscribe(client)) as message:
            await job(lambda: message.lost)

    asyncio.run(main())


@program
def queue_blocked_loop():
    run_queue_job(work_in_loop)


@program
def queue_to_thread():
    run_queue_job(lambda is_lost: asyncio.to_thread(work, is_lost), asyncio.Task.cancel)


@program
def queue_timeout():
    async def job(is_lost):
        async with asyncio.timeout(None) as timeout:
            loop = asyncio.get_running_loop()
            on_trigger(lambda: loop.call_soon_threadsafe(timeout.reschedule, 0))
            await asyncio.to_thread(work, is_lost)

    run_queue_job(job)


@program
def queue_stopped_loop():
    from message_queue import QueueClient

    async def receive():
        return await anext(subscribe(QueueClient()))

    message = asyncio.run(receive())
    work(lambda: message.lost)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    PROGRAMS[PROGRAM]()
