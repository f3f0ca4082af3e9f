"""Redis without persistence, and redis-py's asyncio client."""

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from testkit.bench.drivers.cache import KEYS
from testkit.bench.load import VALUE, Target
from testkit.bench.servers import Testbed
from testkit.cluster import Cluster, NodeView


def _command(view: NodeView) -> list[str]:
    host, port = view.bind().split(":")
    command = ["redis-server", "--bind", host, "--port", port, "--save", ""]
    if view.index:
        return [*command, "--replicaof", *view.real(0).split(":")]
    return [*command, "--repl-diskless-sync-delay", "0"]


@asynccontextmanager
async def run_server(testbed: Testbed, replicas: int = 0) -> AsyncIterator[Cluster]:
    """Run the server, whose URL is `cluster.url(0)`, and its replicas."""
    with testbed.prepare_cluster(_command, 1 + replicas, scheme="redis") as cluster:
        cluster.start(0)
        await cluster.nodes[0].wait_log("Ready to accept connections")
        for index in range(1, 1 + replicas):
            cluster.start(index)
            await cluster.nodes[index].wait_log("Finished with success")
        yield cluster


@asynccontextmanager
async def _connect(testbed: Testbed, replicas: int = 0) -> AsyncIterator[tuple[Cluster, Any]]:
    create_client = import_module("redis.asyncio").from_url
    async with run_server(testbed, replicas) as cluster, create_client(cluster.url(0)) as client:
        yield cluster, client


@asynccontextmanager
async def set_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Set the next key."""
    keys = itertools.cycle(KEYS)
    async with _connect(testbed) as (cluster, client):
        yield Target(cluster, lambda _: client.set(next(keys), VALUE))


@asynccontextmanager
async def get_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Get the next key, which is always a hit."""
    keys = itertools.cycle(KEYS)
    async with _connect(testbed) as (cluster, client):
        await client.mset(dict.fromkeys(KEYS, VALUE))
        yield Target(cluster, lambda _: client.get(next(keys)))


@asynccontextmanager
async def set_key_and_wait(testbed: Testbed) -> AsyncIterator[Target]:
    """Set the next key and wait for one replica, in a single round trip."""
    keys = itertools.cycle(KEYS)
    async with _connect(testbed, replicas=1) as (cluster, client):

        async def call(_: int) -> None:
            await client.pipeline(transaction=False).set(next(keys), VALUE).wait(1, 0).execute()

        yield Target(cluster, call)
