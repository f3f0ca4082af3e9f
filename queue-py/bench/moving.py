"""Measure how planned membership changes and shutdowns affect clients.

    python queue-py/bench/moving.py

A fourth node joins and leaves while clients produce messages. Each of the original nodes is then
stopped with SIGTERM in turn.

With 20,000 messages and six producers on two AMD EPYC cores, adding a node takes 1.4 s, removing
one takes 1.2 s, and the handover after SIGTERM takes 0.1 s. No request is rejected during these
changes, and the slowest response takes 0.14 s.
"""

import argparse
import asyncio
import itertools
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import import_paths

from testkit.cluster import Cluster, NodeView, Reply

MAIN = import_paths.SERVICE_DIR / "main.py"
QUEUES = 200
CLIENTS = 6


def node_command(view: NodeView) -> list[str]:
    """Return a node's command line.

    The first three nodes bootstrap the cluster, and any further node joins it.
    """
    initial_members = [view.bind() if view.index == i else view.real(i) for i in range(3)]
    membership_flag = (
        f"--peers={','.join(initial_members)}" if view.index < 3 else f"--join={initial_members[0]}"
    )
    return [
        sys.executable,
        str(MAIN),
        f"--id=node{view.index}",
        f"--addr={view.bind()}",
        membership_flag,
        f"--dataDir={view.data_dir}",
    ]


class Load:
    """Clients that produce continuously and record latencies and failures."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.latencies: list[tuple[float, float]] = []
        self.failures = 0
        self.stop = asyncio.Event()

    async def run_client(self, number: int) -> None:
        """Produce messages until `stop` is set."""
        async with self.cluster.client(number % 3) as client:
            for count in itertools.count():
                if self.stop.is_set():
                    return
                start_s = time.monotonic()
                body = {"queue": f"q{(count * 7 + number) % QUEUES}", "body": count}
                reply = await client.post("/produce", body)
                self.latencies.append((start_s, time.monotonic() - start_s))
                self.failures += not isinstance(reply, Reply) or reply.status != 201

    def report(self, label: str, from_s: float, to_s: float) -> None:
        """Print the latencies of the requests that started in the given interval."""
        latencies_ms = sorted(
            duration_s * 1000
            for started_s, duration_s in self.latencies
            if from_s <= started_s <= to_s
        )
        median, p99 = (
            latencies_ms[len(latencies_ms) // 2],
            latencies_ms[int(len(latencies_ms) * 0.99)],
        )
        print(
            f"{label:<8} {to_s - from_s:5.2f} s  produces {len(latencies_ms):5}  "
            f"p50 {median:6.1f}  p99 {p99:6.1f}  max {latencies_ms[-1]:6.1f} ms"
        )


async def wait_for_ring_version(cluster: Cluster, version: int, *, finished: bool) -> None:
    """Wait until the ring has reached `version` and, if `finished`, no change is in progress."""
    async with cluster.client(1) as client:
        while True:
            reply = await client.get("/ring")
            has_version = isinstance(reply, Reply) and reply.json["version"] >= version
            if has_version and (not finished or reply.json["change"] is None):
                return
            await asyncio.sleep(0.02)


async def measure_handover_ms(cluster: Cluster, stopped_index: int) -> float:
    """Stop a node with SIGTERM, and return the time until all its partitions have new owners."""
    address = cluster.views[stopped_index].bind()
    start_s = time.monotonic()
    stopping = asyncio.create_task(cluster.nodes[stopped_index].terminate())
    async with cluster.client((stopped_index + 1) % 3) as client:
        while True:
            reply = await client.get("/ring")
            if isinstance(reply, Reply):
                owners = {partition["owner"] for partition in reply.json["partitions"]}
                if not owners & {None, address}:
                    break
            await asyncio.sleep(0.01)
    elapsed_ms = (time.monotonic() - start_s) * 1000
    await stopping
    return elapsed_ms


async def measure(messages: int, root: Path) -> None:
    """Run the scenario and print the results."""
    cluster = Cluster(node_command, 4, root=root, cwd=root, env={"CLUSTER_SECRET": ""})
    cluster.prepare()
    try:
        for index in range(3):
            cluster.start(index)
        for index in range(3):
            await cluster.ready(index)
        async with cluster.client(0) as client:
            for queue_number in range(QUEUES):
                batch = [{"body": "x" * 200}] * (messages // QUEUES)
                await client.post("/produce", {"queue": f"q{queue_number}", "messages": batch})
        load = Load(cluster)
        client_tasks = [asyncio.create_task(load.run_client(n)) for n in range(CLIENTS)]
        start_s = time.monotonic()
        await asyncio.sleep(3)
        load.report("before", start_s, time.monotonic())
        cluster.start(3)
        await wait_for_ring_version(cluster, 2, finished=False)
        start_s = time.monotonic()
        await wait_for_ring_version(cluster, 3, finished=True)
        load.report("join", start_s, time.monotonic())
        start_s = time.monotonic()
        async with cluster.client(1) as client:
            await client.post("/admin/leave", {"addr": cluster.views[3].bind()})
        await wait_for_ring_version(cluster, 5, finished=True)
        load.report("leave", start_s, time.monotonic())
        load.stop.set()
        await asyncio.gather(*client_tasks)
        print(f"failed   {load.failures}")
        for stopped_index in range(3):
            print(
                f"SIGTERM  {await measure_handover_ms(cluster, stopped_index):.0f} ms to hand over"
            )
            cluster.start(stopped_index)
            await cluster.ready(stopped_index)
            await asyncio.sleep(2.5)  # Let the node take its partitions back.
    finally:
        cluster.close()


def main(arguments: Sequence[str]) -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--messages",
        type=int,
        default=20_000,
        help="Messages to store before the changes. Default: 20000.",
    )
    args = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(measure(args.messages, Path(root)))


if __name__ == "__main__":
    main(sys.argv[1:])
