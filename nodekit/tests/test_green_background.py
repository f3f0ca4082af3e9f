"""The start and the end of the background thread under gevent and eventlet."""

import subprocess
import sys
from pathlib import Path

import pytest

from testkit.patches import MONKEY_PATCHES

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PATCHES = MONKEY_PATCHES | {
    "eventlet_threads_only": "import eventlet; eventlet.monkey_patch(thread=True, time=True)\n"
}


def run_program(library, source):
    result = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", PATCHES[library] + source],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.split()


@pytest.mark.parametrize("library", MONKEY_PATCHES)
def test_busy_loop_serves_the_last_exit_handler_and_does_not_crash(library):
    source = """
import asyncio, atexit
atexit.register(lambda: print(blocking.run(asyncio.sleep(0.01, "served"))))
from nodekit.client.runtime import blocking

async def wake_often():
    while True:
        await asyncio.sleep(0.001)

pending = blocking.submit(wake_often())
"""
    assert run_program(library, source) == ["served"]


@pytest.mark.parametrize("library", MONKEY_PATCHES)
def test_no_greenlet_runs_after_the_last_exit_handler(library):
    source = f"""
import atexit, {library}
from nodekit.client.runtime.background import native_sleep, shared_loop

# On Python 3.15, gevent's `spawn` can crash if it is called without a Python frame.
atexit.register(lambda: {library}.spawn(print, "resumed"))
shared_loop().call_soon(native_sleep, 0.2)  # The exit then has to wait for the loop.
"""
    assert run_program(library, source) == []


def test_new_thread_imports_nothing_for_its_gevent_hub():
    """Two threads that import gevent's event loop at the same time can deadlock."""
    source = """
import sys, time
from nodekit.client.runtime.background import native_sleep, start_native_thread

def use_hub():
    before = set(sys.modules)
    time.sleep(0.001)
    results.append(set(sys.modules) - before)

results = []
start_native_thread(use_hub, "test")
while not results:
    native_sleep(0.01)
print(len(results[0]))
"""
    assert run_program("gevent", source) == ["0"]


@pytest.mark.parametrize("library", PATCHES)
def test_dns_lookups_share_no_lock_with_the_application(library):
    source = """
import asyncio, socket, sys, threading, time
from nodekit.client.runtime import blocking
from nodekit.client.transport.connecting import open_connection
from nodekit.client.settings import Settings

async def connect_repeatedly(node):
    for _ in range(20):
        await open_connection(node, asyncio.Protocol)
    return "connected"

sys.setswitchinterval(0.0001)
with socket.create_server(("127.0.0.1", 0)) as listener:
    settings = Settings("test", (f"http://localhost:{listener.getsockname()[1]}",))
    pending = blocking.submit(connect_repeatedly(settings.nodes.preferred))
    while not pending._finished.is_set:
        for _ in range(100):
            threading.enumerate()  # This takes the same lock as starting a thread does.
        time.sleep(0)
print(pending.result())
"""
    assert run_program(library, source) == ["connected"]


@pytest.mark.parametrize("library", MONKEY_PATCHES)
def test_result_of_a_thread_pool_wakes_the_idle_loop(library):
    source = """
import asyncio, time
from concurrent.futures import ThreadPoolExecutor
from nodekit.client.runtime import blocking

def work():
    time.sleep(0.05)  # The loop has no timer, so it now waits only for its sockets.
    return "finished"

async def use_pool():
    with ThreadPoolExecutor() as pool:
        return await asyncio.get_running_loop().run_in_executor(pool, work)

print(blocking.submit(use_pool()).result(20))
"""
    assert run_program(library, source) == ["finished"]
