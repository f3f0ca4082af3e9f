"""A client's own stalls and bursts are no outage of the cache, in virtual time."""

import asyncio
from contextvars import Context

import pytest

from cache_support.simulated_servers import simulate
from mesi_cache.client.memoize.circuit_breaker import REQUEST_TIMEOUT_S
from testkit.sim.virtual_loop import current_process

pytestmark = [pytest.mark.sim, pytest.mark.full]


def run_program(tmp_path, program, **options):
    """Call `program` with a cluster's hosts and a client, in a process that can be paused."""

    async def script(cluster):
        async def main():
            async with cluster.client(**options) as cache:
                await program(hosts, cache)

        hosts = await cluster.start(3)
        await cluster.loop.process("program").spawn(main())

    simulate(tmp_path, script, 1)


def memoize(cache):
    """Return a memoized function, and the list of the arguments with which it has run."""
    runs = []

    @cache.memoize(ttl=600, prefix="load")
    async def load(number):
        runs.append(number)
        return number

    return load, runs


def block_soon(length_s):
    loop, program = asyncio.get_running_loop(), current_process()
    loop.call_later(1e-5, program.pause, context=Context())
    loop.call_later(length_s, program.resume, context=Context())


@pytest.mark.parametrize("length_s", [0.5, 0.6, 2, 30])
def test_blocked_loop_causes_no_second_computation(tmp_path, length_s):
    async def program(_, cache):
        load, runs = memoize(cache)
        for _ in range(2):  # The result is missing at first, and then cached.
            block_soon(length_s)
            assert await asyncio.gather(*map(load, [1] * 50)) == [1] * 50
        assert runs == [1]

    run_program(tmp_path, program)


@pytest.mark.parametrize("length_s", [1, 1.05, 30])
def test_blocked_loop_causes_no_miss(tmp_path, length_s):
    async def program(_, cache):
        await cache.set("a", 1)
        await cache.close()
        block_soon(length_s)
        assert await asyncio.gather(*map(cache.get, ["a"] * 50)) == [1] * 50

    run_program(tmp_path, program, miss_on_outage=True)


def test_time_in_the_clients_queue_causes_no_miss(tmp_path):
    async def program(_, cache):
        load, runs = memoize(cache)
        await load(1)
        await cache.set("a", 1)
        loop = asyncio.get_running_loop()
        loop.net.delay_ms, started_s = (40, 40), loop.time()
        results = await asyncio.gather(*map(cache.get, ["a"] * 4000), *map(load, [1] * 50))
        assert loop.time() - started_s > 1.5
        assert [index for index, result in enumerate(results) if result != 1] == []
        assert runs == [1]

    run_program(tmp_path, program, miss_on_outage=True, route_to_home=False)


def test_real_outage_costs_one_short_wait_and_one_warning(tmp_path, caplog):
    async def program(hosts, cache):
        load, runs = memoize(cache)
        await load(1)
        for host in hosts:
            host.process.pause()
        async with asyncio.timeout(REQUEST_TIMEOUT_S + 0.01):
            for _ in range(3):
                await asyncio.gather(*map(load, [1] * 50))
        assert len(runs) == 151

    run_program(tmp_path, program)
    warnings = [text for text in caplog.messages if "without the cache" in text]
    assert warnings
    assert len(warnings) == len(set(warnings))
