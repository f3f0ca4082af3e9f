"""All machines lose power at once, in the middle of writes, deletes and clears (guarantee 4)."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from random import Random

import pytest

from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from cache_support.simulated_workers import PerProcessSet
from mesi_cache import CacheClient, CacheNode
from mesi_cache.embedded import lifecycle
from testkit.sim import seeds

pytestmark = pytest.mark.sim

ROUNDS = 3
SYNC_S = 0.01  # A response that does not wait for the sync then arrives before it.


class LostWriteError(AssertionError):
    """A key has returned to an earlier value or version."""


class Writer:
    """A task that is the only writer of two keys, and checks them after each power failure.

    Attributes:
        possible: The values that each key may have, with None for an absent key. A key has two
            while a call is in flight.
        versions: The highest version of each key that a response has revealed.
    """

    def __init__(self, prefix: str, rng: Random) -> None:
        self.prefix = prefix
        self.rng = rng
        self.possible: dict[str, set[float | None]] = {f"{prefix}{n}": {None} for n in range(2)}
        self.versions = dict.fromkeys(self.possible, 0)

    async def check(self, cache: CacheClient | CacheNode) -> None:
        """Require that no acknowledged call was undone, and that no version is reused."""
        for key, possible in self.possible.items():
            if (value := await cache.get(key)) not in possible:
                raise LostWriteError(f"{key} is {value}, not one of {possible}")
            await self._set(cache, key)

    async def run(self, cache: CacheClient | CacheNode) -> None:
        """Make random calls until the task is canceled."""
        while True:
            key, kind = self.rng.choice([*self.possible]), self.rng.choice("sssdc")
            if kind == "s":
                await self._set(cache, key)
            else:
                keys = [key] if kind == "d" else [*self.possible]
                for each in keys:
                    self.possible[each].add(None)
                await (cache.delete(key) if kind == "d" else cache.clear(self.prefix))
                self.possible |= {each: {None} for each in keys}
            await asyncio.sleep(self.rng.uniform(0.001, 0.05))

    async def _set(self, cache: CacheClient | CacheNode, key: str) -> None:
        value = self.rng.random()
        self.possible[key].add(value)
        if (version := await cache.set(key, value)) <= self.versions[key]:
            raise LostWriteError(f"{key} has version {version} again")
        self.possible[key], self.versions[key] = {value}, version


async def cut_power_repeatedly(cluster: Servers, size: int, flags: Sequence[str]) -> None:
    hosts, rng = await cluster.start(size, *flags), cluster.loop.rng
    writers = [Writer(f"writer{number}:", rng) for number in range(4)]
    for _ in range(ROUNDS):
        for host in hosts:
            host.sync_s = rng.uniform(0.5, 2) * SYNC_S
        async with cluster.client() as cache, asyncio.TaskGroup() as group:
            tasks = [group.create_task(writer.run(cache)) for writer in writers]
            await asyncio.sleep(rng.uniform(0.1, 1.2))
            for host in hosts:
                host.kill(loses_power=True)
            for task in tasks:
                task.cancel()
        for host in rng.sample(hosts, size):
            host.start()
            await asyncio.sleep(rng.choice((0, 0, 3)))
        await cluster.until_healthy()
        async with cluster.client() as cache:
            for writer in writers:
                await writer.check(cache)


@pytest.mark.parametrize(
    ("size", "flags"),
    [
        (3, []),
        pytest.param(3, ["--copies=1"], marks=pytest.mark.full),
        pytest.param(1, [], marks=pytest.mark.full),
    ],
)
@pytest.mark.parametrize("seed", seeds(1))
def test_nothing_is_undone_by_default(
    tmp_path: Path, size: int, flags: list[str], seed: int
) -> None:
    simulate(tmp_path, lambda cluster: cut_power_repeatedly(cluster, size, flags), seed)


@pytest.mark.full
def test_writes_are_undone_with_periodic_syncs(tmp_path: Path) -> None:
    """This shows that the simulated power failure does lose what was not synced."""
    with pytest.raises(LostWriteError):
        simulate(tmp_path, lambda cluster: cut_power_repeatedly(cluster, 3, ["--fsync=interval"]))


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.full)])
@pytest.mark.parametrize("seed", seeds(1))
def test_embedded_nodes_undo_nothing_by_default(
    tmp_path: Path, size: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycle, "running_members", PerProcessSet())

    async def script(cluster: Servers) -> None:
        loop, checked = cluster.loop, asyncio.Queue[None]()
        addrs = {f"node{number}": f"10.0.0.{number}:8000" for number in range(1, size + 1)}
        urls = [f"http://{addr}" for addr in addrs.values()]
        writers = {name: Writer(f"{name}:", loop.rng) for name in addrs}

        async def program(host: Host) -> int:
            node = CacheNode(addrs[host.name], urls, data_dir=host.directory, insecure=True)
            await node.start()
            cluster.cleanup.callback(node._member._member.resources.close)
            while not node.status()["ready"]:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.1)
            await writers[host.name].check(node)
            checked.put_nowait(None)
            await writers[host.name].run(node)
            return 0

        hosts = [Host(loop, name, tmp_path, program) for name in addrs]
        for _ in range(ROUNDS + 1):
            for host in hosts:
                host.sync_s = SYNC_S
                host.start()
            async with asyncio.timeout(60):
                for _ in hosts:
                    await checked.get()
            await asyncio.sleep(loop.rng.uniform(0.1, 1.2))
            for host in hosts:
                host.kill(loses_power=True)

    simulate(tmp_path, script, seed)


@pytest.mark.parametrize("hung_disk", ["home", pytest.param("backup", marks=pytest.mark.full)])
def test_clear_waits_for_the_delete_that_has_hidden_a_key(tmp_path: Path, hung_disk: str) -> None:
    """Until that delete is durable, a power failure or a failover can bring the value back."""

    async def script(cluster: Servers) -> None:
        home, *others = await cluster.start(1 if hung_disk == "home" else 3)
        (key,), hung = cluster.keys_at(home, 1), others or [home]
        await cluster.request(home, "/write", {"key": key, "value": 1})
        for host in hung:
            host.hang_disk()
        deleting = asyncio.ensure_future(cluster.request(home, "/delete", {"key": key}))
        await asyncio.sleep(0.01)
        clearing = asyncio.ensure_future(cluster.request(home, "/clear", {"prefix": key}))
        await asyncio.sleep(0.1)
        assert not clearing.done()
        for host in hung:
            host.resume_disk()
        assert [status for status, _ in await asyncio.gather(deleting, clearing)] == [200, 200]

    simulate(tmp_path, script)
