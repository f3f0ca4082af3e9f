"""A simulation of three programs with embedded nodes, their clients and random faults."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from random import Random
from typing import Any

from cache_support.simulated_workers import Worker, Workers
from mesi_cache import CacheNode, CacheUnavailable, VersionMismatch
from testkit.history import History, Operation
from testkit.sim.streams import StreamLoop

NODES = 3
DURATION_S = 9.0


class World:
    """Three workers with two clients each.

    Before calling `run`, the test must set `client` to a coroutine function that takes a node and a
    client name. `coverage` counts the faults and results that occurred.
    """

    def __init__(
        self, workers: Workers, loop: StreamLoop, rng: Random, root: Path, *, faults: bool = True
    ) -> None:
        self.coverage: Counter[str] = Counter()
        self.rng = rng
        self._workers = workers
        self._loop = loop
        self._root = root
        self._faults: Sequence[Callable[[int], Coroutine[Any, Any, None]]] = (
            (
                self._kill,
                self._pause,
                self._close,
                self._reset_connections,
                self._break_connections,
                self._silence,
            )
            if faults
            else ()
        )
        self._addrs = [f"127.0.0.1:{index + 1}" for index in range(NODES)]
        self._running: list[Worker] = []
        self._errors: list[Exception] = []
        self.client: Callable[[CacheNode, str], Coroutine[Any, Any, None]]

    async def run(self) -> None:
        """Inject random faults for `DURATION_S`, and raise any client's exception."""
        self._loop.net.delay_ms = (0.05, self.rng.choice((1, 30, 100)))
        self._running = [await self._start(index) for index in range(NODES)]
        while self._loop.time() < DURATION_S:
            await asyncio.sleep(self.rng.uniform(0.1, 2))
            if self._faults:
                fault = self.rng.choice(self._faults)
                self.coverage[fault.__name__] += 1
                await fault(self.rng.randrange(NODES))
            for error in self._errors:
                raise error

    async def _start(self, index: int) -> Worker:
        urls = [f"http://{addr}" for addr in self._addrs]
        cache = CacheNode(
            addr=self._addrs[index],
            peers=urls,
            data_dir=self._root / str(index),
            capacity=self.rng.choice((2, 100)),
            lease_ms=500,
        )
        worker = await self._workers.start(cache, f"worker {index}")
        for client in range(2):
            self.coverage["clients"] += 1
            name = f"{index}.{self.coverage['clients']}.{client}"
            worker.process.spawn(self._client(cache, name))
        return worker

    async def _client(self, cache: CacheNode, name: str) -> None:
        try:
            await self.client(cache, name)
        except Exception as error:  # noqa: BLE001 - re-raised by `run`
            self._errors.append(error)

    async def _kill(self, index: int) -> None:
        self._workers.kill(self._running[index])
        await asyncio.sleep(self.rng.choice((0, 0.3, 2)))
        self._running[index] = await self._start(index)

    async def _pause(self, index: int) -> None:
        """Pause a process, which also models a call that blocks its event loop."""
        process = self._running[index].process
        process.pause()
        await asyncio.sleep(self.rng.choice((0.05, 0.6, 3)))
        process.resume()

    async def _close(self, index: int) -> None:
        """Stop a node gracefully and start it again in the same process."""
        worker = self._running[index]
        await worker.call(worker.cache.stop())
        await asyncio.sleep(self.rng.choice((0, 0.5)))
        await worker.call(worker.cache.start())

    async def _reset_connections(self, index: int) -> None:
        """Reset all connections to one node."""
        self._loop.net.reset(lambda connection: connection.address[1] == index + 1)

    async def _break_connections(self, _: int) -> None:
        """Reset random connections of all nodes for a while."""
        self._loop.net.reset_probability = 0.05
        await asyncio.sleep(self.rng.uniform(0.1, 1))
        self._loop.net.reset_probability = 0

    async def _silence(self, index: int) -> None:
        """Silently hold all traffic to a node for a while."""
        address = ("127.0.0.1", index + 1)
        self._loop.net.blackholed.add(address)
        await asyncio.sleep(self.rng.uniform(0.1, 3))
        self._loop.net.end_blackhole(address)


async def record_call(
    world: World, history: History, operation: Operation, call: Coroutine[Any, Any, Any]
) -> None:
    """Await `call` with a random timeout, and record its result in `history`.

    A *definite* failure is known to have had no effect. Other failures are recorded as unknown.
    """
    timeout_s = world.rng.choice((None, None, 0.0005, 0.01, 1))
    try:
        async with asyncio.timeout(timeout_s):
            result = await call
    except VersionMismatch:
        history.ok(operation, False)
    except CacheUnavailable as error:
        world.coverage["definite" if error.definite else "unknown"] += 1
        (history.fail if error.definite else history.unknown)(operation, info=str(error))
    except TimeoutError:
        world.coverage["timed out"] += 1
        history.unknown(operation)
    else:
        world.coverage["completed"] += 1
        history.ok(operation, result)
