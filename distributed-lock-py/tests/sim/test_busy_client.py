"""A blocked event loop neither times out a free lock nor loses a held one, in virtual time."""

import asyncio
from contextvars import Context
from random import Random

import pytest

from lock_manager.client import LockClient, LockTimeout
from lock_support.simulated_service import simulate_service
from testkit.sim.virtual_loop import current_process

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def block_loop(length_s):
    program = current_process()
    program.pause()
    asyncio.get_running_loop().call_later(length_s, program.resume, context=Context())
    await asyncio.sleep(0)


async def use_lock(client, name):
    async with client.lock(name) as held:
        return held.fencing_token


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("lock_count", [1, 30])
@pytest.mark.parametrize("length_s", [11, 100])
def test_free_lock_does_not_time_out(tmp_path, length_s, lock_count, is_connected):
    async def main(service):
        async with LockClient(service.urls) as client:
            if is_connected:
                await use_lock(client, "first")
            jobs = [use_lock(client, f"order:{number % lock_count}") for number in range(30)]
            *tokens, _ = await asyncio.gather(*jobs, block_loop(length_s))
            assert len(set(tokens)) == 30

    simulate_service(tmp_path, Random(7), main)


def test_held_lock_times_out_within_its_wait_after_the_block(tmp_path):
    async def main(service):
        await service.cluster.call("/acquire", {"lock_name": "a", "client_id": "ann"})
        async with LockClient(service.urls) as client, asyncio.timeout(11 + 10 + 1):
            jobs = [use_lock(client, "a") for _ in range(30)]
            *errors, _ = await asyncio.gather(*jobs, block_loop(11), return_exceptions=True)
            assert set(map(type, errors)) == {LockTimeout}

    simulate_service(tmp_path, Random(7), main)


def test_repeated_blocks_do_not_multiply_the_wait_for_another_task(tmp_path):
    async def main(service):
        async with LockClient(service.urls) as client:
            await client.lock("a").acquire_handle()
            waiter = asyncio.create_task(client.lock("a").acquire_handle(timeout=2))
            for _ in range(10):
                await block_loop(0.5)
                await asyncio.sleep(0.001)
            assert waiter.result() is None

    simulate_service(tmp_path, Random(7), main)


@pytest.mark.parametrize("index", range(3))
def test_members_are_discovered_while_the_loop_is_blocked(tmp_path, index):
    async def main(service):
        async with LockClient(service.urls[index]) as client, client.lock("a", wait=0):
            await block_loop(1)  # This ends before the first renewal.
            assert {node.url for node in client._settings.nodes} == set(service.urls)

    simulate_service(tmp_path, Random(7), main)
