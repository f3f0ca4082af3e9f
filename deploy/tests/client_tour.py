"""A program that uses one service through its client, and through plain HTTP on every listed node.

Usage: python client_tour.py COMMAND, such as `lock-manager`. The service's usual environment
variables locate the nodes. The program also runs in each image, so it imports only one service.
"""

import asyncio
import os
import ssl
import sys
import uuid

import aiohttp

TIMEOUT_S = 50


async def request(url, body=None, **options):
    """Send a request as `curl -L --retry` does, and return the JSON of its 2xx response."""
    async with aiohttp.ClientSession() as session:
        while True:
            method = "GET" if body is None else "POST"
            async with session.request(method, url, json=body, **options) as response:
                if response.status != 503:
                    assert response.ok, (url, response.status, await response.text())
                    return await response.json(content_type=None)
            await asyncio.sleep(0.1)


async def use_lock_manager(urls, name):
    from lock_manager.client import LockClient

    for url in urls:
        async with LockClient(url) as client, client.campaign(name, url):
            async for leader in client.observe(name):
                assert leader.value == url
                break
        for path in ("acquire", "release"):
            await request(f"{url}/{path}", {"lock_name": name, "client_id": name})


async def use_message_queue(urls, name):
    from message_queue.client import QueueClient

    for url in urls:
        async with QueueClient(url) as client:
            await client.produce(name, url)
            async for message in client.consume(name):
                async with message:
                    assert message.body == url
                break
        headers = {
            "X-Amz-Target": "AmazonSQS.CreateQueue",
            "Content-Type": "application/x-amz-json-1.0",
        }
        created = await request(url, {"QueueName": f"sqs-{name}"}, headers=headers)
        assert created["QueueUrl"].startswith(f"{url}/")


async def use_mesi_cache(urls, name):
    from mesi_cache.client import CacheClient

    async def count_near_hits():
        return sum([(await request(f"{url}/metrics"))["near_hits"] for url in urls])

    async with CacheClient(urls, capacity=10) as client:
        await request(f"{urls[0]}/write", {"key": name, "value": "first"})
        initial_hits = await count_near_hits()
        while await count_near_hits() == initial_hits:
            assert await client.get(name) == "first"
            await asyncio.sleep(0.05)
        for url in urls:
            await request(f"{url}/write", {"key": name, "value": url})
            assert await client.get(name) == url


async def use_secure_store(urls, name):
    from secure_store.client import SecureClient

    options = {
        "ssl": ssl.create_default_context(cafile=os.environ["SECURE_STORE_CERT"]),
        "headers": {"Authorization": f"Bearer {os.environ['SECURE_STORE_TOKEN']}"},
    }
    for url in urls:
        await request(f"{url}/set", {"key": name, "value": 1}, **options)
        await request(f"{url}/v1/secret/data/{name}", {"data": {"a": "b"}}, **options)
        assert (await request(f"{url}/v1/sys/leader", **options))["leader_address"] in urls
        async with SecureClient(url) as client:
            changes = client.watch(name)
            await client.set(name, url)
            assert (await anext(changes)).value == url


async def use(command):
    package = command.replace("-", "_")
    urls = os.environ[f"{package.upper()}_URL"].split(",")
    async with asyncio.timeout(TIMEOUT_S):
        await globals()[f"use_{package}"](urls, uuid.uuid4().hex)


if __name__ == "__main__":
    asyncio.run(use(sys.argv[1]))
