"""Writes on the multiplexed connection are no worse off than on their own, in virtual time."""

import asyncio
from unittest import mock

import pytest

from cache_support.simulated_servers import simulate
from mesi_cache.vendor.nodekit.client.transport.multiplexed import MultiplexedConnection

pytestmark = [pytest.mark.sim, pytest.mark.full]

LARGE_VALUE = "x" * 9000


def run_with_shared_connection(tmp_path, program):
    """Call `program` with a client, keys of one home, and a spy on that home's connection."""

    async def script(cluster):
        hosts = await cluster.start(3)
        keys = cluster.keys_at(hosts[0], 20)
        async with cluster.client(timeout=2) as cache:
            await cache.set(keys[0], LARGE_VALUE)
            with mock.patch.object(
                MultiplexedConnection, "send", autospec=True, side_effect=MultiplexedConnection.send
            ) as send:
                for _ in range(5):
                    await asyncio.sleep(0.5)
                    await asyncio.gather(*map(cache.get, keys[1:]))
                    await asyncio.gather(*(cache.set(key, 0) for key in keys[1:]))
                await program(cache, keys, send)

    simulate(tmp_path, script)


@pytest.mark.parametrize("loses_requests", [False, True])
def test_silently_dropped_connection_fails_no_write(tmp_path, loses_requests):
    async def program(cache, keys, send):
        connection = send.call_args.args[0]
        connection.data_received = lambda _: None
        if loses_requests:
            connection._transport.write = lambda _: None
        calls = []
        for key in keys[1:]:
            calls.append(asyncio.ensure_future(cache.incr(key)))
            await asyncio.sleep(0.1)
        assert await asyncio.gather(*calls) == [1] * len(calls)
        assert await cache.get_many(keys[1:]) == dict.fromkeys(keys[1:], 1)

    run_with_shared_connection(tmp_path, program)


@pytest.mark.parametrize("is_read", [False, True])
def test_writes_avoid_the_connection_while_large_values_are_in_use(tmp_path, is_read):
    async def program(cache, keys, send):
        async def count_shared_writes():
            send.reset_mock()
            await asyncio.gather(*map(cache.incr, keys[1:]))
            return send.call_count

        assert await count_shared_writes() == len(keys[1:])
        await (cache.get(keys[0]) if is_read else cache.set(keys[0], LARGE_VALUE))
        assert await count_shared_writes() < len(keys) / 2  # Some share while connections open.
        await asyncio.sleep(1.1)
        assert await count_shared_writes() == len(keys[1:])

    run_with_shared_connection(tmp_path, program)


def test_write_does_not_wait_behind_the_responses_to_reads(tmp_path):
    async def program(cache, keys, send):
        await cache.get(keys[1])
        connection, delayed = send.call_args.args[0], []
        with mock.patch.object(
            connection, "data_received", lambda data: delayed.append(bytes(data))
        ):
            reads = asyncio.gather(*(cache.get(keys[0]) for _ in range(10)))
            await asyncio.sleep(0)
            send.reset_mock()
            assert await cache.incr(keys[1]) == 1
            assert send.call_args_list[0].args[0] is not connection
            assert not reads.done()
        for data in delayed:
            connection.data_received(data)
        assert await reads == [LARGE_VALUE] * 10

    run_with_shared_connection(tmp_path, program)
