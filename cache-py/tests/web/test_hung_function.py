"""A memoized function that hangs, in real gunicorn workers and on a real event loop."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import aiohttp
import pytest

from cache_support.embedded_nodes import free_ports, nodes
from cache_support.processes import until
from cache_support.web_servers import REQUIRES_SERVERS, WORKERS, serve
from mesi_cache import CacheClient

pytestmark = [pytest.mark.full, pytest.mark.cluster, REQUIRES_SERVERS]


@pytest.mark.parametrize("cache_class", ["CacheClient", "CacheNode"])
async def test_threaded_site_survives_a_hung_run(tmp_path: Path, cache_class: str) -> None:
    async with AsyncExitStack() as stack:
        if cache_class == "CacheClient":
            location = [node.url for node in await stack.enter_async_context(nodes(1, tmp_path))]
        else:
            location = [f"127.0.0.1:{port}" for port in free_ports(WORKERS)]
        variables = {"CACHE_CLASS": cache_class, "LOCATION": ",".join(location)}
        server = await stack.enter_async_context(
            serve(tmp_path, "gunicorn --threads 4", "hanging_site:application", **variables)
        )
        connector = aiohttp.TCPConnector(force_close=True)
        http = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))

        async def get(path: str) -> int:
            async with http.get(server.url + path, raise_for_status=True) as response:
                return int(await response.text())

        async def has_runs(count: int) -> bool:
            with suppress(aiohttp.ClientConnectorError):
                return await get("/runs") == count
            return False

        await until(lambda: has_runs(0), "the site is up")
        hung_request = asyncio.ensure_future(get("/price"))
        await until(lambda: has_runs(1), "the first run hangs")
        assert await asyncio.gather(*(get("/price") for _ in range(30))) == [2] * 30
        (tmp_path / "resume").touch()
        assert [await hung_request, await get("/price"), await get("/runs")] == [1, 2, 2]
    assert "rerun_after" in (tmp_path / "server.log").read_text("utf-8")


async def test_asyncio_callers_survive_a_hung_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as client:

        async def price() -> int:
            if await client.incr("runs") == 1:
                await asyncio.Event().wait()
            return 7

        functions = [
            cache.memoize(prefix="price", rerun_after=0.5)(price) for cache in (node, client)
        ]
        assert await asyncio.gather(*(function() for function in functions * 20)) == [7] * 40
