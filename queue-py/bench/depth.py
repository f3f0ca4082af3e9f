"""Measure memory use, recovery time and throughput of a deep queue.

    python bench/depth.py --messages 1000000

The benchmark fills one queue with 1 KiB messages. This is the worst case, because one node owns
them all. It prints each node's memory use, kills all nodes with SIGKILL, and measures the time from
their restart until a message can be consumed. It then measures the consumption rate, and finally
the failover time after killing only the owner.

With `--groups`, the messages belong to that many groups. A new owner then builds an entry for each
message before it serves, as it does for messages with a delay or a TTL.
"""

import argparse
import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from datetime import UTC, datetime
from itertools import cycle, islice
from pathlib import Path

import import_paths  # noqa: F401
from systems import bytecode_cache_env

from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

MAIN = Path(__file__).resolve().parents[1] / "main.py"
BATCH_SIZE = 100


class LocalCluster:
    """Three queue nodes, each in its own process."""

    def __init__(self, root: Path, flags: list[str]) -> None:
        self.root = root
        self.flags = flags
        ports = [free_port() for _ in range(3)]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node_index: int) -> None:
        """Start one node."""
        log = (self.root / f"node{node_index}.log").open("ab")
        self.processes[node_index] = subprocess.Popen(
            [
                sys.executable,
                str(MAIN),
                f"--id=node{node_index}",
                f"--addr={self.addresses[node_index]}",
                f"--peers={','.join(self.addresses)}",
                f"--dataDir={self.root / f'data{node_index}'}",
                *self.flags,
            ],
            stderr=log,
            env={**os.environ, **bytecode_cache_env(self.root)},
        )

    def kill(self, node_index: int) -> None:
        """Kill one node with SIGKILL."""
        process = self.processes.pop(node_index)
        process.kill()
        process.wait()

    def stop(self) -> None:
        """Kill all nodes."""
        for node_index in list(self.processes):
            self.kill(node_index)

    def describe_memory(self) -> str:
        """Describe the resident memory and index size of each node."""
        parts = []
        for node_index, process in sorted(self.processes.items()):
            text = Path(f"/proc/{process.pid}/status").read_text()
            rss_mb = int(text.split("VmRSS:")[1].split()[0]) // 1024
            peak_mb = int(text.split("VmHWM:")[1].split()[0]) // 1024
            index_mb = self.status(node_index)["storage"]["index_bytes"] >> 20
            parts.append(f"node{node_index} {rss_mb} MB (peak {peak_mb}, index {index_mb})")
        return ", ".join(parts)

    def status(self, node_index: int) -> dict[str, dict[str, int]]:
        """Return a node's response to `GET /status`."""
        with urllib.request.urlopen(f"http://{self.addresses[node_index]}/status") as response:
            status: dict[str, dict[str, int]] = json.load(response)
        return status

    def wait_for_owner(self, queue: str) -> int:
        """Wait until a running node owns the queue, and return that node's index."""
        while True:
            for node_index in self.processes:
                with contextlib.suppress(OSError):
                    url = f"http://{self.addresses[node_index]}/ring?queue={queue}"
                    with urllib.request.urlopen(url) as response:
                        owner = json.load(response)["partitions"][0]["owner"]
                    if owner in self.addresses and self.addresses.index(owner) in self.processes:
                        return self.addresses.index(owner)
            time.sleep(0.02)


