"""Measure how long `CacheClient.clear` takes on three nodes with the default settings.

On two AMD EPYC cores, clearing 40,000 keys takes 4.8 s. Keys that some node has cached take about
three times as long as the others, because their copies must be invalidated.
"""

import argparse
import asyncio
import time

import import_paths  # noqa: F401

from testkit.bench.load import VALUE
from testkit.bench.servers import Testbed, create_client


async def run(keys: int) -> None:
    """Store the keys, clear them and print the duration."""
    async with Testbed().run_service("cache") as cluster, create_client("cache", cluster) as client:
        await client.set_many({f"key{number}": VALUE for number in range(keys)})
        start_s = time.perf_counter()
        deleted = await client.clear()
        print(f"clear, {deleted:,} keys: {time.perf_counter() - start_s:.2f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=40_000, help="Number of keys. Default: 40000.")
    asyncio.run(run(parser.parse_args().keys))
