"""Measure what a witness costs, and how long the store is unavailable when its primary stops.

    python bench/failover.py       Takes about one minute.

The primary is frozen with SIGSTOP, so its peers and clients receive nothing, as if its machine had
vanished. The last measurement writes a large Terraform state through the replica while another
client keeps writing small values. The script needs Linux or macOS.

These results are from two AMD EPYC cores, with the blocking `SecureClient` and its defaults:

* A set after the primary has frozen takes 1.5 s with a witness.
* A get after the primary has frozen takes 2.0 s without a witness.
* While a Terraform state of 32 MiB is written and read, the slowest set takes 0.4 s.

The script also compares the rate of sets with and without a witness. A set sends no message to the
witness while the replica is in step.
"""

import argparse
import asyncio
import base64
import json
import logging
import os
import ssl
import statistics
import sys
import time
import urllib.request
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from multiprocessing import get_context
from pathlib import Path

from import_paths import SERVICE_DIR

import secure_store.blocking
from secure_store.blocking import SecureClient
from testkit.bench.drivers import store
from testkit.bench.load import VALUE, Target, compare
from testkit.bench.servers import Testbed
from testkit.cluster import Cluster, NodeView, Reply, until
from testkit.fixtures.services import LAYOUTS, TOKEN

STATE_BYTES = 32 << 20
WITNESS = 2  # The index of the witness, after the primary and the replica.
LAYOUT = LAYOUTS["secure"]
TESTBED = Testbed()


def build_command(view: NodeView) -> list[str]:
    """Return the command line of a node or of the witness."""
    main = [sys.executable, str(SERVICE_DIR / "main.py")]
    if view.index == WITNESS:
        return [*main, "witness", f"--addr={view.bind()}", f"--data_dir={view.data_dir}"]
    flags = LAYOUT.flags(LAYOUT.nodes[view.index], view)
    return [*main, *flags, f"--witness=https://{view.real(WITNESS)}"]


@asynccontextmanager
async def run_with_witness() -> AsyncIterator[Cluster]:
    """Run a primary, a replica and a witness that are ready for a failover."""
    with TESTBED.prepare_cluster(
        build_command, 3, scheme="https", ready_path="/healthz"
    ) as cluster:
        await cluster.start_all()
        async with cluster.client(1, {"Authorization": f"Bearer {TOKEN}"}) as replica:

            async def is_ready() -> bool:
                reply = await replica.get("/status")
                return isinstance(reply, Reply) and reply.json["witness"]["failover_ready"]

            await until(is_ready, "the replica can take over")
        await asyncio.sleep(TESTBED.settle_s)
        yield cluster


def connect(cluster: Cluster) -> SecureClient:
    """Return a blocking client with the default settings."""
    return LAYOUT.client(secure_store.blocking, cluster.urls[:WITNESS], cluster.root)


async def measure_witness_cost(rounds: int) -> None:
    """Print the rate of sets with a witness, relative to the rate without one."""
    async with (
        store.set_key(TESTBED) as baseline,
        run_with_witness() as cluster,
        LAYOUT.client(secure_store, cluster.urls[:WITNESS], cluster.root) as client,
    ):
        target = Target(cluster, lambda caller: client.set(f"key{caller}", VALUE))
        samples = await compare([target, baseline], callers=32, seconds=5, rounds=rounds)
    print(f"rate of sets with a witness / without one: {samples[0].rate / samples[1].rate:.2f}")


async def measure_outage_s(
    servers: AbstractAsyncContextManager[Cluster], operation: Callable[[SecureClient], object]
) -> float:
    """Return how long an operation takes if the primary has just stopped responding."""
    async with servers as cluster:
        with connect(cluster) as client:
            await asyncio.to_thread(client.set, "key", 1)
            cluster.pause(0)
            started_s = time.monotonic()
            await asyncio.to_thread(operation, client)
            return time.monotonic() - started_s


def transfer_state(url: str, certificate: Path) -> float:
    """Write and read an incompressible Terraform state, and return the duration in seconds."""
    filler = base64.b64encode(os.urandom(STATE_BYTES * 3 // 4 - 100)).decode()
    state = json.dumps({"version": 4, "serial": 1, "resources": [filler]}).encode()
    context = ssl.create_default_context(cafile=certificate)
    started_s = time.monotonic()
    for body in (state, None):
        request = urllib.request.Request(  # noqa: S310 - an https URL on loopback
            f"{url}/terraform/large", body, {"Authorization": f"Bearer {TOKEN}"}
        )
        with urllib.request.urlopen(request, context=context) as response:  # noqa: S310 - see above
            response.read()
    return time.monotonic() - started_s


def measure_large_state(cluster: Cluster) -> None:
    """Print how much a large state delays other writes, and whether it causes a failover."""
    with connect(cluster) as client, ProcessPoolExecutor(1, get_context("spawn")) as executor:
        transfer = executor.submit(transfer_state, cluster.url(1), cluster.root / "server.crt")
        latencies_s = []
        while not transfer.done():
            started_s = time.monotonic()
            client.set("key", 1)
            latencies_s.append(time.monotonic() - started_s)
            time.sleep(0.01)
        failovers = client.ask(client.primary, "GET", "/status")["epoch"] - 1
        print(
            f"\nwriting and reading a state of {STATE_BYTES >> 20} MiB: {transfer.result():.1f} s"
        )
        print(f"  slowest other set: {max(latencies_s) * 1000:.0f} ms, failovers: {failovers}")


async def run(rounds: int) -> None:
    """Run all measurements and print their results."""
    await measure_witness_cost(rounds)
    print("\nseconds until an operation completes after the primary has frozen")
    for label, start, operation in (
        ("set, with a witness", run_with_witness, lambda client: client.set("key", 2)),
        (
            "get, without a witness",
            lambda: TESTBED.run_service("secure"),
            lambda client: client.get("key"),
        ),
    ):
        times_s = [await measure_outage_s(start(), operation) for _ in range(rounds)]
        print(f"  {label:24} median {statistics.median(times_s):.2f}  max {max(times_s):.2f}")
    async with run_with_witness() as cluster:
        await asyncio.to_thread(measure_large_state, cluster)


def main() -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, help="Number of rounds.")
    rounds = parser.parse_args().rounds
    logging.disable(logging.WARNING)  # The client warns about reads from the replica.
    asyncio.run(run(rounds))


if __name__ == "__main__":
    main()
