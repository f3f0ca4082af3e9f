"""The data and the clients of the tests with damaged, slow and full disks."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers
from mesi_cache import CacheUnavailable

KEYS = [f"key{number}" for number in range(24)]


class Dataset:
    """Keys whose acknowledged values are known. Each value is unique."""

    def __init__(self, cluster: Servers) -> None:
        self._cluster = cluster
        self.values: dict[str, str] = {}
        self._round = 0

    async def write(self, keys: Sequence[str] = KEYS, *, deleting: Sequence[str] = ()) -> None:
        self._round += 1
        values = {key: f"<{key} of round {self._round}>" + "x" * 200 for key in keys}
        async with self._cluster.client() as cache:
            await cache.set_many(values)
            self.values |= values
            for key in deleting:
                await cache.delete(key)
                del self.values[key]

    async def check(self, hosts: Sequence[Host] = ()) -> None:
        """Require that every key has its acknowledged value."""
        async with self._cluster.client(hosts) as cache:
            assert await cache.get_many(KEYS) == self.values

    async def check_or_fail(self, host: Host) -> int:
        """Require the acknowledged value or an error for each key. Return the number of errors."""
        paths = [f"/read?key={key}" for key in KEYS]
        responses = await asyncio.gather(*(self._cluster.request(host, path) for path in paths))
        for key, (status, body) in zip(KEYS, responses, strict=True):
            if status not in (0, 503):
                assert body.get("value") == self.values.get(key), (key, status, body)
        return sum(status in (0, 503) for status, _ in responses)

    async def check_without(self, lost: Host) -> None:
        """Destroy a member's disk, and require that the others have every value."""
        lost.erase()
        await self.check([host for host in self._cluster.members if host is not lost])


def flip_bit_in(path: Path, text: str) -> None:
    """Flip a bit in every occurrence of `text` in a file, in place."""
    content, needle = path.read_bytes(), text.encode()
    assert needle in content, f"{path} does not contain {text!r}"
    with path.open("r+b") as file:
        file.write(content.replace(needle, needle[:-1] + bytes([needle[-1] ^ 1])))


@dataclass
class Writers:
    """The results of `writing`. The wait lasts from a write's first attempt to its success."""

    longest_wait_s: float = 0.0
    counts: dict[str, int] = field(default_factory=dict)


@asynccontextmanager
async def writing(cluster: Servers, interval_s: float = 0.25) -> AsyncIterator[Writers]:
    """Keep writing through every member to a key of every member, and check the values at the end.

    Each client uses only one node, as a program with an embedded node does.
    """
    loop, result, is_stopping = cluster.loop, Writers(), False

    async def write(host: Host, key: str) -> None:
        async with cluster.client([host], timeout=60) as cache:
            while not is_stopping:
                started_s, count = loop.time(), result.counts.get(key, 0) + 1
                while True:
                    try:
                        await cache.set(key, count)
                        break
                    except CacheUnavailable:
                        assert loop.time() < started_s + 120, f"{key} is not writable"
                        await asyncio.sleep(0.05)
                result.counts[key] = count
                result.longest_wait_s = max(result.longest_wait_s, loop.time() - started_s)
                await asyncio.sleep(interval_s)

    members = cluster.members
    tasks = [
        asyncio.ensure_future(write(host, key))
        for home in members
        for host, key in zip(members, cluster.keys_at(home, len(members)), strict=True)
    ]

    async def count_waiting_writers() -> int:
        return len(tasks) - len(result.counts)

    await cluster.until(count_waiting_writers)
    yield result
    is_stopping = True
    await asyncio.gather(*tasks)
    async with cluster.client(timeout=60) as cache:
        assert await cache.get_many(result.counts) == result.counts


async def view_number(cluster: Servers, host: Host) -> int:
    number: int = (await cluster.get(host, "/metrics"))["view"]
    return number


async def readiness(cluster: Servers, host: Host) -> str:
    """Return the status, the reason and the warnings of `/readyz` as one text."""
    return str(await cluster.request(host, "/readyz"))
