"""Worker processes that read and write skewed keys, and that detect stale reads."""

import itertools
import multiprocessing
import pickle
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from multiprocessing.connection import Connection
from random import Random
from typing import Any, Final, NamedTuple

from testkit.bench.load import VALUE
from testkit.bench.servers import import_service

KEYS: Final = tuple(f"key{number}" for number in range(1_000))
ZIPF_EXPONENT: Final = 0.99  # The default of YCSB.
CAPACITY: Final = 10_000
PLAN_LENGTH: Final = 50_000
MAX_WRITES: Final = 1 << 22
CONTEXT: Final = multiprocessing.get_context("spawn")

NEAR: Final = "`ClientCache` with `capacity`"
PLAIN: Final = "`ClientCache`"
REDIS: Final = "`RedisCache`"
REDIS_TRACKING: Final = "redis-py with client-side caching"


class _TrackingRedis:
    """redis-py's client-side cache. It is used directly, which is faster than through Django."""

    def __init__(self, url: str) -> None:
        config = import_module("redis.cache").CacheConfig(max_size=CAPACITY)
        self._client = import_module("redis").from_url(url, protocol=3, cache_config=config)

    def get(self, key: str) -> Any:
        return pickle.loads(self._client.get(key))  # noqa: S301 - written by this benchmark

    def set(self, key: str, value: Any) -> None:
        self._client.set(key, pickle.dumps(value))


@dataclass(frozen=True, slots=True)
class Contender:
    """A client and the URLs of its servers."""

    title: str
    urls: list[str]

    def connect(self) -> Any:
        """Return an object with `get` and `set`. Each contender has its own keys."""
        if self.title == REDIS_TRACKING:
            return _TrackingRedis(self.urls[0])
        settings = import_module("django.conf").settings
        if not settings.configured:
            settings.configure(SECRET_KEY="benchmark")  # noqa: S106 - protects no data
        if self.title == REDIS:
            return import_module("django.core.cache.backends.redis").RedisCache(self.urls, {})
        options = {"capacity": CAPACITY} if self.title == NEAR else {"namespace": "plain"}
        return import_service("mesi_cache.django").ClientCache(self.urls, {"OPTIONS": options})


class Totals(NamedTuple):
    """The result of one turn."""

    operations: int
    stale_reads: int


class _WriteTimes:
    """Shared memory with the times of the writes. Each value contains the ID of its write.

    A read is stale if its value was overwritten by a write that was acknowledged before the read
    began. Writes that overlap have no known order, so the count is a lower bound.
    """

    def __init__(self) -> None:
        self.ended_s = CONTEXT.RawArray("d", MAX_WRITES)  # By ID. 0 while a write is in flight.
        self.overwritten_s = CONTEXT.RawArray("d", len(KEYS))  # The start of a completed write.


def _work(
    contender: Contender, write_share: float, write_ids: range, times: _WriteTimes, pipe: Connection
) -> None:
    """Run one turn for each duration that arrives on `pipe`, until 0 arrives."""
    cache, clock, rng = contender.connect(), time.monotonic, Random(write_ids.start)
    weights = [rank**-ZIPF_EXPONENT for rank in range(1, len(KEYS) + 1)]
    indexes = rng.choices(range(len(KEYS)), weights, k=PLAN_LENGTH)
    plan = itertools.cycle([(index, KEYS[index], rng.random() < write_share) for index in indexes])
    unused_ids, ended_s, overwritten_s = iter(write_ids), times.ended_s, times.overwritten_s
    for key in KEYS:
        cache.get(key)
    while seconds := pipe.recv():
        operations, stale_reads, deadline_s = 0, 0, clock() + seconds
        while (started_s := clock()) < deadline_s:
            index, key, is_write = next(plan)
            if is_write:
                cache.set(key, (write_id := next(unused_ids), VALUE))
                ended_s[write_id], overwritten_s[index] = clock(), started_s
            else:
                floor_s = overwritten_s[index]
                stale_reads += 0 < ended_s[cache.get(key)[0]] < floor_s
            operations += 1
        pipe.send(Totals(operations, stale_reads))


class Workers:
    """A group of running workers."""

    def __init__(self, contender: Contender, count: int, write_share: float) -> None:
        self._times = _WriteTimes()
        self._pipes, self.processes = [], []
        for number in range(1, count + 1):
            pipe, worker_end = CONTEXT.Pipe()
            write_ids = range(number, MAX_WRITES, count)
            arguments = contender, write_share, write_ids, self._times, worker_end
            process = CONTEXT.Process(target=_work, args=arguments, daemon=True)
            process.start()
            worker_end.close()
            self._pipes.append(pipe)
            self.processes.append(process)

    def run_turn(self, seconds: float) -> Totals:
        """Let all workers call the cache at full speed."""
        for pipe in self._pipes:
            pipe.send(seconds)
        return Totals(*map(sum, zip(*[pipe.recv() for pipe in self._pipes], strict=True)))

    def stop(self) -> None:
        """Let the workers exit normally."""
        for pipe, process in zip(self._pipes, self.processes, strict=True):
            if process.is_alive():
                pipe.send(0)
            process.join()


@contextmanager
def run_workers(contender: Contender, count: int, write_share: float) -> Iterator[Workers]:
    """Start workers, and yield them once each has read every key."""
    workers = Workers(contender, count, write_share)
    try:
        workers.run_turn(0.001)
        yield workers
        workers.stop()
    finally:
        for process in workers.processes:
            process.kill()


def fill(contender: Contender) -> None:
    """Give every key its first value."""
    cache = contender.connect()
    for key in KEYS:
        cache.set(key, (0, VALUE))
