"""An embedded node does not depend on its program's default thread pool."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from cache_support.embedded_nodes import free_ports
from mesi_cache import CacheNode, CacheUnavailable
from testkit.cluster import until

pytestmark = pytest.mark.full


class FullPool(ThreadPoolExecutor):
    """A pool whose jobs never start."""

    def __init__(self) -> None:
        super().__init__()
        self.jobs: list[object] = []

    def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.jobs.append(fn)
        return Future()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_node_starts_takes_over_and_stops_while_the_pool_is_full(tmp_path: Path, host: str) -> None:
    addresses = [f"{host}:{port}" for port in free_ports(2)]
    values = {f"key{number}": number for number in range(20)}
    pool = FullPool()

    async def write_all(cache: CacheNode) -> bool:
        with suppress(CacheUnavailable):
            return bool(await cache.set_many(values))
        return False

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(pool)
        async with asyncio.timeout(60), CacheNode(addresses, data_dir=tmp_path) as survivor:
            async with CacheNode(addresses, data_dir=tmp_path) as other:
                await until(lambda: write_all(other), "both nodes serve")
            await until(lambda: write_all(survivor), "a stand-in serves the vacant address")

    asyncio.run(main())
    assert pool.jobs == []
