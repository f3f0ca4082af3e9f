"""The machine's lower bounds ("floor") for latency: a synced write and a loopback round trip."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from pathlib import Path

import import_paths  # noqa: F401

from testkit.bench.event_loop import run_with_uvloop

RECORD = b"x" * 300
REPETITIONS = 300


def measure_sync_us(work_dir: Path) -> float:
    """Return the median time to write and sync 300 preallocated bytes, in microseconds."""
    sync = getattr(os, "fdatasync", os.fsync)
    latencies_s: list[float] = []
    with (work_dir / "floor.dat").open("w+b", buffering=0) as file:
        file.write(bytes(len(RECORD) * REPETITIONS))
        os.fsync(file.fileno())
        file.seek(0)
        for _ in range(REPETITIONS):
            start = time.perf_counter()
            file.write(RECORD)
            sync(file.fileno())
            latencies_s.append(time.perf_counter() - start)
    return statistics.median(latencies_s) * 1e6


class _Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)  # type: ignore[attr-defined]  # It is a writable transport.


async def _measure_round_trips() -> list[float]:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(_Echo, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    latencies_s: list[float] = []
    for _ in range(REPETITIONS * 3):
        start = time.perf_counter()
        writer.write(RECORD)
        await reader.readexactly(len(RECORD))
        latencies_s.append(time.perf_counter() - start)
    writer.close()
    server.close()
    return latencies_s


def measure_loopback_us() -> float:
    """Return the median TCP round trip for 300 bytes within this process, in microseconds."""
    return statistics.median(run_with_uvloop(_measure_round_trips())) * 1e6
