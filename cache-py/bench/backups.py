"""Measure what backups cost: the same workloads on three nodes with one copy and with two.

Usage: python backups.py [--seconds 0.25] [--rounds 7]

Both clusters run at the same time and take turns, so that they see similar background load. The
`CacheClient` rows use the shipped asyncio client. The others use the benchmark-only `LeanClient`,
which adds almost no time of its own and therefore shows the largest difference.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import urllib.request
from collections.abc import Awaitable, Callable
from itertools import cycle
from pathlib import Path

import import_paths  # noqa: F401
from measurement import Comparison, Operation
from nodes import CacheCluster, connect, read, wait_until, write

from mesi_cache import CacheClient
from testkit.bench.lean_client import LeanClient

KEY_COUNT = 192
VALUE = "x" * 256

Request = Callable[[LeanClient, str], Awaitable[None]]


async def write_value(client: LeanClient, key: str) -> None:
    """Write a value of the benchmark's size."""
    await write(client, key, VALUE)


# Name -> (request, number of clients, whether each request goes to the key's home).
WORKLOADS: dict[str, tuple[Request, int, bool]] = {
    "hit, 1 client": (read, 1, False),
    "hit, 32 clients": (read, 32, False),
    "write to one node, 1 client": (write_value, 1, False),
    "write to one node, 32 clients": (write_value, 32, False),
    "write to the key's home, 1 client": (write_value, 1, True),
    "write to the key's home, 32 clients": (write_value, 32, True),
}


async def prepare(cluster: CacheCluster, name: str) -> Operation:
    """Create the keys and connections of a workload, and return its operation."""
    request, client_count, goes_to_home = WORKLOADS[name]
    connections = [await connect(address, client_count) for address in cluster.addresses]
    prefix = f"w{list(WORKLOADS).index(name)}-"
    keys_by_home = [cluster.keys_with_home(home, KEY_COUNT // 3, prefix) for home in range(3)]
    targets = [
        (connections[home if goes_to_home else 0], key)
        for keys in zip(*keys_by_home, strict=True)
        for home, key in enumerate(keys)
    ]
    for clients, key in targets:
        await write_value(clients[0], key)
    next_target = cycle(targets).__next__

    def operation(number: int) -> Awaitable[None]:
        clients, key = next_target()
        return request(clients[number], key)

    return operation


def prepare_client(client: CacheClient) -> Operation:
    """Return an operation that writes through the shipped client."""
    next_key = cycle([f"client-{number}" for number in range(KEY_COUNT)]).__next__
    return lambda _: client.set(next_key(), VALUE)


async def compare(
    name: str, operations: list[Operation], clients: int, args: argparse.Namespace
) -> None:
    """Print the rates of a workload with one and with two copies, and the ratio of their costs."""
    comparison = Comparison(args.seconds, args.rounds)
    for copies, operation in enumerate(operations, 1):
        comparison.add(str(copies), operation, clients)
    one, two = (await comparison.measure()).values()
    print(
        f"{name:<37} one copy {one.rate:>7,.0f}/s, p50 {one.p50_ms:.3f} ms   "
        f"two copies {two.rate:>7,.0f}/s, p50 {two.p50_ms:.3f} ms   "
        f"cost {one.rate / two.rate:.2f}x",
        flush=True,
    )


async def run(one: CacheCluster, two: CacheCluster, args: argparse.Namespace) -> None:
    """Compare the clusters under every workload."""
    for name, (_, clients, _) in WORKLOADS.items():
        await compare(name, [await prepare(one, name), await prepare(two, name)], clients, args)
    async with CacheClient(one.members) as first, CacheClient(two.members) as second:
        operations = [prepare_client(first), prepare_client(second)]
        await compare("CacheClient.set, 1 task", operations, 1, args)
        await compare("CacheClient.set, 32 tasks", operations, 32, args)


def is_ready(address: str) -> bool:
    """Return True if the node is ready, which includes its backups. Raise `OSError` otherwise."""
    with urllib.request.urlopen(f"http://{address}/readyz", timeout=5):
        return True


def main() -> None:
    """Start both clusters and compare them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.25, help="length of one measurement")
    parser.add_argument("--rounds", type=int, default=7, help="measurements of each workload")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as root,
        CacheCluster(Path(root) / "one", flags=["--copies=1"]) as one,
        CacheCluster(Path(root) / "two", flags=["--copies=2"]) as two,
    ):
        for address in (*one.addresses, *two.addresses):
            wait_until(lambda a=address: is_ready(a), f"the node at {address}")
        asyncio.run(run(one, two, args))


if __name__ == "__main__":
    main()
