"""Tests of the blocking client under gevent, eventlet, signal handlers, shutdown and forks."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

import lock_manager
from lock_manager.blocking import LockClient
from testkit.patches import MONKEY_PATCHES

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PRELUDE = """
import atexit, os, random, signal, sys, threading, time
from lock_manager.blocking import *
client = LockClient(os.environ["LOCK_MANAGER_URL"].replace("127.0.0.1", "localhost"))
"""
needs_posix = pytest.mark.skipif(os.name != "posix", reason="requires signals and fork")


def run_program(cluster, source, before="", after_prelude=""):
    """Run a program, check that it succeeds silently, and return its output."""
    environment = {
        **os.environ,
        "LOCK_MANAGER_URL": ",".join(cluster.urls),
        "PYTHONPATH": str(Path(lock_manager.__file__).parents[1]),
        "PYTHONWARNINGS": "ignore::DeprecationWarning",
    }
    program = before + PRELUDE + after_prelude + dedent(source)
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=environment,
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.split()


@pytest.mark.parametrize(
    ("library", "is_patched_first"), [("gevent", True), ("gevent", False), ("eventlet", True)]
)
def test_greenlets_exclude_each_other_and_leases_outlast_a_blocked_hub(
    lock_cluster, library, is_patched_first
):
    source = """
        import asyncio, ctypes
        name, inside = f"green{os.getpid()}", []

        def work():
            for _ in range(5):
                with client.lock(name, wait=60):
                    inside.append(None)
                    time.sleep(0.002)
                    assert len(inside) == 1
                    inside.pop()

        workers = [threading.Thread(target=work) for _ in range(4)]
        [worker.start() for worker in workers]
        [worker.join() for worker in workers]
        with client.lock(name, ttl=3) as held:
            ctypes.CDLL(None).sleep(4)  # No greenlet of this thread runs.
            assert client.holders(name) and not held.wait_lost(0.01)
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            print("done")
        client.lock(name, ttl_ms=None).acquire()  # This is released at exit.
    """
    patch = MONKEY_PATCHES[library]
    if is_patched_first:
        assert run_program(lock_cluster, source, before=patch) == ["done"]
    else:
        quiet = "import warnings; warnings.simplefilter('ignore')\n"
        assert run_program(lock_cluster, source, after_prelude=quiet + patch) == ["done"]


@needs_posix
@pytest.mark.parametrize("error", ["KeyboardInterrupt", "TimeoutError"])
def test_signal_at_a_random_moment_leaves_no_lock_held(lock_cluster, error):
    source = f"""
        class Interrupt({error}):
            pass

        def interrupt(*_):
            raise Interrupt

        signal.signal(signal.SIGALRM, interrupt)
        sys.unraisablehook = lambda _: None  # Python ignores exceptions inside finalizers.
        # The signal may arrive between the creation of a coroutine and its first step.
        import warnings; warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        names = [f"signal{{os.getpid()}}.{{number}}" for number in range(150)]
        started_s = time.monotonic()
        for name in names[:10]:
            with client.lock(name):
                pass
        cycle_s = (time.monotonic() - started_s) / 10
        for name in names:
            try:
                signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, min(cycle_s, 0.004)))
                with client.lock(name, ttl_ms=None):
                    pass
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Interrupt:
                pass
        other = LockClient()
        for name in names:
            with other.lock(name, wait=30), client.lock("usable", wait=30):
                pass
        print("done")
    """
    assert run_program(lock_cluster, source) == ["done"]


def test_exception_at_every_instruction_leaves_no_lock_held(lock_cluster):
    source = """
        class Interrupt(BaseException):
            pass

        def interrupt_at(step):
            # Python runs signal handlers when a function starts and after a call into C.
            def profile(frame, event, argument):
                nonlocal step
                if event in ("call", "c_return") and threading.current_thread() is main:
                    step -= 1
                    if not step:
                        sys.setprofile(None)
                        raise Interrupt

            sys.setprofile(profile)

        main, other, step = threading.main_thread(), LockClient(), 0
        sys.unraisablehook = lambda _: None
        import warnings; warnings.simplefilter("ignore")  # A coroutine may never be started.
        with client.lock("warm"):
            pass
        completions = 0
        while completions < 20:
            step += 1
            lock = client.lock(f"step{step}", ttl_ms=None)
            try:
                interrupt_at(step)
                with lock as held:
                    pass
                sys.setprofile(None)
                completions += 1
            except Interrupt:
                pass
            with other.lock(f"step{step}", wait=30):
                pass
            with lock:
                pass
        print(step > 100)
    """
    assert run_program(lock_cluster, source) == ["True"]


def test_host_names_work_after_the_main_thread_has_exited(lock_cluster):
    before = "import atexit; atexit.register(lambda: work('early'))\n"
    source = """
        def work(label):
            with client.lock("shutdown"):
                print(label)

        def work_later():
            threading.main_thread().join()
            work("thread")
            client.lock("left", ttl_ms=None).acquire()

        atexit.register(work, "late")
        threading.Thread(target=work_later).start()
    """
    assert run_program(lock_cluster, source, before=before) == ["thread", "late", "early"]
    with LockClient(lock_cluster.urls) as client:
        assert not client.holders("left")


@needs_posix
def test_fork_at_any_moment_gives_a_working_child_and_spares_the_parent(lock_cluster):
    source = """
        stopped = False

        def work():
            while not stopped:
                with client.lock("busy", wait=60):
                    pass

        worker = threading.Thread(target=work)
        worker.start()
        with client.lock("parent", ttl=5) as held:
            for _ in range(25):
                time.sleep(random.uniform(0, 0.005))
                if not (pid := os.fork()):
                    assert held.lost and not client.lock("parent").acquire(blocking=False)
                    with client.lock("child", wait=30):
                        break  # The child leaves the parent's block and runs the exit handlers.
                assert os.waitpid(pid, 0)[1] == 0
            else:
                assert not held.lost and client.holders("parent")
                stopped = True
                worker.join()
                print("done", flush=True)
    """
    assert run_program(lock_cluster, source) == ["done"]
