"""The latency that a cache outage adds to memoized functions, measured in virtual time.

After a timeout, a circuit breaker opens, and calls bypass the cache until it recovers.
"""

import asyncio
from pathlib import Path

import pytest

from cache_support.simulated_workers import Worker, Workers, nodes, until
from mesi_cache import CacheNode, CacheUnavailable
from mesi_cache.client.memoize.circuit_breaker import REQUEST_TIMEOUT_S
from mesi_cache.core.step import Found, Unavailable
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full


class TimedFunction:
    """A memoized function that counts its calls."""

    def __init__(self, cache: CacheNode, prefix: str = "f") -> None:
        self.calls = 0
        self.memoized = cache.memoize(prefix=prefix)(self._double)

    async def _double(self, i: int) -> int:
        self.calls += 1
        return 2 * i

    async def time_calls(self, numbers: range) -> float:
        """Call the function with each number in turn, and return the total time."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        for i in numbers:
            assert await self.memoized(i) == 2 * i
        return loop.time() - started_s


async def start_pair(workers: Workers, root: Path) -> tuple[Worker, Worker]:
    """Start two connected nodes."""
    one, two = [await workers.start(cache) for cache in nodes(2, root)]
    await until(lambda: bool(one.cache.status()["peers_connected"]), "the nodes are connected")
    return one, two


@pytest.mark.parametrize("silent", [True, False])
def test_outage_costs_at_most_one_short_wait(
    silent: bool, workers: Workers, tmp_path: Path
) -> None:
    """If `silent` is true, the peer stops responding before it is killed."""

    async def main(loop: StreamLoop) -> None:
        one, two = await start_pair(workers, tmp_path)
        f, g = TimedFunction(one.cache, "f"), TimedFunction(one.cache, "g")
        assert await one.call(f.time_calls(range(100))) < 1
        assert await one.call(f.time_calls(range(100))) < 1
        assert f.calls == 100
        if silent:
            loop.net.blackholed.add(("127.0.0.1", 2))
            waited_s = await one.call(f.time_calls(range(100, 200)))
            assert REQUEST_TIMEOUT_S <= round(waited_s, 6) < REQUEST_TIMEOUT_S + 0.5
        workers.kill(two)
        loop.net.end_blackhole(("127.0.0.1", 2))
        await asyncio.sleep(10)  # Let the leases expire.
        assert await one.call(f.time_calls(range(200))) < 1  # Calls fail fast.
        assert await one.call(g.time_calls(range(100))) < 1  # g shares the circuit breaker.
        assert f.calls > 200
        calls = f.calls
        two = await workers.start(nodes(2, tmp_path)[1])
        await asyncio.sleep(5)
        await one.call(f.time_calls(range(200)))
        assert await one.call(f.time_calls(range(200))) < 1
        assert f.calls < calls + 200
        calls = f.calls
        await one.call(f.time_calls(range(200)))
        assert f.calls == calls  # All results are cached again.

    workers.run(main, seed=1)


def test_computed_result_is_not_delayed_by_outage(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        one, _ = await start_pair(workers, tmp_path)
        home = ("127.0.0.1", 2)

        async def slow(i: int) -> int:
            await asyncio.sleep(3)
            return i

        f = one.cache.memoize(prefix="slow")(slow)

        async def time_calls(numbers: range) -> float:
            started_s = loop.time()
            assert await asyncio.gather(*map(f, numbers)) == list(numbers)
            return loop.time() - started_s

        loop.call_later(2.5, loop.net.blackholed.add, home)
        assert await one.call(time_calls(range(20))) < 3 + 2 * REQUEST_TIMEOUT_S
        loop.net.end_blackhole(home)
        await asyncio.sleep(5)
        # Start the outage while claims (the records that mark a computation as running) are in
        # flight. The claims arrive late, when no computation is running for them.
        loop.call_later(0.001, loop.net.blackholed.add, home)
        loop.call_later(1, loop.net.end_blackhole, home)
        assert await one.call(time_calls(range(20, 200))) < 3 + 2 * REQUEST_TIMEOUT_S
        assert await one.call(time_calls(range(200))) < 3 + REQUEST_TIMEOUT_S
        assert await one.call(time_calls(range(200))) < REQUEST_TIMEOUT_S

    workers.run(main, seed=2)


def test_failing_key_does_not_delay_other_keys(workers: Workers, tmp_path: Path) -> None:
    class NodeWithFailingKey(CacheNode):
        """A node whose store fails for one key."""

        failing_key = "f:[7]"

        async def read(self, key: str) -> Found | None:
            if key == self.failing_key:
                await asyncio.sleep(4)
                raise CacheUnavailable(Unavailable(True, "The store is unavailable"), key)
            return await super().read(key)

    async def main(loop: StreamLoop) -> None:
        cache = NodeWithFailingKey(addr="127.0.0.1:1", data_dir=tmp_path)
        one = await workers.start(cache)
        f = TimedFunction(cache)
        assert (
            REQUEST_TIMEOUT_S <= await one.call(f.time_calls(range(10))) < REQUEST_TIMEOUT_S + 0.5
        )
        await asyncio.sleep(1)
        f.calls = 0
        for _ in range(3):
            assert await one.call(f.time_calls(range(10))) < 0.5
        # Allow three calls for the failing key, and two while the circuit was open for all keys.
        assert f.calls <= 2 + 3
        cache.failing_key = ""
        await asyncio.sleep(10)
        await one.call(f.time_calls(range(10)))
        f.calls = 0
        await one.call(f.time_calls(range(10)))
        assert f.calls == 0

    workers.run(main, seed=3)


def test_function_is_called_while_node_waits_for_slot(
    workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With two addresses and three workers, the third node must wait for a free address (slot)."""
    monkeypatch.chdir(tmp_path)
    addrs = ["127.0.0.1:1", "127.0.0.1:2"]

    async def main(loop: StreamLoop) -> None:
        one, two, three = [await workers.start(CacheNode(addr=addrs)) for _ in range(3)]
        f = TimedFunction(three.cache)
        assert await three.call(f.time_calls(range(50))) < REQUEST_TIMEOUT_S + 0.5
        await one.call(one.cache.stop())
        await until(lambda: three.cache._member.node is not None, "the node has claimed a slot")
        await asyncio.sleep(5)
        await three.call(f.time_calls(range(50)))
        f.calls = 0
        assert await three.call(f.time_calls(range(50))) < 1
        assert f.calls == 0
        assert two.cache._member.node is not None

    workers.run(main, seed=4)
