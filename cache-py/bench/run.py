"""Benchmark the cache against Redis and memcached on this machine.

The parts are hits, writes, misses, invalidation, inside (a node embedded in this process), zipf and
growth. Each round runs every workload of a part once. The output shows the medians over all rounds
and their ratios.

The "floor" is an aiohttp handler that returns a constant, measured with the same client. Redis and
memcached are skipped if they are not installed. They do not write to disk here, whereas the cache
logs every change at the key's home node.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import tempfile
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from importlib import import_module
from itertools import accumulate, count
from pathlib import Path
from typing import Any

import import_paths  # noqa: F401
from measurement import (
    Comparison,
    Sample,
    closed_loop,
    median,
    print_latency,
    print_sample,
    summarize,
)
from nodes import CacheCluster, Floor, connect, free_ports, read, write
from peers import Memcached, RawMemcached, RawRedis, Redis

from mesi_cache import CacheNode
from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

VALUE = b"x" * 64


class Settings:
    """The options that apply to all parts of the benchmark."""

    def __init__(self, seconds: float, rounds: int, flags: list[str]) -> None:
        self.seconds = seconds
        self.rounds = rounds
        self.flags = flags

    def new_comparison(self) -> Comparison:
        """Return an empty comparison with the configured duration and number of rounds."""
        return Comparison(self.seconds, self.rounds)


def temporary_directory(stack: ExitStack) -> Path:
    """Create a directory that is deleted when `stack` closes."""
    return Path(stack.enter_context(tempfile.TemporaryDirectory()))


def import_redis_py() -> Any:
    """Return the `redis` package if both it and hiredis are installed, or else None."""
    try:
        import_module("hiredis")
        return import_module("redis")
    except ImportError:
        return None


# --- Hits and writes, compared with other systems ---


async def compare_operation(
    settings: Settings,
    stack: ExitStack,
    operation: Callable[[LeanClient, str], Awaitable[None]],
    command: str,
    label: str,
) -> None:
    """Measure one operation with 64 clients and with one client, on every system.

    `command` is the equivalent operation in Redis and memcached: GET or SET.
    """
    cluster = stack.enter_context(CacheCluster(temporary_directory(stack), 3, settings.flags))
    # The clients use node 0, but the keys' home is node 1.
    keys = cluster.keys_with_home(1, 64, "remote")
    clients = await connect(cluster.addresses[0], 64)
    for client, key in zip(clients, keys, strict=True):
        await write(client, key)
    floor = stack.enter_context(Floor())
    floor_clients = await connect(floor.address, 64)
    peers: dict[str, list[Any]] = {}
    if Redis.available():
        server = stack.enter_context(Redis(temporary_directory(stack)))
        peers["Redis, raw RESP"] = list(await RawRedis.connect(server.port, 64))
        redis_py = import_redis_py()
        if redis_py is not None:
            peers["Redis, redis-py + hiredis"] = [
                redis_py.asyncio.Redis(port=server.port, single_connection_client=True)
                for _ in range(64)
            ]
    if Memcached.available():
        memcached = stack.enter_context(Memcached())
        peers["memcached, raw"] = list(await RawMemcached.connect(memcached.port, 64))
    for peer_clients in peers.values():
        for number, client in enumerate(peer_clients):
            await client.set(f"k{number}", VALUE)
    for client_count in (64, 1):
        comparison = settings.new_comparison()
        comparison.add("aiohttp floor", lambda n: operation(floor_clients[n], "k"), client_count)
        comparison.add(label, lambda n: operation(clients[n], keys[n]), client_count)
        for name, peer_clients in peers.items():
            comparison.add(
                f"{name} {command}", _peer_operation(peer_clients, command), client_count
            )
        samples = await comparison.measure()
        floor_sample, ours = samples["aiohttp floor"], samples[label]
        print(f"-- {client_count} client{'s' if client_count > 1 else ''}")
        for name, sample in samples.items():
            print_sample(
                name, sample, {"floor": floor_sample} if sample is ours else {"ours": ours}
            )
    for client in peers.get("Redis, redis-py + hiredis", ()):
        await client.aclose()


def _peer_operation(clients: list[Any], command: str) -> Callable[[int], Awaitable[object]]:
    if command == "GET":
        return lambda n: clients[n].get(f"k{n}")
    return lambda n: clients[n].set(f"k{n}", VALUE)


async def measure_hits(settings: Settings, stack: ExitStack) -> None:
    """Measure reads that hit."""
    await compare_operation(settings, stack, read, "GET", "read hit")


async def measure_writes(settings: Settings, stack: ExitStack) -> None:
    """Measure writes to lines that the node already owns."""
    await compare_operation(
        settings, stack, write, "SET", "write to an owned line (M), remote home"
    )


# --- Coherence operations ---


async def measure_once_per_key(
    operation: Callable[[str], Awaitable[None]], keys: list[str]
) -> Sample:
    """Run an operation once for each key, for workloads that cannot reuse a key."""
    latencies = []
    for key in keys:
        start_s = time.perf_counter()
        await operation(key)
        latencies.append((time.perf_counter() - start_s) * 1000)
    return summarize(latencies)


async def fill(client: LeanClient, keys: list[str]) -> None:
    """Write all keys in batches."""
    for start in range(0, len(keys), 500):
        items = [{"key": key, "value": "x"} for key in keys[start : start + 500]]
        status, _ = await client.post(b"/mwrite", json.dumps({"items": items}).encode())
        assert status == 200


class FloorComparison:
    """A helper that prints each result next to a new measurement of the floor.

    The floor is measured again each time, so that both see the same background load.
    """

    def __init__(
        self,
        settings: Settings,
        stack: ExitStack,
        operation: Callable[[LeanClient, str], Awaitable[None]],
    ) -> None:
        self._address = stack.enter_context(Floor()).address
        self._seconds = settings.seconds / 2
        self._operation = operation
        self._client: LeanClient | None = None

    async def measure_floor(self) -> Sample:
        """Measure the floor with one client."""
        client = self._client = self._client or (await connect(self._address, 1))[0]
        return await closed_loop(lambda _: self._operation(client, "k"), 1, self._seconds)

    async def measure_and_print(self, name: str, measurement: Awaitable[Sample]) -> None:
        """Measure the floor, await the measurement, and print both latencies."""
        floor, ours = await self.measure_floor(), await measurement
        ratio = ours.p50_ms / floor.p50_ms
        print_latency(name, ours, f"{ratio:4.1f}x floor ({floor.p50_ms:.3f} ms)")


async def measure_misses(settings: Settings, stack: ExitStack) -> None:
    """Measure read misses for each state that the line can be in."""
    count = int(600 * settings.seconds) + 100
    root = temporary_directory(stack)
    cluster = stack.enter_context(CacheCluster(root, 3, ["--capacity=100", *settings.flags]))
    reader, home_client, third_client = [
        (await connect(address, 1))[0] for address in cluster.addresses
    ]
    clean = cluster.keys_with_home(1, count, "clean")
    await fill(home_client, clean)
    # Evict the first keys, which writes them back and makes them clean.
    await fill(home_client, cluster.keys_with_home(1, 200, "other"))
    await asyncio.sleep(1.5)  # Wait until they are stored.
    comparison = FloorComparison(settings, stack, read)
    await comparison.measure_and_print(
        "miss, remote home, clean", measure_once_per_key(_bind(read, reader), clean)
    )
    await comparison.measure_and_print(
        "miss, remote home, another sharer",
        measure_once_per_key(_bind(read, third_client), clean[-60:]),
    )
    owned = cluster.keys_with_home(1, count, "owned")

    async def read_owned_lines() -> Sample:
        samples: list[Sample] = []
        for start in range(0, count, 50):
            batch = owned[start : start + 50]
            await fill(third_client, batch)
            samples.append(await measure_once_per_key(_bind(read, reader), batch))
        return median(samples)

    await comparison.measure_and_print(
        "miss, remote home, owned by a third node (M)", read_owned_lines()
    )
    absent = cluster.keys_with_home(1, count, "absent")
    await comparison.measure_and_print(
        "miss, absent key (reads the store's file)",
        measure_once_per_key(_bind(_read_absent, reader), absent),
    )


async def _read_absent(client: LeanClient, key: str) -> None:
    status, _ = await client.get(b"/read?key=" + key.encode())
    assert status == 404


def _bind(
    operation: Callable[[LeanClient, str], Awaitable[None]], client: LeanClient
) -> Callable[[str], Awaitable[None]]:
    return lambda key: operation(client, key)


async def measure_invalidation(settings: Settings, stack: ExitStack) -> None:
    """Measure how long a write takes to invalidate the copies in other caches.

    This project's cache invalidates the copies before the write returns. redis-py's client-side
    cache is invalidated asynchronously.
    """
    repetitions = int(400 * settings.seconds) + 50
    cluster = stack.enter_context(CacheCluster(temporary_directory(stack), 5, settings.flags))
    clients = [(await connect(address, 1))[0] for address in cluster.addresses]
    (key,) = cluster.keys_with_home(4, 1, "shared")
    writer = clients[0]
    await write(writer, key)
    comparison = FloorComparison(settings, stack, write)

    async def write_with_sharers(sharers: int) -> Sample:
        latencies = []
        for _ in range(repetitions):
            for sharer in clients[1 : 1 + sharers]:
                await read(sharer, key)
            start_s = time.perf_counter()
            await write(writer, key)
            latencies.append((time.perf_counter() - start_s) * 1000)
        return summarize(latencies)

    for sharers in (0, 1, 2, 4):
        await comparison.measure_and_print(
            f"write that invalidates {sharers} sharers", write_with_sharers(sharers)
        )
    redis_py = import_redis_py()
    if Redis.available() and redis_py is not None:
        server = stack.enter_context(Redis(temporary_directory(stack)))
        print_sample(
            "Redis SET → seen by redis-py's client-side cache",
            _measure_redis_invalidation(redis_py, server.port, repetitions),
        )


def _create_caching_redis_client(redis_py: Any, port: int, max_size: int) -> Any:
    # redis-py requires Redis 7.4 for caching, but 7.0 already has RESP3's CLIENT TRACKING.
    connection = import_module("redis.connection")
    connection.CacheProxyConnection.MIN_ALLOWED_VERSION = "6.0.0"
    config = import_module("redis.cache").CacheConfig(max_size=max_size)
    return redis_py.Redis(port=port, protocol=3, cache_config=config)


def _measure_redis_invalidation(redis_py: Any, port: int, repetitions: int) -> Sample:
    caching, plain = _create_caching_redis_client(redis_py, port, 10_000), redis_py.Redis(port=port)
    plain.set("h", b"0")
    latencies = []
    for number in range(repetitions):
        caching.get("h")
        value = b"v%d" % number
        start_s = time.perf_counter()
        plain.set("h", value)
        while caching.get("h") != value:
            pass
        latencies.append((time.perf_counter() - start_s) * 1000)
    return summarize(latencies)


# --- Embedded nodes ---


async def measure_embedded_hits(settings: Settings, stack: ExitStack) -> None:
    """Compare hits on an embedded node with redis-py, with and without client-side caching."""
    repetitions = int(20_000 * settings.seconds)
    (port,) = free_ports(1)
    samples: dict[str, Sample] = {}
    async with CacheNode(f"127.0.0.1:{port}", data_dir=temporary_directory(stack) / "in") as cache:
        await cache.set("h", "x" * 64)
        get = cache.get
        latencies = []
        for _ in range(repetitions):
            start_s = time.perf_counter()
            await get("h")
            latencies.append((time.perf_counter() - start_s) * 1000)
        samples["await cache.get(k), a hit"] = summarize(latencies)
    redis_py = import_redis_py()
    if Redis.available() and redis_py is not None:
        server = stack.enter_context(Redis(temporary_directory(stack)))
        caching = _create_caching_redis_client(redis_py, server.port, 10_000)
        caching.set("h", VALUE)
        latencies = []
        for _ in range(repetitions):
            start_s = time.perf_counter()
            caching.get("h")
            latencies.append((time.perf_counter() - start_s) * 1000)
        samples["redis-py client-side cache, a hit"] = summarize(latencies)
        plain = redis_py.asyncio.Redis(port=server.port, single_connection_client=True)
        latencies = []
        for _ in range(repetitions // 10):
            start_s = time.perf_counter()
            await plain.get("h")
            latencies.append((time.perf_counter() - start_s) * 1000)
        await plain.aclose()
        samples["redis-py asyncio GET"] = summarize(latencies)
    ours = next(iter(samples.values()))
    for name, sample in samples.items():
        print_latency(name, sample, f"{sample.p50_ms / ours.p50_ms:.1f}x ours", unit="µs")


async def measure_zipf_hit_ratio(settings: Settings, stack: ExitStack) -> None:
    """Measure hit ratios on a Zipf trace (s = 0.9) with 10,000 keys and 1,000 lines."""
    key_count, capacity = 10_000, 1_000
    rng = random.Random(5)
    weights = list(accumulate(1 / rank**0.9 for rank in range(1, key_count + 1)))
    trace = rng.choices(range(key_count), cum_weights=weights, k=int(30_000 * settings.seconds))
    exact_lru: OrderedDict[int, None] = OrderedDict()
    hit_count = 0
    for key in trace:
        if key in exact_lru:
            hit_count += 1
            exact_lru.move_to_end(key)
        else:
            exact_lru[key] = None
            if len(exact_lru) > capacity:
                exact_lru.popitem(last=False)
    print(f"{'exact LRU (simulated)':<52} {100 * hit_count / len(trace):6.1f} % hits")
    for policy in ("lru", "s3fifo"):
        (port,) = free_ports(1)
        async with CacheNode(
            f"127.0.0.1:{port}",
            data_dir=temporary_directory(stack) / policy,
            capacity=capacity,
            policy=policy,
        ) as cache:
            for start in range(0, key_count, 500):
                await cache.set_many({f"z{key}": key for key in range(start, start + 500)})
            before = _count_hits(cache)
            for key in trace:
                await cache.get(f"z{key}")
            policy_hits = _count_hits(cache) - before
            print(f"{f'ours, --policy={policy}':<52} {100 * policy_hits / len(trace):6.1f} % hits")


def _count_hits(cache: CacheNode) -> int:
    hits = cache.metrics()["hits"]
    assert isinstance(hits, int)
    return hits


async def measure_scaling(settings: Settings, stack: ExitStack) -> None:
    """Run the same workloads on 1, 3 and 5 nodes, which all share this machine's cores."""
    for size in (1, 3, 5):
        with ExitStack() as inner:
            cluster = inner.enter_context(
                CacheCluster(temporary_directory(inner), size, settings.flags)
            )
            samples = await _measure_cluster(settings, cluster, 1 % size)
        for name, sample in samples.items():
            print_sample(f"{size} node{'s' if size > 1 else ''}: {name}", sample)


