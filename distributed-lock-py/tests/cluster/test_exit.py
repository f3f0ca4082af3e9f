"""Tests of the locks that a program still holds when it exits."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

import pytest

import lock_manager
from testkit.cluster.waiting import until_blocking

pytestmark = [pytest.mark.cluster, pytest.mark.full]

SHORT_MS, LONG_MS = 2_000, 600_000
# The work starts during the exit, and lasts until the test closes the program's standard input.
PRELUDE = """
import asyncio, atexit, os, sys, threading
name, ttl_ms = sys.argv[1], int(sys.argv[2]) or None
has_lock, is_exiting, has_worked = threading.Event(), threading.Event(), threading.Event()

def wait_for_work():
    is_exiting.set()
    has_worked.wait()

def work(held):
    has_lock.set()
    is_exiting.wait()
    print("working", flush=True)
    os.read(0, 1)
    print("lost", held.lost, flush=True)
    has_worked.set()
    threading.Event().wait()

def run_daemon(function):
    threading.Thread(target=function, daemon=True).start()
    has_lock.wait()
"""
PROGRAMS = {
    "child": """
        import multiprocessing.connection, multiprocessing.util  # This registers an exit handler.
        from lock_manager.blocking import LockClient

        client = LockClient()
        held = client.lock(name, ttl_ms=ttl_ms).acquire_handle()
        context = multiprocessing.get_context("spawn")
        receiver, sender = context.Pipe()
        context.Process(target=receiver.recv).start()
        run_daemon(lambda: work(held))
        run_daemon(lambda: (has_worked.wait(), sender.send(None)))
        # A finalizer with a priority runs in that handler, just before it joins the children.
        multiprocessing.util.Finalize(None, is_exiting.set, exitpriority=0)
    """,
    "thread": """
        atexit.register(wait_for_work)
        from lock_manager.blocking import LockClient

        client = LockClient()
        lock = client.lock(name, ttl_ms=ttl_ms)
        run_daemon(lock(lambda: work(lock.held)))
    """,
    "coroutine": """
        atexit.register(wait_for_work)
        from lock_manager.blocking import LockClient

        client = LockClient()
        lock = client.lock(name, ttl_ms=ttl_ms)

        @lock
        async def job():
            held = lock.held
            run_daemon(lambda: work(held))
            await asyncio.Event().wait()

        async def main():
            await asyncio.gather(job(), return_exceptions=True)

        run_daemon(lambda: asyncio.run(main()))
    """,
}
ASYNCIO_PROGRAM = """
    atexit.register(wait_for_work)
    from lock_manager import LockClient

    async def main():
        async with LockClient() as client, client.lock(name, ttl_ms=ttl_ms) as held:
            work(held)

    run_daemon(lambda: asyncio.run(main()))
"""


@contextmanager
def running(cluster, source, name, ttl_ms):
    """Start a program, and check afterward that it has exited silently."""
    environment = {
        **os.environ,
        "LOCK_MANAGER_URL": ",".join(cluster.urls).replace("127.0.0.1", "localhost"),
        "PYTHONPATH": str(Path(lock_manager.__file__).parents[1]),
    }
    command = [sys.executable, "-c", PRELUDE + dedent(source), name, str(ttl_ms or 0)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env=environment, text=True, **pipes) as program:
        try:
            yield program
            assert (program.wait(60), program.stderr.read()) == (0, "")
        finally:
            program.kill()


def check_lock_lasts_during_work(program, client, name, ttl_ms):
    assert program.stdout.readline() == "working\n"
    if ttl_ms == SHORT_MS:
        assert not client.lock(name).acquire(timeout=1.5 * ttl_ms / 1000)
    assert client.holders(name)
    program.stdin.close()
    assert program.stdout.readline() == "lost False\n"


@pytest.mark.parametrize("ttl_ms", [SHORT_MS, LONG_MS, None])
@pytest.mark.parametrize("worker", PROGRAMS)
def test_exit_releases_a_lock_after_the_work(lock_cluster, client, name, worker, ttl_ms):
    with running(lock_cluster, PROGRAMS[worker], name, ttl_ms) as program:
        check_lock_lasts_during_work(program, client, name, ttl_ms)
    assert not client.holders(name)


def test_open_asyncio_client_renews_during_exit_and_leaves_its_lock_to_the_lease(
    lock_cluster, client, name
):
    with running(lock_cluster, ASYNCIO_PROGRAM, name, SHORT_MS) as program:
        check_lock_lasts_during_work(program, client, name, SHORT_MS)
    until_blocking(lambda: not client.holders(name), "the lease to expire")


def test_block_that_outlasts_the_exit_handlers_is_lost_before_its_release(
    lock_cluster, client, name
):
    source = """
        from lock_manager.blocking import LockClient
        from lock_manager.client.protocol import LockProtocol

        client, handles, release = LockClient(), [], LockProtocol.release
        LockProtocol.release = lambda *args: print(handles[0].lost) or release(*args)

        def job():
            with client.lock(name, ttl_ms=ttl_ms) as held:
                handles.append(held)
                work(held)

        run_daemon(job)
    """
    with running(lock_cluster, source, name, None) as program:
        assert program.stdout.read() == "True\n"
    assert not client.holders(name)


def test_exit_releases_a_lock_that_the_last_exit_handler_acquires(lock_cluster, client, name):
    source = """
        atexit.register(lambda: client.lock(name, ttl_ms=None).acquire())
        from lock_manager.blocking import LockClient

        client = LockClient()
        with client.lock(name):  # Start the background thread, which an exit handler cannot do.
            pass
    """
    with running(lock_cluster, source, name, None):
        pass
    assert not client.holders(name)
