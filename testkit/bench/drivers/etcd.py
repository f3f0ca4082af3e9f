"""Three etcd members with their default settings, and aetcd connected to the leader over gRPC."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final
from urllib.parse import urlsplit

from testkit.bench.load import VALUE, Call, Target, connected
from testkit.bench.processes import run_processes
from testkit.bench.servers import Testbed
from testkit.cluster import NodeView

LEASE_TTL_S: Final = 24 * 3600  # Longer than any run, so the lease needs no renewal.
# aetcd misses a release that precedes its watch. A long timeout would then stall the whole turn.
LOCK_TIMEOUT_S: Final = 0.25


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
async def _run(
    connect_to: Callable[[str], AbstractAsyncContextManager[Call]],
    testbed: Testbed,
    *,
    in_processes: bool = False,
) -> AsyncIterator[Target]:
    """Start the members, and connect the callers to the leader's URL."""
    with testbed.prepare_cluster(
        _command, 3, channels=("http", "peer"), ready_path="/health"
    ) as cluster:
        await cluster.start_all()
        async with _create_client(cluster.url(0)) as client:
            leader = (await client.status()).leader
        connect = partial(connect_to, cluster.url(int(leader.name.removeprefix("member"))))
        callers = run_processes(cluster, connect) if in_processes else connected(cluster, connect)
        async with callers as target:
            yield target


@asynccontextmanager
async def _lock_and_release(url: str) -> AsyncIterator[Call]:
    """Take etcd's cheapest correct lock: create a leased key if it is absent, and delete it."""
    async with _create_client(url) as client:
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

        yield call


@asynccontextmanager
async def _wait_for_lock(url: str) -> AsyncIterator[Call]:
    """Take and release one lock for all callers, with aetcd's own lock."""
    async with _create_client(url) as client:

        async def call(_: int) -> None:
            lock = client.lock(b"lock")
            while not await lock.acquire(LOCK_TIMEOUT_S):
                pass
            await lock.release()

        yield call


@asynccontextmanager
async def _put_key(url: str) -> AsyncIterator[Call]:
    """Put the caller's own key."""
    value = VALUE.encode()
    async with _create_client(url) as client:
        yield lambda caller: client.put(b"key%d" % caller, value)


@asynccontextmanager
async def _get_key(url: str) -> AsyncIterator[Call]:
    """Get a key that all callers share, with etcd's default of a linearizable read."""
    async with _create_client(url) as client:
        await client.put(b"key", VALUE.encode())
        yield lambda _: client.get(b"key")


lock_and_release: Final = partial(_run, _lock_and_release)
wait_for_lock: Final = partial(_run, _wait_for_lock)
put_key: Final = partial(_run, _put_key)
get_key: Final = partial(_run, _get_key)
