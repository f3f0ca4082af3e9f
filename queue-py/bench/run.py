"""Benchmark the queue's throughput, latency and recovery against other queueing systems.

All installed systems (Debian packages: rabbitmq-server, nats-server, redis-server, beanstalkd) run
at the same time, but only one is under load at any moment. Each measurement visits all of them in
each of `--rounds` rounds. The table shows the medians, with the ratio of this queue's result to
each other result in parentheses.

"ours" is three nodes with the durable default settings, and clients that use `/stream` on the
queue's owner. "ours, HTTP" uses one request at a time per connection. This process generates all
load, with a minimal client for each protocol.

    python bench/run.py                                 # Produce, consume and end to end.
    python bench/run.py --parts depth,recovery --quick
    python bench/run.py --parts growth                  # Scaling of this queue only.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import import_paths  # noqa: F401
from growth import measure_scaling
from peers import PEERS
from systems import QueueCluster, Session, System, are_installed, read_cpu_time_s

from testkit.bench.event_loop import run_with_uvloop

BATCH_SIZE = 100
FILL_TIMEOUT_S = 20.0
"""A system that cannot be filled in this time is skipped in the depth and recovery parts."""
FILL_TIME_FACTOR = 8
"""The time allowed for filling, as a multiple of `--seconds`, so that consumers never run dry."""
PREFETCH = 4
"""The number of unacknowledged deliveries allowed for a consumer of single messages."""


@dataclass
class Table:
    """The results of all rounds, by row and system."""

    rows: dict[str, dict[str, list[float]]] = field(default_factory=dict)

    def add(self, row: str, system: str, value: float) -> None:
        """Record the result of one round."""
        self.rows.setdefault(row, {}).setdefault(system, []).append(value)

    def print(self) -> None:
        """Print the medians, with the ratio of ours to each other system in parentheses."""
        systems = list(dict.fromkeys(name for row in self.rows.values() for name in row))
        print(f"{'':<60}" + "".join(f"{name:>22}" for name in systems))
        for row, cells in self.rows.items():
            medians = {name: statistics.median(values) for name, values in cells.items()}
            line = f"{row:<60}"
            for name in systems:
                if name not in medians:
                    line += f"{'–':>22}"
                    continue
                value = medians[name]
                cell = f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
                if name != "ours" and "ours" in medians and value:
                    cell += f" ({medians['ours'] / value:.2f})"
                line += f"{cell:>22}"
            print(line)


async def closed_loop(
    work: Callable[[Session], Awaitable[int]], sessions: list[Session], seconds: float
) -> tuple[float, list[float]]:
    """Repeat `work` on all sessions, and return the messages per second and the latencies in ms."""
    latencies: list[float] = []
    completed = 0
    start_s = last_completed_s = time.perf_counter()

    async def client(session: Session) -> None:
        nonlocal completed, last_completed_s
        while (request_start_s := time.perf_counter()) - start_s < seconds:
            count = await work(session)
            if count:
                last_completed_s = time.perf_counter()
                completed += count
                latencies.append((last_completed_s - request_start_s) * 1000)

    await asyncio.gather(*(client(session) for session in sessions))
    return completed / max(last_completed_s - start_s, 1e-9), latencies


def median(values: list[float]) -> float:
    """Return the median, or 0 if there are no values."""
    return statistics.median(values) if values else 0.0


class Bench:
    """The parts of the benchmark. Each measurement starts with an empty queue."""

    def __init__(self, systems: list[System], args: argparse.Namespace, table: Table) -> None:
        self.systems = systems
        self.args = args
        self.table = table

    async def open_sessions(self, system: System, count: int) -> list[Session]:
        """Open `count` sessions."""
        return [await system.connect() for _ in range(count)]

    async def run_rounds(self, measure: Callable[[System], Awaitable[None]]) -> None:
        """Run a measurement on each system in turn, for `--rounds` rounds."""
        for _ in range(self.args.rounds):
            for system in self.systems:
                await system.reset_queue()
                await measure(system)

    async def produce(self) -> None:
        """Measure producing with several message sizes, client counts and batch sizes."""
        for size in (256, 4096):
            for clients, batch in ((1, 1), (32, 1), (8, BATCH_SIZE)):
                if size == 4096 and clients == 1:
                    continue
                await self.run_rounds(
                    partial(self._produce, clients=clients, batch=batch, size=size)
                )

    async def _produce(self, system: System, clients: int, batch: int, size: int) -> None:
        body = b"x" * size
        bodies = [body] * batch

        async def work(session: Session) -> int:
            if batch == 1:
                await session.produce(body)
            else:
                await session.produce_many(bodies)
            return batch

        sessions = await self.open_sessions(system, clients)
        before = read_cpu_time_s(system.pids())
        rate, latencies = await closed_loop(work, sessions, self.args.seconds)
        cpu_us = (read_cpu_time_s(system.pids()) - before) / max(1, len(latencies) * batch) * 1e6
        label = f"{size} B, {clients} client{'s' * (clients > 1)}" + (
            f", batches of {batch}" if batch > 1 else ""
        )
        if clients == 1:
            self.table.add(f"produce p50 ms, {size} B, 1 client", system.name, median(latencies))
        else:
            self.table.add(f"produce/s, {label}", system.name, rate)
        self.table.add(f"  CPU us per message, {label}", system.name, cpu_us)
        for session in sessions:
            session.close()

    async def consume(self) -> None:
        """Measure consuming and acknowledging, singly and in batches."""
        await self.consume_single()
        await self.run_rounds(lambda system: self._consume(system, 4, BATCH_SIZE, 300_000))

    async def consume_single(self) -> None:
        """Measure single messages, with and without waiting for the confirmation of each ack."""
        depth = round(20_000 * self.args.seconds)
        for is_pipelined in (False, True):
            await self.run_rounds(
                partial(self._consume, clients=32, batch=1, depth=depth, is_pipelined=is_pipelined)
            )

    async def _consume(
        self, system: System, clients: int, batch: int, depth: int, is_pipelined: bool = False
    ) -> None:
        await fill(system, depth, FILL_TIME_FACTOR * self.args.seconds)
        sessions = await self.open_sessions(system, clients)
        for session in sessions:
            await session.subscribe(PREFETCH if batch == 1 else 3 * BATCH_SIZE, batch)
            if is_pipelined:
                session.pipeline_acks()

        async def work(session: Session) -> int:
            return len(await session.consume(batch, 0.3))

        before = read_cpu_time_s(system.pids())
        rate, latencies = await closed_loop(work, sessions, self.args.seconds)
        cpu_us = (read_cpu_time_s(system.pids()) - before) / max(1, len(latencies) * batch) * 1e6
        label = f"{clients} clients" + (f", batches of {batch}" if batch > 1 else "")
        label += ", pipelined acks" if is_pipelined else ""
        self.table.add(f"consume+ack/s, {label}", system.name, rate)
        self.table.add(f"  CPU us per message, consume, {label}", system.name, cpu_us)
        for session in sessions:
            session.close()

    async def end_to_end(self) -> None:
        """Measure the latency from producer to consumer with one message in flight."""
        await self.run_rounds(self._end_to_end)

    async def _end_to_end(self, system: System) -> None:
        producer, consumer = await self.open_sessions(system, 2)
        await consumer.subscribe(8)
        body = b"x" * 256
        latencies = []
        deadline = time.perf_counter() + self.args.seconds
        while time.perf_counter() < deadline:
            receive_task = asyncio.ensure_future(receive_one(consumer))
            await asyncio.sleep(0)
            start_s = time.perf_counter()
            produce_task = asyncio.ensure_future(producer.produce(body))
            await receive_task
            latencies.append((consumer.arrived_s - start_s) * 1000)
            await produce_task
        self.table.add("end to end p50 ms, 1 in flight", system.name, median(latencies))
        producer.close()
        consumer.close()

    async def depth(self) -> None:
        """Measure consuming from a deep queue."""
        depths = [100_000] + ([1_000_000] if self.args.deep else [])
        for depth in depths:
            for system in self.systems:
                if depth > 100_000 and not isinstance(system, QueueCluster):
                    continue
                await system.reset_queue()
                if await fill(system, depth, FILL_TIMEOUT_S * max(1, depth // 250_000)) < depth:
                    continue
                sessions = await self.open_sessions(system, 1)
                await sessions[0].subscribe(3 * BATCH_SIZE, BATCH_SIZE)

                async def work(session: Session) -> int:
                    return len(await session.consume(BATCH_SIZE, 1.0))

                rate, _ = await closed_loop(work, sessions, min(10.0, 4 * self.args.seconds))
                row = f"consume+ack/s at depth {depth:,}, batches"
                self.table.add(row, system.name, rate)
                sessions[0].close()

    async def recovery(self) -> None:
        """Measure the time from killing all nodes until a message can be consumed again."""
        for system in self.systems:
            await system.reset_queue()
            count = 100_000 if not self.args.quick else 10_000
            if await fill(system, count) < count:
                continue
            system.kill()
            start_s = time.perf_counter()
            await system.restart()
            while True:
                try:
                    session = await system.connect()
                    await asyncio.wait_for(session.subscribe(8), 1)
                    if await asyncio.wait_for(session.consume(1, 0.5), 1):
                        break
                except (TimeoutError, OSError, AssertionError):
                    if isinstance(system, QueueCluster):
                        await system.wait_for_owner(require_preferred_owner=False)
                await asyncio.sleep(0.005)
            row = f"recovery after kill -9 of all, {count:,} stored, s"
            self.table.add(row, system.name, time.perf_counter() - start_s)


async def receive_one(consumer: Session) -> None:
    """Wait until the next message has been received and acknowledged."""
    while not await consumer.consume(1, 1.0):
        pass


async def fill(system: System, count: int, timeout_s: float = FILL_TIMEOUT_S) -> int:
    """Store `count` messages of 256 bytes, and return how many were stored before the timeout."""
    deadline = time.perf_counter() + timeout_s
    sessions = [await system.connect() for _ in range(4)]
    remaining = count // BATCH_SIZE

    async def work(session: Session) -> None:
        nonlocal remaining
        while remaining > 0 and time.perf_counter() < deadline:
            remaining -= 1
            await session.produce_many([b"x" * 256] * BATCH_SIZE)

    await asyncio.gather(*(work(session) for session in sessions))
    for session in sessions:
        session.close()
    return count - remaining * BATCH_SIZE


_ECHO_SERVER_SCRIPT = """
import socket
with socket.create_server(("127.0.0.1", 0)) as server:
    print(server.getsockname()[1], flush=True)
    peer, _ = server.accept()
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while data := peer.recv(4096):
        peer.sendall(data)
