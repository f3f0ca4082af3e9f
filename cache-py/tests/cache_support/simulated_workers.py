"""Processes that embed a cache node, on virtual time and a network in memory: everything of them
runs as it is, but sockets and clocks.

    def test_…(workers: Workers) -> None:
        async def main(loop: StreamLoop) -> None:
            one = await workers.start(CacheNode(addr="10.0.0.1:1"))     # a process of its own
            await one.do(one.cache.set("k", 1))
        workers.run(main, seed=1)
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest

from mesi_cache import CacheNode, clock
from mesi_cache.config import Address, Config
from mesi_cache.embedded import address_slots, cache_node, lifecycle
from mesi_cache.node import member, membership, node
from mesi_cache.node.member import MemberResources, PortInUseError
from mesi_cache.storage import main_memory
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import Process, current_process

T = TypeVar("T")
WALL_S = 1_700_000_000


class Listening:
    """The socket of a port that was taken and is not served yet."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        self.waits = True

    def getsockname(self) -> tuple[str, int]:
        """Asked for by who serves it from now on."""
        self.waits = False
        return self._address

    def close(self) -> None:
        self.waits = False


class Hosts:
    """`host_loop.hosts`, which every process has for itself."""

    def __init__(self) -> None:
        self._of: dict[Process | None, set[Any]] = {}

    def add(self, host: Any) -> None:
        self._of.setdefault(current_process(), set()).add(host)

    def discard(self, host: Any) -> None:
        self._of.get(current_process(), set()).discard(host)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._of.get(current_process(), set()))


class Worker:
    """One process with its node."""

    def __init__(self, process: Process, cache: CacheNode) -> None:
        self.process = process
        self.cache = cache

    async def do(self, work: Coroutine[Any, Any, T]) -> T:
        """Have it done in the process; hangs if that dies."""
        return await self.process.spawn(work)


class Workers:
    """All processes of a run, and what the kernel would keep for them."""

    def __init__(self, patches: pytest.MonkeyPatch) -> None:
        self._ports: dict[tuple[str, int], Listening] = {}
        self._opened: list[tuple[Process | None, MemberResources]] = []
        self._loop: StreamLoop | None = None
        self.clock_behind_s = 0.0
        opens = address_slots.open_member
        patches.setattr(member, "bind", self._bind)
        patches.setattr(address_slots, "bind", self._bind)
        patches.setattr(address_slots, "open_member", lambda config: self._open(opens, config))
        patches.setattr(lifecycle, "running_members", Hosts())
        patches.setattr(clock, "seconds", self.now_s)
        patches.setattr(cache_node, "seconds", self.now_s)
        for module in (node, membership, main_memory):
            patches.setattr(module, "time", SimpleNamespace(time=self._wall_s))

    def _wall_s(self) -> float:
        return WALL_S + self.now_s() - self.clock_behind_s

    def now_s(self) -> float:
        return 1000 + (self._loop.time() if self._loop is not None else 0.0)

    def run(self, main: Callable[[StreamLoop], Coroutine[Any, Any, T]], seed: int) -> T:
        """As `run_streaming`; what is left open at the end is closed."""

        async def play(loop: StreamLoop) -> T:
            self._loop = loop
            return await main(loop)

        try:
            return run_streaming(play, random.Random(seed))
        finally:
            self._loop = None
            self._close(lambda _: True)
            self._ports.clear()

    async def start(self, cache: CacheNode, name: str = "worker") -> Worker:
        """In a process of its own."""
        assert self._loop is not None
        worker = Worker(self._loop.process(name), cache)
        await worker.do(cache.start())
        return worker

    def kill(self, worker: Worker) -> None:
        """kill -9, and what the kernel does then."""
        worker.process.kill()
        self._close(lambda process: process is worker.process)

    def _close(self, whose: Callable[[Process | None], bool]) -> None:
        for process, opened in self._opened:
            if whose(process):
                opened.close()
        self._opened = [each for each in self._opened if not whose(each[0])]

    def _open(self, opens: Callable[[Config], MemberResources], config: Config) -> MemberResources:
        opened = opens(config)
        self._opened.append((current_process(), opened))
        return opened

    def _bind(self, addr: Address, flag: str) -> Any:
        assert self._loop is not None
        address = (addr.host, addr.port)
        held = self._ports.get(address)
        if address in self._loop.net.listening or (held is not None and held.waits):
            raise PortInUseError(f"{flag}: {addr} is already in use")
        self._ports[address] = Listening(address)
        return self._ports[address]


async def until(condition: Callable[[], bool], what: str, within_s: float = 60.0) -> None:
    """Virtual seconds."""
    loop = asyncio.get_running_loop()
    end = loop.time() + within_s
    while not condition():
        assert loop.time() < end, f"not within {within_s} s: {what}"
        await asyncio.sleep(0.01)


def nodes(count: int, root: Path, **flags: object) -> list[CacheNode]:
    """Members of one cluster, not started."""
    addrs = [f"127.0.0.1:{number + 1}" for number in range(count)]
    urls = [f"http://{addr}" for addr in addrs]
    return [
        CacheNode(addr=addr, peers=urls, data_dir=root / str(number), **flags)
        for number, addr in enumerate(addrs)
    ]
