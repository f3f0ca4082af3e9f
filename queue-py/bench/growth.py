"""Measure how the cost of producing depends on the numbers of nodes, queues and stored messages.

    python bench/run.py --parts growth --dir /dev/shm

All nodes share this machine's cores, so the results show the overhead of additional nodes but not
their benefit. CPU time per message is the meaningful result, because throughput also depends on the
disk.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median

from lean_stream import LeanStream
from systems import QueueCluster, read_cpu_time_s

CLIENTS = 32
BATCH_SIZE = 100
QUEUE_COUNTS = (1, 16, 256)
DEPTHS = (0, 10_000, 100_000, 1_000_000)


async def measure_scaling(root: Path, seconds: float, rounds: int) -> None:
    """Produce 256-byte messages from 32 clients in each configuration, and print a table."""
    heading = f"growth: produce, 256 B, {CLIENTS} clients"
    print(f"{heading:<46}{'msgs/s':>10}{'CPU us, all nodes':>20}{'per node':>10}")
    for nodes in (1, 3, 5):
        path = root / f"growth{nodes}"
        path.mkdir()
        cluster = QueueCluster(path, nodes=nodes, port=18460)
        try:
            await cluster.start()
            await _print_row(cluster, f"{nodes} nodes, 1 queue", 1, seconds)
            if nodes == 3:
                await _compare_queue_counts(cluster, seconds, rounds)
                stored = 0
                for depth in DEPTHS[1:]:
                    await _fill(cluster, depth - stored)
                    stored = depth
                    await _print_row(
                        cluster, f"{nodes} nodes, 1 queue, {depth:,} stored", 1, seconds
                    )
        finally:
            cluster.stop()


async def _compare_queue_counts(cluster: QueueCluster, seconds: float, rounds: int) -> None:
    """Print the median for each number of queues. The rounds alternate, so noise affects all."""
    results: dict[int, list[tuple[float, float]]] = {queues: [] for queues in QUEUE_COUNTS}
    for _ in range(rounds):
        for queues, samples in results.items():
            samples.append(await _measure(cluster, queues, seconds))
    single_rate = median(rate for rate, _ in results[1])
    for queues, samples in results.items():
        rate, cpu_us = map(median, zip(*samples, strict=True))
        label = f"3 nodes, queues: {queues} (rate ratio {rate / single_rate:.2f})"
        _print(cluster, label, rate, cpu_us)


async def _print_row(cluster: QueueCluster, label: str, queues: int, seconds: float) -> None:
    _print(cluster, label, *await _measure(cluster, queues, seconds))


async def _measure(cluster: QueueCluster, queues: int, seconds: float) -> tuple[float, float]:
    """Return the messages per second, and the CPU time of all nodes per message in µs."""
    await _produce(cluster, queues, 0.5)
    before = read_cpu_time_s(cluster.pids())
    rate = await _produce(cluster, queues, seconds)
    return rate, (read_cpu_time_s(cluster.pids()) - before) / (rate * seconds) * 1e6


def _print(cluster: QueueCluster, label: str, rate: float, cpu_us: float) -> None:
    print(
        f"  {label:<44}{rate:>10,.0f}{cpu_us:>20,.0f}{cpu_us / len(cluster.addresses):>10,.0f}",
        flush=True,
    )


async def _produce(cluster: QueueCluster, queues: int, seconds: float) -> float:
    # Clients are spread over all nodes, as in practice, so most requests are forwarded.
    addresses = cluster.addresses
    streams = [await LeanStream.connect(addresses[n % len(addresses)]) for n in range(CLIENTS)]
    produced = 0
    deadline = time.perf_counter() + seconds

    async def producer(number: int) -> None:
        nonlocal produced
        counter = number
        while time.perf_counter() < deadline:
            counter += CLIENTS
            item = b'{"op":"produce","queue":"q%d","body":"%b"' % (counter % queues, b"x" * 256)
            status = await streams[number].request(item)
            assert status == 201, status
            produced += 1

    await asyncio.gather(*(producer(n) for n in range(CLIENTS)))
    for stream in streams:
        stream.close()
    return produced / seconds


async def _fill(cluster: QueueCluster, count: int) -> None:
    streams = [await LeanStream.connect(address) for address in cluster.addresses]
    batch = b",".join([b'{"body":"%b"}' % (b"x" * 256)] * BATCH_SIZE)
    remaining = count // BATCH_SIZE

    async def producer(stream: LeanStream) -> None:
        nonlocal remaining
        while remaining > 0:
            remaining -= 1
            status = await stream.request(b'{"op":"produce","queue":"q0","messages":[%b]' % batch)
            assert status == 201, status

    await asyncio.gather(*map(producer, streams))
    for stream in streams:
        stream.close()
