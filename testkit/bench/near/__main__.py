"""Compare the near cache with Redis, and measure how workers that come and go delay writes.

docs/speed.md describes the method.
"""

import argparse
import asyncio
import itertools
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Final

from testkit.bench import report
from testkit.bench.__main__ import positive_number
from testkit.bench.drivers import redis
from testkit.bench.load import VALUE, WARM_UP_S
from testkit.bench.near import workers
from testkit.bench.near.workers import KEYS, Contender, Totals, fill, run_workers
from testkit.bench.peers import DJANGO_REDIS
from testkit.bench.servers import Testbed

LOADS: Final = ((1, 0.0), (8, 0.01), (8, 0.05))  # The number of workers and the share of writes.
ROUNDS: Final = 4
MIN_TRACKING_VERSION: Final = (7, 4)  # redis-py refuses client-side caching with older servers.
SLOW_WRITE_S: Final = 0.1


def compare(
    contenders: Sequence[Contender], count: int, write_share: float, seconds: float
) -> None:
    """Print one row for each contender. The first contender is the baseline."""
    with ExitStack() as stack:
        groups = []
        for contender in contenders:
            fill(contender)
            group = stack.enter_context(run_workers(contender, count, write_share))
            group.run_turn(min(seconds, WARM_UP_S))
            groups.append((group, list[Totals]()))
        for number in range(ROUNDS):
            for group, turns in reversed(groups) if number % 2 else groups:
                turns.append(group.run_turn(seconds / ROUNDS))
    totals = [Totals(*map(sum, zip(*turns, strict=True))) for _, turns in groups]
    for contender, (operations, stale_reads) in zip(contenders, totals, strict=True):
        figures = f"{operations / seconds:,.0f}", f"{operations / totals[0].operations:.1f}"
        row = [str(count), f"{write_share:.0%}", contender.title, *figures, f"{stale_reads:,}"]
        print(report.format_row(row), flush=True)


def measure_writes(near: Contender, title: str, event: Callable[[], None]) -> None:
    """Write one key after another while `event` runs, and print the delays."""
    cache, keys, durations_s = near.connect(), itertools.cycle(KEYS), []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(event)
        while not running.done():
            started_s = time.monotonic()
            cache.set(next(keys), (0, VALUE))
            durations_s.append(time.monotonic() - started_s)
        running.result()
    slow = sum(duration_s > SLOW_WRITE_S for duration_s in durations_s)
    row = [title, f"{len(durations_s):,}", str(slow), f"{max(durations_s) * 1000:.0f}"]
    print(report.format_row(row), flush=True)


def _replace_workers(near: Contender) -> None:
    for _ in range(10):
        with run_workers(near, 1, 0) as group:
            group.run_turn(0.2)


def _signal_worker(near: Contender, signal_number: int) -> None:
    with run_workers(near, 1, 0) as group:
        (process,) = group.processes
        assert process.pid is not None
        os.kill(process.pid, signal_number)
        time.sleep(3)
        process.kill()
        process.join()


def measure(cache_urls: list[str], redis_url: str, seconds: float) -> None:
    """Print both tables."""
    near = Contender(workers.NEAR, cache_urls)
    contenders = [Contender(workers.REDIS, [redis_url]), Contender(workers.PLAIN, cache_urls), near]
    with import_module("redis").from_url(redis_url) as client:
        version = client.info()["redis_version"]
    print(f"Redis {version}.")
    if tuple(map(int, version.split("."))) >= MIN_TRACKING_VERSION:
        contenders.append(Contender(workers.REDIS_TRACKING, [redis_url]))
    else:
        print("Client-side caching needs Redis 7.4, which conda-forge has.", file=sys.stderr)
    columns = "Workers", "Writes", "Client", "Operations/s", "Ratio", "Stale reads"
    print(f"\n{report.format_header(columns)}")
    for count, write_share in LOADS:
        compare(contenders, count, write_share, seconds)
    print(f"\n{report.format_header(('Event', 'Writes', 'Over 100 ms', 'Slowest write, ms'))}")
    measure_writes(near, "Ten workers start and exit", partial(_replace_workers, near))
    measure_writes(near, "A worker is frozen", partial(_signal_worker, near, signal.SIGSTOP))
    measure_writes(near, "A worker is killed", partial(_signal_worker, near, signal.SIGKILL))


async def _run(seconds: float) -> None:
    testbed = Testbed()
    print(report.describe_machine(0))
    async with testbed.run_service("cache") as cluster, redis.run_server(testbed) as server:
        await asyncio.to_thread(measure, cluster.urls, server.url(0), seconds)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m testkit.bench.near", description=__doc__)
    parser.add_argument(
        "--seconds", type=positive_number, default=5, help="time for each row (default: 5)"
    )
    seconds = parser.parse_args().seconds
    if problems := DJANGO_REDIS.find_problems():
        sys.exit("\n".join(problems))
    asyncio.run(_run(seconds))


if __name__ == "__main__":
    main()
