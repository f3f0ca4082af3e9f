"""Tests of the client against a scripted server that behaves like a rate-limiting proxy."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from itertools import pairwise

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from lock_manager import LockClient

pytestmark = pytest.mark.full


async def test_long_retry_after_causes_no_busy_loop():
    arrivals, was_retried = defaultdict(list), asyncio.Event()

    async def handle(request):
        arrivals[request.path].append(time.monotonic())
        if request.path in ("/keepalive", "/release") and len(arrivals[request.path]) <= 3:
            return web.json_response({}, status=429, headers={"Retry-After": "60"})
        if request.path == "/keepalive":
            was_retried.set()
        grant = {"status": "acquired", "lock_name": "a", "fencing_token": 1, "expires_in_ms": 9000}
        return web.json_response(grant)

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
