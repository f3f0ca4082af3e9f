"""Memoized calls that need each other's results, in virtual time."""

import asyncio

import pytest

from cache_support.simulated_servers import simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize("client_count", [1, 2])
def test_calls_that_wait_for_each_other_complete(tmp_path, client_count):
    async def script(cluster):
        await cluster.start(1)
        visited = set()

        def memoize_visit():
            @cluster.client().memoize(prefix="visit")
            async def visit(page):
                if page not in visited:
                    visited.add(page)
                    await asyncio.sleep(0.1)
                    await visit(1 - page)
                return page

            return visit

        functions = [memoize_visit() for _ in range(client_count)]
        async with asyncio.timeout(31):
            assert await asyncio.gather(functions[0](0), functions[-1](1)) == [0, 1]

    simulate(tmp_path, script)