"""


def measure_round_trip_us() -> float:
    """Return the median round trip of 300 bytes to another process, using blocking sockets."""
    echo = subprocess.Popen([sys.executable, "-c", _ECHO_SERVER_SCRIPT], stdout=subprocess.PIPE)
    assert echo.stdout is not None
    latencies_us = []
    with socket.create_connection(("127.0.0.1", int(echo.stdout.readline()))) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(300):
            start_s = time.perf_counter()
            connection.sendall(b"x" * 300)
            connection.recv(4096)
            latencies_us.append((time.perf_counter() - start_s) * 1e6)
    echo.wait(5)
    return statistics.median(latencies_us)


def print_floor(root: Path) -> None:
    """Print the machine's lower bounds: the time for a synced append and for a round trip.

    Storing a message on a majority takes at least two round trips and one sync.
    """
    latencies_us = []
    with (root / "floor").open("wb", buffering=0) as file:
        for _ in range(200):
            start_s = time.perf_counter()
            file.write(b"x" * 300)
            (os.fdatasync if hasattr(os, "fdatasync") else os.fsync)(file.fileno())
            latencies_us.append((time.perf_counter() - start_s) * 1e6)
    latencies_us.sort()
    trip_us = measure_round_trip_us()
    print(
        f"floor: append and fdatasync p50 {latencies_us[100]:.0f} us, "
        f"p90 {latencies_us[180]:.0f} us; round trip {trip_us:.0f} us; "
        f"two round trips and a sync {2 * trip_us + latencies_us[100]:.0f} us; "
        f"load average {os.getloadavg()[0]:.1f}"
    )


async def run(args: argparse.Namespace, root: Path) -> None:
    """Start the installed systems, run the selected parts, and stop the systems."""
    parts = args.parts.split(",")
    print_floor(root)
    if "growth" in parts:
        await measure_scaling(root, args.seconds, args.rounds)
        parts.remove("growth")
        if not parts:
            return
    systems: list[System] = [QueueCluster(_create_directory(root / "ours"))]
    if args.http:
        systems.append(QueueCluster(_create_directory(root / "http"), http=True, port=18440))
    if args.tree:
        systems.append(
            QueueCluster(
                _create_directory(root / "other"), port=18460, main=args.tree.resolve() / "main.py"
            )
        )
        systems[-1].name = "other checkout"
    requested = args.peers.split(",") if args.peers is not None else None
    for peer in PEERS:
        if requested is not None and peer.name.split()[0].lower() not in requested:
            continue
        if are_installed(*peer.required_commands):
            systems.append(peer(_create_directory(root / peer.__name__)))
        else:
            print(f"{peer.name} is not installed")
    table = Table()
    try:
        await asyncio.gather(*(system.start() for system in systems))
        bench = Bench(systems, args, table)
        measurements = {
            "produce": bench.produce,
            "consume": bench.consume,
            "consume_single": bench.consume_single,
            "depth": bench.depth,
            "end_to_end": bench.end_to_end,
            "recovery": bench.recovery,
        }
        for part in parts:
            await measurements[part]()
    finally:
        table.print()
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Do not let a signal interrupt the cleanup.
        for system in systems:
            system.stop()


def _create_directory(path: Path) -> Path:
    path.mkdir()
    return path


def main() -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--parts",
        default="produce,consume,end_to_end",
        help="Comma-separated parts from produce, consume, consume_single, end_to_end, depth, "
        "recovery and growth.",
    )
    parser.add_argument(
        "--peers",
        help="Comma-separated systems from rabbitmq, nats, redis and beanstalkd, or '' for none.",
    )
    parser.add_argument(
        "--seconds", type=float, default=2.0, help="Duration of each measurement. Default: 2."
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--dir", help="Parent directory for the data. Default: the temporary directory."
    )
    parser.add_argument("--quick", action="store_true", help="Run one round of 0.5 s.")
    parser.add_argument(
        "--deep",
        action="store_true",
        help="In the depth part, also measure this queue with one million messages.",
    )
    parser.add_argument(
        "--http", action="store_true", help="Also measure this queue over HTTP/1.1."
    )
    parser.add_argument(
        "--tree", type=Path, help="The queue-py directory of another checkout to compare with."
    )
    args = parser.parse_args()
    if args.quick:
        args.seconds, args.rounds = 0.5, 1
    # On SIGTERM, such as from a time limit, still stop the servers and print the partial results.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = Path(tempfile.mkdtemp(prefix="queue-bench-", dir=args.dir))
    try:
        run_with_uvloop(run(args, root))
    finally:
        shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main()
