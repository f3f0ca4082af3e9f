"""The cache's two Django backends, and Django's own backend for Redis."""

import asyncio
import itertools
import secrets
import tempfile
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from importlib import import_module
from typing import Any

from testkit.bench.drivers import redis
from testkit.bench.drivers.cache import KEYS
from testkit.bench.load import VALUE, Target
from testkit.bench.servers import Testbed, import_service
from testkit.cluster import Cluster
from testkit.cluster.ports import Reservation


def _configure_django() -> None:
    settings = import_module("django.conf").settings
    if not settings.configured:
        settings.configure(SECRET_KEY=secrets.token_hex())


async def _create_target(cluster: Cluster | None, backend: Any, operation: str) -> Target:
    """Store all keys, and return a target that calls "get" or "set" with the next key."""
    await asyncio.to_thread(backend.set_many, dict.fromkeys(KEYS, VALUE))
    keys, method = itertools.cycle(KEYS), getattr(backend, operation)
    arguments = (VALUE,) if operation == "set" else ()
    return Target(cluster, lambda _: method(next(keys), *arguments), blocking=True)


@asynccontextmanager
async def _open_backend(name: str, location: list[str], **options: str) -> AsyncIterator[Any]:
    _configure_django()
    backend = getattr(import_service("mesi_cache.django"), name)(location, {"OPTIONS": options})
    try:
        yield backend
    finally:
        # Django calls `close` after every request, so that method leaves the cache open.
        await asyncio.to_thread(backend._web_cache.cache.close)


@asynccontextmanager
async def client_cache(testbed: Testbed, *, operation: str) -> AsyncIterator[Target]:
    """Use `ClientCache` with three node processes."""
    async with (
        testbed.run_service("cache") as cluster,
        _open_backend("ClientCache", cluster.urls) as backend,
    ):
        yield await _create_target(cluster, backend, operation)


@asynccontextmanager
async def embedded_cache(testbed: Testbed, *, operation: str) -> AsyncIterator[Target]:
    """Use `EmbeddedCache`, whose nodes run in this process and therefore have no sync delay."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        reservations = [Reservation() for _ in range(3)]
        for reservation in reservations:
            stack.callback(reservation.release)
        addresses = [f"127.0.0.1:{reservation.port}" for reservation in reservations]
        async with _open_backend("EmbeddedCache", addresses, data_dir=directory) as backend:
            target = await _create_target(None, backend, operation)
            await asyncio.sleep(testbed.settle_s)
            yield target


@asynccontextmanager
async def redis_cache(testbed: Testbed, *, operation: str) -> AsyncIterator[Target]:
    """Use Django's `RedisCache`."""
    _configure_django()
    async with redis.run_server(testbed) as cluster:
        backend = import_module("django.core.cache.backends.redis").RedisCache(cluster.url(0), {})
        yield await _create_target(cluster, backend, operation)
