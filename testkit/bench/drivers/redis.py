"""Redis, by default without persistence, and redis-py's asyncio client."""

import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final

from testkit.bench.drivers.cache import KEYS
from testkit.bench.load import VALUE, Target
from testkit.bench.servers import Testbed
from testkit.cluster import Cluster, NodeView

# A server then syncs its log before it responds, and a replica before it confirms a write.
SYNC_FLAGS: Final = ("--appendonly", "yes", "--appendfsync", "always")


def _command(flags: Sequence[str], view: NodeView) -> list[str]:
    host, port = view.bind().split(":")
    command = ["redis-server", "--bind", host, "--port", port, "--save", "", *flags]
    view.data_dir.mkdir(parents=True, exist_ok=True)
    command += ["--dir", str(view.data_dir)]
    if view.index:
        return [*command, "--replicaof", *view.real(0).split(":")]
    return [*command, "--repl-diskless-sync-delay", "0"]


@asynccontextmanager
async def run_server(
    testbed: Testbed, replicas: int = 0, flags: Sequence[str] = ()
) -> AsyncIterator[Cluster]:
    """Run the server, whose URL is `cluster.url(0)`, and its replicas."""
    with testbed.prepare_cluster(partial(_command, flags), 1 + replicas, scheme="redis") as cluster:
        cluster.start(0)
        await cluster.nodes[0].wait_log("Ready to accept connections")
        for index in range(1, 1 + replicas):
            cluster.start(index)
            await cluster.nodes[index].wait_log("Finished with success")
            if flags == SYNC_FLAGS:  # A replica syncs nothing until it has created its log.
                await cluster.nodes[index].wait_log("AOF rewrite finished successfully")
        yield cluster


@asynccontextmanager
async def _connect(
    testbed: Testbed, replicas: int = 0, flags: Sequence[str] = ()
) -> AsyncIterator[tuple[Cluster, Any]]:
    create_client = import_module("redis.asyncio").from_url
    async with (
        run_server(testbed, replicas, flags) as cluster,
        create_client(cluster.url(0)) as client,
    ):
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
async def set_key_and_wait(testbed: Testbed, *, flags: Sequence[str] = ()) -> AsyncIterator[Target]:
    """Set the next key and wait for one replica, in a single round trip."""
    keys = itertools.cycle(KEYS)
    async with _connect(testbed, replicas=1, flags=flags) as (cluster, client):

        async def call(_: int) -> None:
            await client.pipeline(transaction=False).set(next(keys), VALUE).wait(1, 0).execute()

        yield Target(cluster, call)