async def _measure_cluster(
    settings: Settings, cluster: CacheCluster, home: int
) -> dict[str, Sample]:
    keys = cluster.keys_with_home(home, 64, "grow")
    clients = await connect(cluster.addresses[0], 64)
    for client, key in zip(clients, keys, strict=True):
        await write(client, key)
    numbers = count()
    comparison = settings.new_comparison()
    comparison.add("read hit, 64 clients", lambda n: read(clients[n], keys[n]), 64)
    comparison.add("write to an owned line, 64 clients", lambda n: write(clients[n], keys[n]), 64)
    comparison.add("write to an owned line, 1 client", lambda n: write(clients[n], keys[n]), 1)
    comparison.add("first write, 64 clients", lambda n: write(clients[n], f"n{next(numbers)}"), 64)
    return await comparison.measure()


PARTS: dict[str, Callable[[Settings, ExitStack], Awaitable[None]]] = {
    "hits": measure_hits,
    "writes": measure_writes,
    "misses": measure_misses,
    "invalidation": measure_invalidation,
    "inside": measure_embedded_hits,
    "zipf": measure_zipf_hit_ratio,
    "growth": measure_scaling,
}


async def main_async(parts: list[str], settings: Settings) -> None:
    """Run the selected parts in order."""
    for part in parts:
        print(f"\n{part}", flush=True)
        with ExitStack() as stack:
            await PARTS[part](settings, stack)


def main() -> int:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--parts", default=",".join(PARTS), help="Comma-separated parts to run. Default: all."
    )
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="Duration of each measurement. Default: 1."
    )
    parser.add_argument(
        "--rounds",
        type=int,
        default=3,
        help="Number of rounds. The output shows medians. Default: 3.",
    )
    parser.add_argument("--quick", action="store_true", help="Run one round of 0.3 s.")
    parser.add_argument("flags", nargs="*", help="Additional flags for the cache nodes, after --.")
    arguments = parser.parse_args()
    parts = arguments.parts.split(",")
    if unknown := set(parts) - PARTS.keys():
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    seconds, rounds = (0.3, 1) if arguments.quick else (arguments.seconds, arguments.rounds)
    run_with_uvloop(main_async(parts, Settings(seconds, rounds, arguments.flags)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
