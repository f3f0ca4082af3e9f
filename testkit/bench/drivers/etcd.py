"""Three etcd members with their default settings, and aetcd connected to the leader over gRPC."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any, Final
from urllib.parse import urlsplit

from testkit.bench.load import VALUE, Target
from testkit.bench.servers import Testbed
from testkit.cluster import Cluster, NodeView

LEASE_TTL_S: Final = 24 * 3600  # Longer than any run, so the lease needs no renewal.


def _command(view: NodeView) -> list[str]:
    members = [f"member{n}=http://{peer}" for n, peer in enumerate(view.real_addresses("peer"))]
    return [
        "etcd",
        f"--name=member{view.index}",
        f"--data-dir={view.data_dir}",
        f"--listen-client-urls=http://{view.bind()}",
        f"--advertise-client-urls=http://{view.bind()}",
        f"--listen-peer-urls=http://{view.bind('peer')}",
        f"--initial-advertise-peer-urls=http://{view.bind('peer')}",
        f"--initial-cluster={','.join(members)}",
    ]


def _create_client(url: str) -> Any:
    address = urlsplit(url)
    # gRPC would otherwise send even loopback connections to a proxy from the environment.
    options = {"grpc.enable_http_proxy": 0}
    return import_module("aetcd").Client(address.hostname, address.port, options=options)


@asynccontextmanager
async def _connect(testbed: Testbed) -> AsyncIterator[tuple[Cluster, Any]]:
    with testbed.prepare_cluster(
        _command, 3, channels=("http", "peer"), ready_path="/health"
    ) as cluster:
        await cluster.start_all()
        async with _create_client(cluster.url(0)) as client:
            leader = (await client.status()).leader
        async with _create_client(cluster.url(int(leader.name.removeprefix("member")))) as client:
            yield cluster, client


@asynccontextmanager
async def lock_and_release(testbed: Testbed) -> AsyncIterator[Target]:
    """Take etcd's cheapest correct lock: create a leased key if it is absent, and delete it."""
    async with _connect(testbed) as (cluster, client):
        lease = await client.lease(LEASE_TTL_S)

        async def call(caller: int) -> None:
            key = b"lock%d" % caller
            is_acquired, _ = await client.transaction(
                compare=[client.transactions.create(key) == 0],
                success=[client.transactions.put(key, b"holder", lease=lease.id)],
                failure=[],
            )
            assert is_acquired, f"etcd did not grant the free lock {key!r}"
            await client.delete(key)

        yield Target(cluster, call)


@asynccontextmanager
async def put_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Put the caller's own key."""
    value = VALUE.encode()
    async with _connect(testbed) as (cluster, client):
        yield Target(cluster, lambda caller: client.put(b"key%d" % caller, value))


@asynccontextmanager
async def get_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Get a key that all callers share, with etcd's default of a linearizable read."""
    async with _connect(testbed) as (cluster, client):
        await client.put(b"key", VALUE.encode())
        yield Target(cluster, lambda _: client.get(b"key"))
