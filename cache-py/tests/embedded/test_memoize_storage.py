"""Tests of what `memoize` stores in a real node, through the HTTP client."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cache_support.embedded_nodes import nodes
from mesi_cache import CacheClient

pytestmark = pytest.mark.full

GENERATION_KEY = "memoize:generation:power"


@pytest.fixture
async def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CacheClient]:
    # Raise the timeout, so that a slow machine does not make memoized calls bypass the cache.
    monkeypatch.setattr("mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as connected:
        yield connected


class Power:
    """A function that counts its calls."""

    def __init__(self) -> None:
        self.calls = 0

    async def compute(self, exponent: int) -> list[int]:
        self.calls += 1
        return [-(10**exponent)]


@pytest.mark.parametrize("exponent", [307, 308, 5000])
async def test_huge_integers_are_cached(client: CacheClient, exponent: int) -> None:
    source = Power()
    power = client.memoize(prefix="power")(source.compute)
    assert await power(exponent) == await power(exponent) == [-(10**exponent)]
    assert source.calls == 1


async def test_generation_expires_but_outlives_every_result(client: CacheClient) -> None:
    source = Power()
    power = client.memoize(prefix="power", ttl=600)(source.compute)
    await power(1)
    assert await client.ttl(GENERATION_KEY) is not None

    await client.touch(GENERATION_KEY, 300)
    await power(2)
    assert (await client.ttl(GENERATION_KEY) or 0) > 600
    await power(1)
    assert source.calls == 2, "renewing the generation must keep its results"

    await client.memoize(prefix="power")(source.compute)(3)
    assert await client.ttl(GENERATION_KEY) is None