def free_port() -> int:
    """Return a port that is currently unused."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


async def fill(address: str, count: int, body_bytes: int, groups: int) -> float:
    """Produce `count` messages in batches, and return the rate per second."""
    clients = [await LeanClient.connect(address) for _ in range(8)]
    text = b"x" * body_bytes
    group_fields = cycle([b',"group_id":"%d"' % number for number in range(groups)] or [b""])
    remaining = count // BATCH_SIZE
    start_s = time.perf_counter()

    async def producer(client: LeanClient) -> None:
        nonlocal remaining
        while remaining > 0:
            remaining -= 1
            batch = [b'{"body":"%b"%b}' % (text, each) for each in islice(group_fields, BATCH_SIZE)]
            body = b'{"queue":"depth","messages":[%b]}' % b",".join(batch)
            status, response_body = await client.post(b"/produce", body)
            while status == 429:
                if b"memory is full" in response_body:
                    raise SystemExit("The messages do not fit. Raise --memory_bytes.")
                await asyncio.sleep(0.1)
                status, response_body = await client.post(b"/produce", body)
            assert status == 201, (status, response_body)

    await asyncio.gather(*map(producer, clients))
    for client in clients:
        client.close()
    return count / (time.perf_counter() - start_s)


async def wait_for_first_message(address: str) -> None:
    """Wait until a message can be consumed, and then put it back with a nack."""
    while True:
        with contextlib.suppress(OSError):
            client = await LeanClient.connect(address)
            status, response_body = await client.get(b"/consume?queue=depth&wait_ms=0")
            if status == 200:
                message = json.loads(response_body)
                await client.post(
                    b"/nack",
                    b'{"message_id":"%b","receipt":"%b"}'
                    % (message["id"].encode(), message["receipt"].encode()),
                )
                client.close()
                return
            client.close()
        await asyncio.sleep(0.01)


async def drain(
    address: str, client_count: int, batch_size: int, seconds: float, limit: int
) -> float:
    """Consume and acknowledge messages, and return the rate per second.

    This stops after about `limit` messages, to leave some for the later measurements.
    """
    clients = [await LeanClient.connect(address) for _ in range(client_count)]
    consumed = 0
    start_s = time.perf_counter()

    async def consumer(client: LeanClient) -> None:
        nonlocal consumed
        while time.perf_counter() - start_s < seconds and consumed < limit:
            status, response_body = await client.get(b"/consume?queue=depth&max=%d" % batch_size)
            if status == 204:
                return
            messages = json.loads(response_body)["messages"]
            ids = [message["id"] for message in messages]
            ack = {"message_ids": ids, "receipts": [message["receipt"] for message in messages]}
            status, response_body = await client.post(b"/ack", json.dumps(ack).encode())
            assert status == 200, (status, response_body)
            consumed += len(ids)

    await asyncio.gather(*map(consumer, clients))
    for client in clients:
        client.close()
    return consumed / (time.perf_counter() - start_s)


async def run(cluster: LocalCluster, count: int, body_bytes: int, groups: int) -> None:
    """Run all measurements and print the results."""
    for node_index in range(3):
        cluster.start(node_index)
    cluster.wait_for_owner("depth")
    await asyncio.sleep(5)  # Let partitions move to their preferred owners.
    owner = cluster.wait_for_owner("depth")
    print(f"empty:      {cluster.describe_memory()}")
    rate = await fill(cluster.addresses[owner], count, body_bytes, groups)
    print(f"filled:     {rate:,.0f}/s in batches of {BATCH_SIZE}")
    print(f"{count:,} deep: {cluster.describe_memory()}")
    await asyncio.sleep(2.5)
    for node_index in range(3):
        cluster.kill(node_index)
    start_s = time.perf_counter()
    print(f"            (started at {datetime.now(UTC):%H:%M:%S.%f})")
    for node_index in range(3):
        cluster.start(node_index)
    await asyncio.wait_for(wait_for_first_message(cluster.addresses[0]), 60)
    print(
        "restart after kill -9 of all nodes: first message after "
        f"{time.perf_counter() - start_s:.2f} s"
    )
    owner = cluster.wait_for_owner("depth")
    address = cluster.addresses[owner]
    print(
        f"consume:    {await drain(address, 8, BATCH_SIZE, 3, count // 2):,.0f}/s, 8 x {BATCH_SIZE}"
    )
    print(f"consume:    {await drain(address, 8, 1, 3, count // 4):,.0f}/s, 8 x 1")
    print(f"restarted:  {cluster.describe_memory()}")
    await asyncio.sleep(3)
    owner = cluster.wait_for_owner("depth")
    start_s = time.perf_counter()
    cluster.kill(owner)
    await asyncio.wait_for(wait_for_first_message(cluster.addresses[(owner + 1) % 3]), 60)
    print(f"owner killed: first message after {time.perf_counter() - start_s:.2f} s")
    print(f"storage:    {cluster.status((owner + 1) % 3)['storage']}")


def main() -> None:
    """Run the benchmark. Unknown flags are passed to the nodes."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument(
        "--messages",
        type=int,
        default=100_000,
        help="Messages to store. Use at least 6000, or none are left for the last measurement.",
    )
    parser.add_argument("--body_bytes", type=int, default=1024)
    parser.add_argument("--groups", type=int, default=0, help="Message groups. Default: none.")
    args, flags = parser.parse_known_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as root:
        cluster = LocalCluster(Path(root), flags)
        try:
            run_with_uvloop(run(cluster, args.messages, args.body_bytes, args.groups))
            for log in sorted(Path(root).glob("node*.log")):
                lines = [
                    line
                    for line in log.read_text().splitlines()
                    if "recovered" in line
                    or "ERROR" in line
                    or "WARN" in line
                    or "listening" in line
                ]
                print(log.stem, *lines[-6:], sep="\n  ")
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
