"""Use of a node from other event loops, after its loop has ended, and after a fork."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from cache_support.embedded_nodes import free_ports, nodes
from cache_support.simulated_workers import Workers
from mesi_cache import CacheNode, CacheUnavailable
from testkit.sim.streams import StreamLoop


async def in_another_thread(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Run `function` on a new event loop in another thread."""
    return await asyncio.to_thread(lambda: asyncio.run(work()))


async def test_calls_from_another_event_loop_are_done_on_the_nodes_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "mesi_cache.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0
    )  # Keep a slow machine from opening the circuit breaker.
    async with nodes(2, tmp_path) as (a, b):
        calls = 0

        @a.memoize(prefix="f")
        async def f(i: int) -> int:
            nonlocal calls
            calls += 1
            return i

        async def elsewhere() -> None:
            for number in range(20):
                assert await a.incr("n") == number + 1
                assert await a.get("n") == number + 1
            await a.set_many({"x": 1, "y": 2})
            assert await a.get_many(["x", "y", "z"]) == {"x": 1, "y": 2}
            assert await a.cas("x", 1, 3) == 2
            assert await a.delete("y")
            assert [await f(1), await f(2), await f(1)] == [1, 2, 1]
            assert await f.invalidate(2)

        await in_another_thread(elsewhere)
        assert await b.get("n") == 20
        assert [await f(1), await f(2)] == [1, 2]
        assert calls == 3


async def test_a_call_that_waits_for_a_blocked_loop_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mesi_cache.embedded.host_loop.CALL_TIMEOUT_S", 0.2)
    async with nodes(1, tmp_path) as (a,):
        told: list[BaseException] = []

        async def elsewhere() -> None:
            with pytest.raises(CacheUnavailable, match="is blocked") as blocked:
                await a.get("absent")
            told.append(blocked.value)

        thread = threading.Thread(target=lambda: asyncio.run(elsewhere()))
        thread.start()
        thread.join()  # Block the node's event loop.
        assert told


def test_a_node_whose_loop_has_ended_says_so_and_can_be_stopped(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    cache = CacheNode(addr=f"127.0.0.1:{port}", data_dir=tmp_path, lease_ms=100)

    async def begin() -> None:
        await cache.start()
        await cache.set("k", "kept")

    async def go_on() -> None:
        with pytest.raises(RuntimeError, match="was started on has ended"):
            await cache.set("k", 2)
        with pytest.raises(RuntimeError, match="already"):
            await cache.start()
        await cache.stop()
        with pytest.raises(RuntimeError, match="has been stopped"):
            await cache.get("k")
        async with cache:
            assert await cache.get("k") == "kept"

    asyncio.run(begin())
    asyncio.run(go_on())


async def test_a_node_that_was_never_started_or_is_closed_says_so(tmp_path: Path) -> None:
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
def test_a_fork_of_a_running_node_says_so_and_holds_nothing(tmp_path: Path) -> None:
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
        async with CacheNode(addr=f"127.0.0.1:{ports[1]}", data_dir=tmp_path / "b") as own:
            await own.set("k", 3)

    def child() -> int:
        """Run `in_child` in a thread that does not have the parent's event loop."""
        failures: list[BaseException] = []

        def work() -> None:
            try:
                asyncio.run(in_child())
            except BaseException as e:  # noqa: BLE001 - reported through the exit status
                failures.append(e)

        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
        os.write(2, f"in the fork: {failures}\n".encode())
        return len(failures)

    async def parent() -> None:
        r, w = os.pipe()
        async with cache:
            await cache.set("k", 1)
            pid = os.fork()
            if not pid:  # The child outlives the parent's node.
                os.close(w)
                code = child()
                os.read(r, 1)
                os._exit(code)
            os.close(r)
            assert await cache.get("k") == 1
        async with cache:  # The child must not hold the port or the directory.
            assert await cache.get("k") == 1
        os.close(w)
        assert (await asyncio.to_thread(os.waitpid, pid, 0))[1] == 0

    asyncio.run(parent())


def test_a_fork_shows_nothing_though_its_copies_leases_still_run(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(_: StreamLoop) -> None:
        one = await workers.start(CacheNode(addr="127.0.0.1:1", data_dir=tmp_path))
        await one.call(one.cache.set("k", "old"))
        assert await one.call(one.cache.get("k")) == "old"
        one.cache._member.after_fork()  # Simulate the hook that runs in the child.
        with pytest.raises(RuntimeError, match="forked from"):
            await one.call(one.cache.get("k"))

    workers.run(main, seed=1)
