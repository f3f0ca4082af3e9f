"""Make 5,000 concurrent calls with fresh asyncio clients and a limit of 256 file descriptors.

usage: burst.py SERVICE URLS
"""

import asyncio
import resource
import sys

from lock_manager import LockClient
from mesi_cache import CacheClient
from message_queue import QueueClient
from secure_store import SecureClient
from secure_store.client.trust import Trust
from testkit.fixtures.services import TOKEN

NUMBERS = range(5000)
TIMEOUT_S = 120


async def use_lock(urls):
    async def job():
        async with client.lock("api", lock_type="semaphore", limit=100, wait=TIMEOUT_S, ttl=60):
            await has_waited.wait()

    has_waited = asyncio.Event()
    asyncio.get_running_loop().call_later(3, has_waited.set)
    async with LockClient(urls, timeout=TIMEOUT_S) as client:
        await asyncio.gather(*(job() for _ in NUMBERS))


async def use_queue(urls):
    async with QueueClient(urls, timeout=TIMEOUT_S) as client:
        await asyncio.gather(*(client.produce(f"q{n % 10}", n) for n in NUMBERS))
        await client.create_topic("topic")
        await asyncio.gather(*(client.subscriptions("topic") for _ in NUMBERS))


async def use_values(create_client):
    async with create_client() as client:
        await asyncio.gather(*(client.set(f"k{n}", n) for n in NUMBERS))
    async with create_client() as client:
        results = await asyncio.gather(*(client.get(f"k{n}") for n in NUMBERS))
    assert [getattr(result, "value", result) for result in results] == list(NUMBERS)


async def use_cache(urls):
    await use_values(lambda: CacheClient(urls, timeout=TIMEOUT_S))


async def use_secure(urls):
    await use_values(
        lambda: SecureClient(urls, TOKEN, tls=Trust(cert=["server.crt"]), timeout=TIMEOUT_S)
    )


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    asyncio.run(globals()[f"use_{sys.argv[1]}"](sys.argv[2]))
