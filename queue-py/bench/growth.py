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

from lean_stream import LeanStream
from systems import Ours, cpu_s

CLIENTS = 32
BATCH = 100
FILLED = (0, 10_000, 100_000, 1_000_000)


async def growth(root: Path, seconds: float) -> None:
    """Produce 256-byte messages from 32 clients in each configuration, and print a table."""
    heading = f"growth: produce, 256 B, {CLIENTS} clients"
    print(f"{heading:<46}{'msgs/s':>10}{'CPU us, all nodes':>20}{'per node':>10}")
    for nodes, queues in ((1, 1), (3, 1), (5, 1), (3, 16), (3, 256)):
        path = root / f"growth{nodes}-{queues}"
        path.mkdir()
        ours = Ours(path, nodes=nodes, port=18460)
        try:
            await ours.start()
            await _row(ours, f"{nodes} nodes, {queues} queues", queues, seconds)
            if (nodes, queues) == (3, 1):
                stored = 0
                for depth in FILLED[1:]:
                    await _fill(ours, depth - stored)
                    stored = depth
                    await _row(ours, f"{nodes} nodes, 1 queue, {depth:,} stored", queues, seconds)
        finally:
            ours.stop()


async def _row(ours: Ours, what: str, queues: int, seconds: float) -> None:
    await _produce(ours, queues, 0.5)
    before = cpu_s(ours.pids())
    rate = await _produce(ours, queues, seconds)
    used = (cpu_s(ours.pids()) - before) / (rate * seconds) * 1e6
    print(
        f"  {what:<44}{rate:>10,.0f}{used:>20,.0f}{used / len(ours.addresses):>10,.0f}", flush=True
    )


async def _produce(ours: Ours, queues: int, seconds: float) -> float:
    # Clients are spread over all nodes, as in practice, so most requests are forwarded.
    addresses = ours.addresses
    streams = [await LeanStream.connect(addresses[n % len(addresses)]) for n in range(CLIENTS)]
    done = 0
    stop = time.perf_counter() + seconds

    async def caller(number: int) -> None:
        nonlocal done
        turn = number
        while time.perf_counter() < stop:
            turn += CLIENTS
            item = b'{"op":"produce","queue":"q%d","body":"%b"' % (turn % queues, b"x" * 256)
            status = await streams[number].ask(item)
            assert status == 201, status
            done += 1

    await asyncio.gather(*(caller(n) for n in range(CLIENTS)))
    for stream in streams:
        stream.close()
    return done / seconds


async def _fill(ours: Ours, count: int) -> None:
    streams = [await LeanStream.connect(address) for address in ours.addresses]
    batch = b",".join([b'{"body":"%b"}' % (b"x" * 256)] * BATCH)
    left = count // BATCH

    async def caller(stream: LeanStream) -> None:
        nonlocal left
        while left > 0:
            left -= 1
            status = await stream.ask(b'{"op":"produce","queue":"q0","messages":[%b]' % batch)
            assert status == 201, status

    await asyncio.gather(*map(caller, streams))
    for stream in streams:
        stream.close()
