"""Measure how long a restarted cache node takes to be in sync again, beside a store node.

The cache has three nodes, and the store has two, of which the replica restarts. The time runs from
the start of the process until the node is ready and all backups are in sync, or until the replica's
link is live. In the rows with missed writes, a client overwrites a tenth of the values meanwhile.
The script takes about four minutes.

On two AMD EPYC cores, the cache takes 9 to 17 s, and the store takes 3 to 6 s.
A cache node copies all of its keys again, whereas a replica receives only the missed writes.
"""

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import batched, product
from typing import Any

import import_paths  # noqa: F401

from testkit.bench.load import VALUE
from testkit.bench.servers import Testbed, create_client
from testkit.cluster import Cluster, Reply, until
from testkit.fixtures.services import TOKEN

RESTARTED = 1  # The index of the node that restarts.
BATCH_SIZE = 500
TIMEOUT_S = 120


async def write_to_cache(client: Any, keys: tuple[str, ...]) -> None:
    """Set the keys in one call."""
    await client.set_many(dict.fromkeys(keys, VALUE))


async def write_to_store(client: Any, keys: tuple[str, ...]) -> None:
    """Set the keys in one transaction."""
    await client.txn({"op": "set", "key": key, "value": VALUE} for key in keys)


async def is_in_sync(cluster: Cluster) -> bool:
    """Return whether all nodes are ready, and all data has two copies."""
    for index in (RESTARTED, *cluster.views[RESTARTED].others()):
        async with cluster.client(index, {"Authorization": f"Bearer {TOKEN}"}) as client:
            reply = await client.get("/status")
        status = reply.json if isinstance(reply, Reply) and reply.status == 200 else {}
        if "link" in status:  # Only the store has this field.
            has_copies = status["link"] in ("live", "following") and status["in_step"]
        else:
            has_copies = status.get("ready") and status["backups"]["state"] == "in_sync"
        if not has_copies:
            return False
    return True


async def measure(
    service: str, count: int, write: Callable[[Any, tuple[str, ...]], Awaitable[None]], *flags: str
) -> None:
    """Store `count` values, and print the duration of each kind of restart."""
    async with (
        Testbed().run_service(service, *flags) as cluster,
        create_client(service, cluster) as client,
    ):
        keys = [f"key{number}" for number in range(count)]
        for batch in batched(keys, BATCH_SIZE, strict=False):
            await write(client, batch)
        node = cluster.nodes[RESTARTED]
        for signal_name, missed in product(("SIGTERM", "SIGKILL"), ([], keys[::10])):
            await asyncio.sleep(2)  # Let the nodes finish their background work.
            if signal_name == "SIGTERM":
                await node.terminate()
            else:
                node.kill()
            for batch in batched(missed, BATCH_SIZE, strict=False):
                await write(client, batch)
            start_s = time.perf_counter()
            node.start()
            await until(lambda: is_in_sync(cluster), "the copy", timeout_s=TIMEOUT_S, poll_s=0.05)
            duration_s = time.perf_counter() - start_s
            print(
                f"{service}, {count:,} values, {signal_name}, {len(missed):,} missed writes: "
                f"{duration_s:.1f} s"
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache_values", type=int, default=300_000, help="Default: 300000.")
    parser.add_argument("--store_values", type=int, default=100_000, help="Default: 100000.")
    options = parser.parse_args()
    asyncio.run(measure("cache", options.cache_values, write_to_cache))
    # By default, the store accepts no write without its replica.
    asyncio.run(measure("secure", options.store_values, write_to_store, "--replication=available"))
