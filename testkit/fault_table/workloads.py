"""The cluster and the client operations of each service in the fault table.

Each run has a *main node*: the lock manager's leader, the owner of the queues in use, or the secure
store's primary. All cache nodes are alike, because each is the home of some of the keys. Several
clients run concurrently, so that every node is the first one in some client's list of URLs.
"""

import asyncio
import itertools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from testkit.cluster import Cluster, NodeView, Reply, until
from testkit.cluster.disks import SyncDelays
from testkit.fault_table.kept_data import Check, keep_locks, keep_messages, keep_values
from testkit.fault_table.outages import Operation, Probe
from testkit.fixtures.services import LAYOUTS, TOKEN
from testkit.preload import DataSet

ROOT: Final = Path(__file__).resolve().parents[2]
CLUSTER_SIZE: Final = 3
WITNESS: Final = 2  # The index of the secure store's witness.
LEASE_MS: Final = 5_000  # Shorter than the fault, so that the lease must be renewed during it.
CACHE_KEYS: Final = tuple(f"key{number}" for number in range(12))


@dataclass(frozen=True, slots=True)
class Session:
    """One client of a run, and the context in which its operations are created.

    Attributes:
        cluster: The running cluster.
        main: The index of the main node.
        client: The service's asyncio client.
        name: A name that no other client of this run has.
        cleanup: Receives whatever must be closed at the end of the run.
    """

    cluster: Cluster
    main: int
    client: Any
    name: str
    cleanup: AsyncExitStack


async def get_json(cluster: Cluster, index: int, path: str, **query: Any) -> Any:
    """Return a node's JSON response, or an empty dict if the request fails."""
    async with cluster.client(index) as client:
        reply = await client.get(path, **query)
    return reply.json if isinstance(reply, Reply) and reply.status == 200 else {}


# The lock manager


async def _make_leader(cluster: Cluster, main: int) -> None:
    async def is_leader() -> bool:
        for index in range(cluster.size):
            if (await get_json(cluster, index, "/status")).get("state") != "LEADER":
                continue
            if index == main:
                return True
            async with cluster.client(index) as client:
                await client.post("/admin/transfer", {"target": LAYOUTS["lock"].nodes[main]})
        return False

    await until(is_leader, f"node {main} to become the leader")


async def _lock_operations(session: Session) -> dict[str, Operation]:
    async def lock_and_release() -> None:
        async with session.client.lock(session.name):
            pass

    async def hold() -> None:
        async with session.client.lock(f"{session.name}-held", ttl_ms=LEASE_MS):
            await asyncio.Future()

    return {
        "lock and release": lock_and_release,
        "keep a lease": await session.cleanup.enter_async_context(_keep_running(hold)),
    }


@asynccontextmanager
async def _keep_running(function: Callable[[], Any]) -> AsyncIterator[Operation]:
    """Run an endless coroutine. Yield an operation that raises its error and restarts it."""
    task = asyncio.create_task(function())

    async def check() -> None:
        nonlocal task
        if task.done():
            finished, task = task, asyncio.create_task(function())
            finished.result()

    try:
        yield check
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


# The queue


async def _find_queue(session: Session) -> str:
    """Return the name of a queue that the main node owns."""
    names = (f"{session.name}-{number}" for number in itertools.count())
    main_address = session.cluster.views[session.main].bind()

    async def try_next_name() -> str | None:
        name = next(names)
        for partition in (await get_json(session.cluster, 0, "/ring", queue=name)).get(
            "partitions", ()
        ):
            # Ownership moves to the first replica, so any other owner is only temporary.
            if partition["owner"] == partition["replicas"][0] == main_address:
                return name
        return None

    return await until(try_next_name, "a queue on the main node")


async def _queue_operations(session: Session) -> dict[str, Operation]:
    queue, numbers = await _find_queue(session), itertools.count()
    acknowledged: dict[int, asyncio.Event] = {}

    async def consume() -> None:
        async for message in session.client.consume(queue):
            await message.ack()
            acknowledged[message.body].set()

    async def produce_and_consume() -> None:
        number = next(numbers)
        acknowledged[number] = asyncio.Event()
        await session.client.produce(queue, number)
        await acknowledged[number].wait()

    return {
        "produce, receive and ack": produce_and_consume,
        "keep consuming": await session.cleanup.enter_async_context(_keep_running(consume)),
    }


# The cache


