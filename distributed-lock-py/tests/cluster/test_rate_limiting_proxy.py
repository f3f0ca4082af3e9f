"""Tests of the client against a scripted server that is slow or limits the request rate."""

import asyncio
import time
from collections import defaultdict
from itertools import pairwise

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from lock_manager import LockClient, blocking
from lock_manager.client.blocking_session import MAX_CLEANUP_REQUESTS

pytestmark = pytest.mark.full

# With this header, the client accepts the same body for every route.
NODE_HEADERS = {"Server": "lock_manager"}


async def test_long_retry_after_causes_no_busy_loop():
    arrivals, was_retried = defaultdict(list), asyncio.Event()

    async def handle(request):
        arrivals[request.path].append(time.monotonic())
        if request.path in ("/keepalive", "/release") and len(arrivals[request.path]) <= 3:
            return web.json_response({}, status=429, headers={"Retry-After": "60"})
        if request.path == "/keepalive":
            was_retried.set()
        grant = {"status": "acquired", "lock_name": "a", "fencing_token": 1, "expires_in_ms": 9000}
        return web.json_response(grant, headers=NODE_HEADERS)

    application = web.Application()
    application.router.add_route("*", "/{path}", handle)
    async with (
        TestServer(application) as server,
        LockClient(str(server.make_url(""))) as client,
        client.lock("a", ttl=9),
    ):
        await was_retried.wait()
    for path in ("/keepalive", "/release"):
        # A slow machine can only lengthen these pauses.
        assert sum(later - earlier for earlier, later in pairwise(arrivals[path])) > 0.5


async def test_cleanups_are_not_all_sent_at_the_same_time():
    names = [f"lock{number}" for number in range(5 * MAX_CLEANUP_REQUESTS)]
    in_flight, released, counts = set(), set(), []

    async def handle(request):
        name = (await request.json()).get("lock_name") if request.method == "POST" else None
        if request.path == "/release" and name not in released:
            in_flight.add(name)
            counts.append(len(in_flight))
            await asyncio.sleep(0.05)
            in_flight.discard(name)
            released.add(name)
        grant = {"status": "acquired", "lock_name": name, "fencing_token": 1, "expires_in_ms": None}
        return web.json_response(grant, headers=NODE_HEADERS)

    def acquire_and_close(url):
        client = blocking.LockClient(url)
        for name in names:
            client.lock(name, ttl_ms=None).acquire()
        client.close()

    application = web.Application()
    application.router.add_route("*", "/{path}", handle)
    async with TestServer(application) as server:
        await asyncio.to_thread(acquire_and_close, str(server.make_url("")))
    assert released == set(names)
    assert max(counts) <= MAX_CLEANUP_REQUESTS
