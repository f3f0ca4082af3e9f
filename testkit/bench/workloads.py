"""The rows that the benchmark can measure."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Any, Final

from testkit.bench.drivers import (
    cache,
    django,
    etcd,
    idle,
    lock,
    overload,
    queue,
    rabbitmq,
    redis,
    store,
    vault,
)
from testkit.bench.drivers.release import Released
from testkit.bench.load import Driver
from testkit.bench.peers import (
    DJANGO_REDIS,
    ETCD,
    RABBITMQ,
    REDIS,
    REPLICATED_REDIS,
    SYNCED_REDIS,
    VAULT,
    Peer,
)
from testkit.bench.processes import PROCESSES

BURST_TASKS: Final = 1000
FULL_QUEUE_PRODUCERS: Final = 8


@dataclass(frozen=True, slots=True)
class Workload:
    """One operation on a service, and the baseline that it is compared with.

    Attributes:
        name: The name on the command line.
        title: The name in the table.
        callers: The number of processes, or of tasks or threads that share one client.
        service: Performs the operation on the service.
        baseline: Performs the operation that the service is compared with.
        peer: The system that `baseline` runs, or a title if `baseline` runs the service itself.
            With None, the service is measured alone.
        blocking: Whether the callers are threads or processes.
        is_overload: Whether calls may fail, and are then counted.
    """

    name: str
    title: str
    callers: int
    service: Driver
    baseline: Driver
    peer: Peer | str | None
    blocking: bool
    is_overload: bool = False

    @property
    def baseline_title(self) -> str:
        """The name of the baseline in the table."""
        return self.peer.title if isinstance(self.peer, Peer) else self.peer or ""

    def against_release(self, version: str) -> Workload:
        """Return this workload with an earlier release of the service as its baseline."""
        return replace(self, baseline=Released(version, self.service), peer=f"Our {version}")


def _define(
    name: str,
    title: str,
    service: Driver,
    baseline: Driver,
    peer: Peer | str,
    counts: tuple[int, ...] = (1, 32),
    *,
    blocking: bool = False,
) -> list[Workload]:
    """Return one workload for each number of callers."""
    unit = "thread" if blocking else "task"
    return [
        Workload(
            f"{name}-{count}",
            f"{title}, {count} {unit}{'s' if count > 1 else ''}",
            count,
            service,
            baseline,
            peer,
            blocking,
        )
        for count in counts
    ]


def _define_in_processes(
    name: str, title: str, service: Driver, baseline: Callable[..., Any]
) -> Workload:
    """Return a comparison with etcd in which each caller is a process."""
    baseline = partial(baseline, in_processes=True)
    title = f"{title}, {PROCESSES} processes"
    return Workload(f"{name}-{PROCESSES}", title, PROCESSES, service, baseline, ETCD, blocking=True)


def _define_lock_workloads() -> Iterator[Workload]:
    title = "Lock and release"
    yield from _define("lock", title, lock.lock_and_release, etcd.lock_and_release, ETCD)
    own_locks = partial(lock.lock_in_processes, contended=False)
    yield _define_in_processes("lock-processes", title, own_locks, etcd.lock_and_release)
    one_lock = partial(lock.lock_in_processes, contended=True)
    yield _define_in_processes("lock-contended", f"{title}, 1 lock", one_lock, etcd.wait_for_lock)


def _define_queue_workloads() -> Iterator[Workload]:
    for name, title, service, baseline in (
        ("produce", "Produce", queue.produce, rabbitmq.produce),
        ("cycle", "Produce, consume, ack", queue.produce_and_consume, rabbitmq.produce_and_consume),
    ):
        for queues, label, counts in ((1, "1 queue", (1, 32)), (16, "16 queues", (32,))):
            yield from _define(
                f"queue-{name}-{queues}q",
                f"{title}, {label}",
                partial(service, queues=queues),
                partial(baseline, queues=queues),
                RABBITMQ,
                counts,
            )
    for queues in (16, 256):
        yield from _define(
            f"queue-spread-{queues}q",
            f"Produce, {queues} queues",
            partial(queue.produce, queues=queues),
            partial(queue.produce, queues=1),
            "Our 1 queue",
            (32,),
        )


def _define_worker_workloads() -> Iterator[Workload]:
    for (client, blocking), (job, job_title, job_s) in product(
        (("asyncio", False), ("blocking", True)),
        (("empty", "empty job", 0), ("1ms", "1 ms job", 0.001)),
    ):
        service = partial(queue.drain, job_s=job_s, blocking=blocking)
        baseline = partial(rabbitmq.drain, job_s=job_s, blocking=blocking)
        for loop, loop_title, driver in (
            ("default", "default", service),
            ("overlap", "`overlap_acks`", partial(service, overlap_acks=True)),
        ):
            name = f"worker-{client}-{job}-{loop}"
            title = f"Worker, {client}, {job_title}, {loop_title}"
            # A worker runs its own loop, so like a thread it cannot be called at a fixed rate.
            yield Workload(name, title, 1, driver, baseline, RABBITMQ, blocking=True)


def _define_cache_workloads() -> Iterator[Workload]:
    title, counts = "Cache `set`", (1, 40)
    yield from _define("cache-set", title, cache.set_key, redis.set_key, REDIS)
    synced = partial(redis.set_key_and_wait, flags=redis.SYNC_FLAGS)
    yield from _define("cache-durable", title, cache.set_key, synced, SYNCED_REDIS, counts)
    unsynced = partial(cache.set_key, flags=["--fsync=interval"])
    yield from _define("cache-syncs", title, cache.set_key, unsynced, "Our `interval`", counts)
    title = "Cache `set`, `interval`"
    yield from _define("cache-interval", title, unsynced, redis.set_key, REDIS)
    yield from _define("cache-replica", title, unsynced, redis.set_key_and_wait, REPLICATED_REDIS)
    one_copy = partial(cache.set_key, flags=["--fsync=interval", "--copies=1"])
    yield from _define("cache-backups", title, unsynced, one_copy, "Our 1 copy")
    yield from _define("cache-get", "Cache `get`", cache.get_key, redis.get_key, REDIS)
    for operation in ("set", "get"):
        baseline = partial(django.redis_cache, operation=operation)
        for name, backend in (("client", django.client_cache), ("embedded", django.embedded_cache)):
            yield from _define(
                f"cache-django-{name}-{operation}",
                f"Django `{name.title()}Cache.{operation}`",
                partial(backend, operation=operation),
                baseline,
                DJANGO_REDIS,
                (1,),
                blocking=True,
            )


def _define_store_workloads() -> Iterator[Workload]:
    yield from _define("store-set", "Store `set`", store.set_key, etcd.put_key, ETCD)
    yield _define_in_processes(
        "store-set-processes", "Store `set`", store.set_key_in_processes, etcd.put_key
    )
    yield from _define("store-get", "Store `get`", store.get_key, etcd.get_key, ETCD)
    for name, service, baseline in (
        ("set", store.set_key_blocking, vault.set_key),
        ("get", store.get_key_blocking, vault.get_key),
    ):
        # hvac is a blocking client, and its default pool holds ten connections.
        yield from _define(
            f"store-vault-{name}",
            f"Store `{name}`",
            service,
            baseline,
            VAULT,
            (1, 8),
            blocking=True,
        )


def _define_overload_workloads() -> Iterator[Workload]:
    def define(name: str, title: str, callers: int, driver: Driver) -> Workload:
        return Workload(name, title, callers, driver, driver, None, False, is_overload=True)

    for name, service, title in (
        ("lock", "lock", "Lock and release"),
        ("queue", "queue", "Produce"),
        ("cache", "cache", "Cache `set`"),
        ("store", "secure", "Store `set`"),
    ):
        driver = partial(overload.burst, service=service)
        yield define(f"burst-{name}", f"{title}, burst of {BURST_TASKS:,}", BURST_TASKS, driver)
    title = f"Produce, full queue, {FULL_QUEUE_PRODUCERS} clients"
    yield define("full-queue", title, FULL_QUEUE_PRODUCERS, overload.full_queue)


def _define_idle_workloads() -> Iterator[Workload]:
    for name, service in (
        ("lock", "lock"),
        ("queue", "queue"),
        ("cache", "cache"),
        ("store", "secure"),
    ):
        driver = partial(idle.wait, service=service)
        yield Workload(f"idle-{name}", f"An idle second, {name}", 1, driver, driver, None, False)


WORKLOADS: Final = (
    *_define_lock_workloads(),
    *_define_queue_workloads(),
    *_define_worker_workloads(),
    *_define_cache_workloads(),
    *_define_store_workloads(),
    *_define_overload_workloads(),
    *_define_idle_workloads(),
)
# The default workloads of a comparison. The `queue-spread` rows would repeat other rows' figures,
# and the `worker` rows have their own tables.
PUBLISHED: Final = tuple(
    each for each in WORKLOADS if each.peer and not each.name.startswith(("queue-spread", "worker"))
)
# The default workloads of a sustained run. Each keeps the amount of live data constant.
SUSTAINED_NAMES: Final = ("lock-32", "queue-cycle-16q-32", "cache-set-32", "store-set-32")


def select_workloads(prefix: str) -> list[Workload]:
    """Return the workload with this name, or those whose names continue it after a hyphen."""
    return [workload for workload in WORKLOADS if f"{workload.name}-".startswith(f"{prefix}-")]
