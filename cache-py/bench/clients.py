"""Benchmark the shipped Python clients and the Django backends against their Redis counterparts.

The cache has three nodes with the default settings, so it logs every write. Redis is a single node
without persistence. Values have 256 bytes, and the workloads cycle through 300 keys. Each round
runs every workload of a part once, and the output shows the medians over all rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import cycle
from pathlib import Path

import import_paths  # noqa: F401
import redis
import redis.asyncio
from measurement import Comparison, Sample, median, print_latency, print_sample, summarize
from nodes import CacheCluster, free_ports
from peers import Redis

import mesi_cache
import mesi_cache.blocking

VALUE = "x" * 256
KEYS = [f"key{number}" for number in range(300)]
TASKS = 32
CLEARED_KEYS = 40_000

Workload = Callable[[str], object]


class Setup:
    """The servers under test and the options of the measurements."""

    def __init__(self, root: Path, urls: list[str], redis_port: int, options: argparse.Namespace):
        self.root = root
        self.urls = urls
        self.redis_url = f"redis://127.0.0.1:{redis_port}"
        self.seconds: float = options.seconds
        self.rounds: int = options.rounds

    def compare(self, *workloads: Workload) -> list[Sample]:
        """Measure blocking workloads in alternation, after one call for each key."""
        for workload in workloads:
            for key in KEYS:
                workload(key)
        rounds = [[self._measure(workload) for workload in workloads] for _ in range(self.rounds)]
        return [median(list(samples)) for samples in zip(*rounds, strict=True)]

    def _measure(self, workload: Workload) -> Sample:
        latencies_ms: list[float] = []
        keys = cycle(KEYS)
        deadline = time.perf_counter() + self.seconds
        while (start := time.perf_counter()) < deadline:
            workload(next(keys))
            latencies_ms.append((time.perf_counter() - start) * 1000)
        return summarize(latencies_ms)


def print_pair(name: str, ours: Sample, theirs: Sample) -> None:
    print_sample(f"{name}, redis-py", theirs)
    print_sample(f"{name}, CacheClient", ours, {"redis-py": theirs})


def measure_blocking(setup: Setup) -> None:
    with (
        mesi_cache.blocking.CacheClient(setup.urls) as cache,
        redis.Redis.from_url(setup.redis_url) as other,
    ):
        writes = setup.compare(lambda key: cache.set(key, VALUE), lambda key: other.set(key, VALUE))
        print_pair("blocking set", *writes)
        print_pair("blocking get", *setup.compare(cache.get, other.get))


def measure_asyncio(setup: Setup) -> None:
    async def measure() -> None:
        async with (
            mesi_cache.CacheClient(setup.urls) as cache,
            redis.asyncio.Redis.from_url(setup.redis_url) as other,
        ):
            for key in KEYS:
                await cache.set(key, VALUE)
                await other.set(key, VALUE)
            keys = cycle(KEYS)
            comparison = Comparison(setup.seconds, setup.rounds)
            comparison.add("ours", lambda _: cache.get(next(keys)), TASKS)
            comparison.add("theirs", lambda _: other.get(next(keys)), TASKS)
            print_pair(f"asyncio get, {TASKS} tasks", *(await comparison.measure()).values())

    asyncio.run(measure())


def measure_django(setup: Setup) -> None:
    from django.conf import settings
    from django.core.cache import caches

    backends = {
        "RedisCache": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": setup.redis_url,
        },
        "ClientCache": {"BACKEND": "mesi_cache.django.ClientCache", "LOCATION": setup.urls},
        "EmbeddedCache": {
            "BACKEND": "mesi_cache.django.EmbeddedCache",
            "LOCATION": [f"127.0.0.1:{port}" for port in free_ports(3)],
            "OPTIONS": {"data_dir": setup.root / "embedded"},
        },
    }
    settings.configure(SECRET_KEY="benchmark", CACHES=backends)  # noqa: S106 - not a secret
    writers = [lambda key, cache=caches[name]: cache.set(key, VALUE) for name in backends]
    for operation, workloads in (
        ("set", writers),
        ("get", [caches[name].get for name in backends]),
    ):
        samples = setup.compare(*workloads)
        for name, sample in zip(backends, samples, strict=True):
            ratio = f"{sample.rate / samples[0].rate:5.2f}x RedisCache"
            print_latency(f"Django {operation}, {name}", sample, ratio, unit="µs")
    caches["EmbeddedCache"]._web_cache.cache.close()  # Its directory is about to be removed.


def measure_clear(setup: Setup) -> None:
    """Clear a cluster of its own, whose nodes have the default capacity."""
    with (
        CacheCluster(setup.root / "clear", flags=["--capacity=1024"]) as cluster,
        mesi_cache.blocking.CacheClient(cluster.addresses) as cache,
    ):
        cache.set_many({f"key{number}": VALUE for number in range(CLEARED_KEYS)})
        start = time.perf_counter()
        deleted = cache.clear()
        print(f"clear, {deleted:,} keys: {time.perf_counter() - start:.2f} s", flush=True)


PARTS = {
    "blocking": measure_blocking,
    "asyncio": measure_asyncio,
    "django": measure_django,
    "clear": measure_clear,
}


def main() -> int:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--parts", default=",".join(PARTS), help="Comma-separated parts to run. Default: all."
    )
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="Duration of each measurement. Default: 1."
    )
    parser.add_argument("--rounds", type=int, default=3, help="Number of rounds. Default: 3.")
    parser.add_argument("flags", nargs="*", help="Additional flags for the cache nodes, after --.")
    options = parser.parse_args()
    parts = options.parts.split(",")
    if unknown := set(parts) - PARTS.keys():
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    if not Redis.available():
        parser.error("this benchmark requires redis-server")
    with (
        tempfile.TemporaryDirectory() as root,
        CacheCluster(Path(root), flags=options.flags) as cluster,
        Redis(Path(root)) as server,
    ):
        for part in parts:
            PARTS[part](Setup(Path(root), cluster.addresses, server.port, options))
    return 0


if __name__ == "__main__":
    sys.exit(main())
