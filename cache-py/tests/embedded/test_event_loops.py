"""Use of a node from other event loops, after its loop has ended, and after a fork."""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from cache_support.embedded_nodes import free_ports, nodes
from cache_support.simulated_workers import Workers
from mesi_cache import CacheNode, CacheUnavailable
from testkit.sim.streams import StreamLoop


async def in_another_thread(function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Run `function` on a new event loop in another thread."""
    return await asyncio.to_thread(lambda: asyncio.run(function()))


async def test_calls_from_another_loop_are_forwarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Raise the timeout, so that a slow machine does not make memoized calls bypass the cache.
    monkeypatch.setattr("mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    async with nodes(2, tmp_path) as (a, b):
        calls = 0

        @a.memoize(prefix="f")
        async def f(i: int) -> int:
            nonlocal calls
            calls += 1
            return i

        async def use_from_other_loop() -> None:
            for number in range(20):
                assert await a.incr("n") == number + 1
                assert await a.get("n") == number + 1
            await a.set_many({"x": 1, "y": 2})
            assert await a.get_many(["x", "y", "z"]) == {"x": 1, "y": 2}
            assert await a.cas("x", 1, 3) == 2
            assert await a.delete("y")
            assert [await f(1), await f(2), await f(1)] == [1, 2, 1]
            assert await f.invalidate(2)

        await in_another_thread(use_from_other_loop)
        assert await b.get("n") == 20
        assert [await f(1), await f(2)] == [1, 2]
        assert calls == 3


async def test_call_to_blocked_loop_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mesi_cache.embedded.host_loop.CALL_TIMEOUT_S", 0.2)
    async with nodes(1, tmp_path) as (a,):
        errors: list[BaseException] = []

        async def use_from_other_loop() -> None:
            with pytest.raises(CacheUnavailable, match="is blocked") as blocked:
                await a.get("absent")
            errors.append(blocked.value)

        thread = threading.Thread(target=lambda: asyncio.run(use_from_other_loop()))
        thread.start()
        thread.join()  # Block the node's event loop.
        assert errors


def test_node_can_be_stopped_after_its_loop_ended(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    cache = CacheNode(addr=f"127.0.0.1:{port}", data_dir=tmp_path, lease_ms=100)

    async def first_loop() -> None:
        await cache.start()
        await cache.set("k", "kept")

    async def second_loop() -> None:
        with pytest.raises(RuntimeError, match="was started on has ended"):
            await cache.set("k", 2)
        with pytest.raises(RuntimeError, match="already"):
            await cache.start()
        await cache.stop()
        with pytest.raises(RuntimeError, match="has been stopped"):
            await cache.get("k")
        async with cache:
            assert await cache.get("k") == "kept"

    asyncio.run(first_loop())
    asyncio.run(second_loop())


async def test_calls_fail_before_start_and_after_stop(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    cache = CacheNode(addr=f"127.0.0.1:{port}", data_dir=tmp_path)

    @cache.memoize(prefix="f")
    async def f() -> str:
        return "called"

    for call in (cache.get("k"), cache.set("k", 1), cache.get_many(["k"]), f(), f.invalidate()):
        with pytest.raises(RuntimeError, match="has not been started"):
            await call
    async with cache:
        await f()
    for call in (cache.get("k"), cache.set_many({"k": 1}), f.invalidate()):
        with pytest.raises(RuntimeError, match="has been stopped"):
            await call
    assert await f() == "called"  # Memoized functions keep working during shutdown.


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires os.fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_cannot_use_node_and_releases_resources(tmp_path: Path) -> None:
    ports = free_ports(2)
    cache = CacheNode(addr=f"127.0.0.1:{ports[0]}", data_dir=tmp_path / "a", lease_ms=100)

    @cache.memoize(prefix="f")
    async def f() -> str:
        return "called"

    async def in_child() -> None:
        for call in (cache.get("k"), cache.set("k", 2), f.invalidate()):
            with pytest.raises(RuntimeError, match="forked from"):
                await call
        assert await f() == "called"
        async with CacheNode(addr=f"127.0.0.1:{ports[1]}", data_dir=tmp_path / "b") as child_node:
            await child_node.set("k", 3)

    def child() -> int:
        """Run `in_child` in a thread without the parent's event loop. Return the exit status."""
        failures: list[BaseException] = []

        def run_in_thread() -> None:
            try:
                asyncio.run(in_child())
            except BaseException as error:  # noqa: BLE001 - reported through the exit status
                failures.append(error)

        thread = threading.Thread(target=run_in_thread)
        thread.start()
        thread.join()
        os.write(2, f"in the fork: {failures}\n".encode())
        return len(failures)

    async def parent() -> None:
        read_fd, write_fd = os.pipe()
        async with cache:
            await cache.set("k", 1)
            pid = os.fork()
            if not pid:  # The child blocks on the pipe, so that it outlives the parent's node.
                os.close(write_fd)
                code = child()
                os.read(read_fd, 1)
                os._exit(code)
            os.close(read_fd)
            assert await cache.get("k") == 1
        async with cache:  # The child must not hold the port or the directory.
            assert await cache.get("k") == 1
        os.close(write_fd)
        assert (await asyncio.to_thread(os.waitpid, pid, 0))[1] == 0

    asyncio.run(parent())


def test_forked_child_serves_no_hits(workers: Workers, tmp_path: Path) -> None:
    async def main(_: StreamLoop) -> None:
        worker = await workers.start(CacheNode(addr="127.0.0.1:1", data_dir=tmp_path))
        await worker.call(worker.cache.set("k", "old"))
        assert await worker.call(worker.cache.get("k")) == "old"
        worker.cache._member.after_fork()  # Simulate the hook that runs in the child.
        with pytest.raises(RuntimeError, match="forked from"):
            await worker.call(worker.cache.get("k"))

    workers.run(main, seed=1)


FORK_IN_C = """
import ctypes, os, signal, sys, threading, time
from mesi_cache.blocking import CacheNode
from mesi_cache.vendor.nodekit.client.runtime.background import shared_loop

def is_another_thread_running():
    threads = set(os.listdir("/proc/self/task")) - {str(os.getpid())}
    return any(") S " not in open(f"/proc/self/task/{thread}/stat").read() for thread in threads)

with CacheNode(addr=sys.argv[1], data_dir=sys.argv[2]) as cache:
    cache.set("k", 1)
    # A child that inherits a request for the interpreter lock cannot run any code.
    sys.setswitchinterval(60)
    blocked, resume = threading.Event(), threading.Event()
    shared_loop().call_soon(lambda: (blocked.set(), resume.wait()))
    blocked.wait()
    while is_another_thread_running():
        time.sleep(0.01)
    if not (pid := ctypes.PyDLL(None).fork()):
        signal.alarm(30)
        try:
            cache.set("k", 2)
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    resume.set()
    assert os.waitpid(pid, 0)[1] == 0
    assert cache.get("k") == 1
"""


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="forks through the C library")
def test_write_after_a_fork_in_c_raises(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORK_IN_C, f"127.0.0.1:{free_ports(1)[0]}", tmp_path]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