async def _cache_operations(session: Session) -> dict[str, Operation]:
    async def for_all_keys(call: Callable[[str], Awaitable[object]]) -> None:
        for result in await asyncio.gather(*map(call, CACHE_KEYS), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    return {
        "set": lambda: for_all_keys(lambda key: session.client.set(key, session.name)),
        "get": lambda: for_all_keys(session.client.get),
    }


async def _wait_for_backups(cluster: Cluster) -> None:
    async def is_in_sync() -> bool:
        statuses = [await get_json(cluster, index, "/status") for index in range(cluster.size)]
        return all(status and status["backups"]["state"] == "in_sync" for status in statuses)

    await until(is_in_sync, "every key to have a backup")


# The secure store


def _store_flags(view: NodeView) -> list[str]:
    if view.index == WITNESS:
        return ["witness", f"--addr={view.bind()}", f"--data_dir={view.data_dir}"]
    return [*_default_flags("secure", view), f"--witness=https://{view.real(WITNESS)}"]


async def _wait_for_witness(cluster: Cluster, main: int = 0) -> None:
    async def is_ready() -> bool:
        statuses = [await get_json(cluster, index, "/status") for index in range(WITNESS)]
        return all(status and status["witness"]["failover_ready"] for status in statuses)

    await until(is_ready, "the pair to be ready for a failover")


async def _store_operations(session: Session) -> dict[str, Operation]:
    await session.client.set(session.name, "first")
    return {
        "set": lambda: session.client.set(session.name, "next"),
        "get": lambda: session.client.get(session.name),
    }


# The table's columns


def _default_flags(service: str, view: NodeView) -> Sequence[str]:
    return LAYOUTS[service].flags(LAYOUTS[service].nodes[view.index], view)


async def _no_preparation(cluster: Cluster, main: int = 0) -> None:
    """Do nothing, because the cluster is usable as soon as its nodes are ready."""


@dataclass(frozen=True, slots=True)
class Workload:
    """One column of the table.

    Attributes:
        service: The service's key in `LAYOUTS`.
        title: The column's heading.
        main_file: The program that runs a node, relative to the repository.
        operations: Returns the operations that one client repeats, by name.
        keep_data: Stores the data that must survive a disk fault (see `kept_data`).
        data_files: Patterns for the files in a data directory that hold the users' data.
        wait_for_redundancy: Waits until a cluster without warnings can lose a node.
        prepare: Waits until the given node is the main node and the cluster can fail over.
        node_pairs: The choices of the main node and of the other node that a fault involves.
    """

    service: str
    title: str
    main_file: str
    operations: Callable[[Session], Awaitable[dict[str, Operation]]]
    keep_data: Callable[[Any], Awaitable[Check]]
    data_files: tuple[str, ...]
    wait_for_redundancy: Callable[[Cluster], Awaitable[None]] = _no_preparation
    prepare: Callable[[Cluster, int], Awaitable[None]] = _no_preparation
    node_pairs: tuple[tuple[int, int], ...] = ((0, 1), (1, 2), (2, 0))

    def create_cluster(self, root: Path, sync_delays: SyncDelays | None = None) -> Cluster:
        """Return a cluster with default settings that has not been started yet."""
        layout, is_store = LAYOUTS[self.service], self.service == "secure"

        def argv(view: NodeView) -> list[str]:
            flags = _store_flags(view) if is_store else _default_flags(self.service, view)
            return [sys.executable, str(ROOT / self.main_file), *flags]

        return Cluster(
            argv,
            CLUSTER_SIZE,
            root=root,
            cwd=root,
            env=lambda view: sync_delays.environment(view.index) if sync_delays else {},
            channels=layout.channels,
            scheme=layout.scheme,
            headers={"Authorization": f"Bearer {TOKEN}"} if is_store else None,
            namespaces=True,
        )

    def create_clients(self, cluster: Cluster, checkout: Path = ROOT) -> list[Any]:
        """Return one client for each node that serves clients, with that node's URL first."""
        layout = LAYOUTS[self.service]
        if (import_path := str((checkout / self.main_file).parent)) not in sys.path:
            sys.path.insert(0, import_path)
        module, urls = import_module(f"{layout.package}.client"), cluster.urls[: len(layout.nodes)]
        return [
            layout.client(module, urls[first:] + urls[:first], cluster.root)
            for first in range(len(urls))
        ]

    async def create_probes(self, session: Session, data: DataSet | None) -> list[Probe]:
        """Return the probes of one client. One of them uses the preloaded data, if there is any."""
        operations = await self.operations(session)
        if data is not None:
            operations[f"use the {data.unit}"] = lambda: data.touch(session.client)
        return [Probe(f"{name} ({session.name})", item) for name, item in operations.items()]


WORKLOADS: Final = {
    workload.service: workload
    for workload in (
        Workload(
            "lock",
            "Lock",
            "distributed-lock-py/src/main.py",
            _lock_operations,
            keep_locks,
            ("raft.sqlite3", "raft.sqlite3-wal"),
            prepare=_make_leader,
        ),
        Workload(
            "queue",
            "Queue",
            "queue-py/main.py",
            _queue_operations,
            keep_messages,
            ("log/segment-*",),
        ),
        Workload(
            "cache",
            "Cache",
            "cache-py/main.py",
            _cache_operations,
            keep_values,
            ("memory.db", "memory.db-wal", "log-*.bin"),
            _wait_for_backups,
        ),
        Workload(
            "secure",
            "Store",
            "secure-app-py/main.py",
            _store_operations,
            keep_values,
            ("store.db", "store.db-wal"),
            _wait_for_witness,
            _wait_for_witness,
            node_pairs=((0, 1), (0, WITNESS)),
        ),
    )
}
