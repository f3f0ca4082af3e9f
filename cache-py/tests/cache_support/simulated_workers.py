"""Simulated processes that embed a cache node.

The real node code runs unchanged, except that it uses virtual time and an in-memory network:

    def test_example(workers: Workers) -> None:
        async def main(loop: StreamLoop) -> None:
            worker = await workers.start(CacheNode(addr="10.0.0.1:1"))
            await worker.call(worker.cache.set("k", 1))

        workers.run(main, seed=1)
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mesi_cache import CacheNode, clock
from mesi_cache.api import member
from mesi_cache.client import operations
from mesi_cache.client.memoize import computations
from mesi_cache.config import Address, Config
from mesi_cache.embedded import address_slots, cache_node, lifecycle
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.storage.directory import epoch_file, members_file
from mesi_cache.storage.records import transfer
from mesi_cache.vendor.nodekit.lifecycle import lifecycle as directory_lifecycle
from mesi_cache.vendor.nodekit.lifecycle import record
from mesi_cache.vendor.nodekit.peers import clock_comparison, cluster_clock
from mesi_cache.vendor.nodekit.system.process import PortInUseError
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import Process, current_process

WALL_CLOCK_START_S = 1_700_000_000


class FakeListener:
    """A stand-in for a socket that is bound but not yet served."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        self.is_reserved = True

    def getsockname(self) -> tuple[str, int]:
        """Return the address. The server calls this when it takes over the socket."""
        self.is_reserved = False
        return self._address

    def close(self) -> None:
        self.is_reserved = False


class PerProcessSet:
    """A replacement for `lifecycle.running_members` with separate contents per process."""

    def __init__(self) -> None:
        self._by_process: dict[Process | None, set[Any]] = {}

    def add(self, member: Any) -> None:
        self._by_process.setdefault(current_process(), set()).add(member)

    def discard(self, member: Any) -> None:
        self._by_process.get(current_process(), set()).discard(member)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._by_process.get(current_process(), set()))


class Worker:
    """One simulated process and its node."""

    def __init__(self, process: Process, cache: CacheNode) -> None:
        self.process = process
        self.cache = cache

    async def call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` in this process. The call never returns if the process is killed."""
        return await self.process.spawn(coroutine)


class Workers:
    """All simulated processes of a run, and the ports and files that they hold."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._ports: dict[tuple[str, int], FakeListener] = {}
        self._opened: list[tuple[Process | None, MemberResources]] = []
        self._loop: StreamLoop | None = None
        self._secrets_rng = random.Random()
        self.clock_behind_s = 0.0  # Tests set this to turn back all wall clocks.
        self.clock_ahead_s: dict[str, float] = {}  # The error of one wall clock, by process name.
        open_member = address_slots.open_member
        monkeypatch.setattr(member, "bind", self._bind)
        monkeypatch.setattr(address_slots, "bind", self._bind)
        monkeypatch.setattr(address_slots, "open_member", partial(self._open, open_member))
        monkeypatch.setattr(lifecycle, "running_members", PerProcessSet())
        monkeypatch.setattr(clock, "seconds", self.now_s)
        monkeypatch.setattr(cache_node, "seconds", self.now_s)
        monkeypatch.setattr(cluster_clock, "clock", SimpleNamespace(seconds=self.now_s))
        monkeypatch.setattr(cluster_clock.HostClocks, "boot_id", lambda _: "simulated")
        # The name of a joining member contains the time, and determines which keys it stores.
        readers = (epoch_file, members_file, transfer, operations, computations)
        for module in (*readers, clock_comparison, cluster_clock):
            monkeypatch.setattr(module, "time", SimpleNamespace(time=self._wall_s))
        for module in (directory_lifecycle, record):
            monkeypatch.setattr(
                module, "time", SimpleNamespace(time=self._wall_s, monotonic=self.now_s)
            )
        # The length of a generation affects message sizes, and thus the network's random choices.
        seeded_secrets = SimpleNamespace(
            randbelow=self._secrets_rng.randrange,
            randbits=self._secrets_rng.getrandbits,
            token_hex=lambda size: self._secrets_rng.randbytes(size).hex(),
        )
        for module in (computations, cluster_clock, directory_lifecycle, record):
            monkeypatch.setattr(module, "secrets", seeded_secrets)

    def _wall_s(self) -> float:
        process = current_process()
        ahead_s = self.clock_ahead_s.get(process.name, 0.0) if process is not None else 0.0
        return WALL_CLOCK_START_S + self.now_s() - self.clock_behind_s + ahead_s

    def now_s(self) -> float:
        """Return the virtual monotonic time, which starts at an arbitrary nonzero value."""
        return 1000 + (self._loop.time() if self._loop is not None else 0.0)

    def run[T](self, main: Callable[[StreamLoop], Coroutine[Any, Any, T]], seed: int) -> T:
        """Run `main` on virtual time, and then close any resources that are still open."""

        async def run_main(loop: StreamLoop) -> T:
            self._loop = loop
            return await main(loop)

        self._secrets_rng.seed(f"{seed}/secrets")
        try:
            return run_streaming(run_main, random.Random(seed))
        finally:
            self._loop = None
            self._close(lambda _: True)
            self._ports.clear()

    async def start(self, cache: CacheNode, name: str = "worker") -> Worker:
        """Start `cache` in a new simulated process."""
        assert self._loop is not None
        worker = Worker(self._loop.process(name), cache)
        await worker.call(cache.start())
        return worker

    def kill(self, worker: Worker) -> None:
        """Kill the process and release its resources, as the kernel would."""
        worker.process.kill()
        self._close(lambda process: process is worker.process)

    def _close(self, matches: Callable[[Process | None], bool]) -> None:
        """Close the resources of every process for which `matches` returns true."""
        for process, resources in self._opened:
            if matches(process):
                resources.close()
        self._opened = [entry for entry in self._opened if not matches(entry[0])]

    def _open(
        self, open_member: Callable[..., MemberResources], config: Config, **options: bool
    ) -> MemberResources:
        resources = open_member(config, **options)
        self._opened.append((current_process(), resources))
        return resources

    def _bind(self, addr: Address, flag: str) -> Any:
        assert self._loop is not None
        address = (addr.host, addr.port)
        listener = self._ports.get(address)
        if address in self._loop.net.listening or (listener is not None and listener.is_reserved):
            raise PortInUseError(f"{flag}: {addr} is already in use")
        self._ports[address] = FakeListener(address)
        return self._ports[address]


async def until(condition: Callable[[], bool], description: str, timeout_s: float = 60.0) -> None:
    """Poll until `condition` is true, or fail after `timeout_s` of virtual time."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        assert loop.time() < deadline, f"timed out after {timeout_s} s waiting until {description}"
        await asyncio.sleep(0.01)


def nodes(count: int, root: Path, **flags: object) -> list[CacheNode]:
    """Create the nodes of one cluster without starting them."""
    addrs = [f"127.0.0.1:{index + 1}" for index in range(count)]
    urls = [f"http://{addr}" for addr in addrs]
    return [
        CacheNode(addr=addr, peers=urls, data_dir=root / str(index), **flags)
        for index, addr in enumerate(addrs)
    ]
