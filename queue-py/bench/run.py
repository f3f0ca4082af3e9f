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
from pathlib import Path

import import_paths  # noqa: F401
from growth import growth
from peers import PEERS
from systems import Ours, Session, System, cpu_s, installed

from testkit.bench.event_loop import run_with_uvloop

BATCH = 100
FILL_S = 20.0
"""A system that cannot be filled in this time is skipped in the depth and recovery parts."""
MORE_THAN_ENOUGH = 8
"""How many times longer to fill than to consume, so that no system runs out of messages."""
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
        print(f"{'':<54}" + "".join(f"{name:>22}" for name in systems))
        for row, cells in self.rows.items():
            medians = {name: statistics.median(values) for name, values in cells.items()}
            line = f"{row:<54}"
            for name in systems:
                if name not in medians:
                    line += f"{'–':>22}"
                    continue
                value = medians[name]
                shown = f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
                if name != "ours" and "ours" in medians and value:
                    shown += f" ({medians['ours'] / value:.2f})"
                line += f"{shown:>22}"
            print(line)


async def closed_loop(
    work: Callable[[Session], Awaitable[int]], sessions: list[Session], seconds: float
) -> tuple[float, list[float]]:
    """Repeat `work` on all sessions, and return the messages per second and the latencies in ms."""
    latencies: list[float] = []
    done = 0
    began = last = time.perf_counter()

    async def caller(session: Session) -> None:
        nonlocal done, last
        while (at := time.perf_counter()) - began < seconds:
            count = await work(session)
            if count:
                last = time.perf_counter()
                done += count
                latencies.append((last - at) * 1000)

    await asyncio.gather(*(caller(session) for session in sessions))
    return done / max(last - began, 1e-9), latencies


def median(values: list[float]) -> float:
    """Return the median, or 0 if there are no values."""
    return statistics.median(values) if values else 0.0


class Bench:
    """The parts of the benchmark. Each measurement starts with an empty queue."""

    def __init__(self, systems: list[System], args: argparse.Namespace, table: Table) -> None:
        self.systems = systems
        self.args = args
        self.table = table

    async def sessions(self, system: System, count: int) -> list[Session]:
        """Open `count` sessions."""
        return [await system.connect() for _ in range(count)]

    async def each(self, measure: Callable[[System], Awaitable[None]]) -> None:
        """Run a measurement on each system in turn, for `--rounds` rounds."""
        for _ in range(self.args.rounds):
            for system in self.systems:
                await system.fresh()
                await measure(system)

    async def produce(self) -> None:
        """Measure producing with several message sizes, client counts and batch sizes."""
        for size in (256, 4096):
            for clients, batch in ((1, 1), (32, 1), (8, BATCH)):
                if size == 4096 and clients == 1:
                    continue
                await self.each(lambda s, n=clients, b=batch, z=size: self._produce(s, n, b, z))  # type: ignore[misc]

    async def _produce(self, system: System, clients: int, batch: int, size: int) -> None:
        body = b"x" * size
        bodies = [body] * batch

        async def work(session: Session) -> int:
            if batch == 1:
                await session.produce(body)
            else:
                await session.produce_many(bodies)
            return batch

        sessions = await self.sessions(system, clients)
        before = cpu_s(system.pids())
        rate, latencies = await closed_loop(work, sessions, self.args.seconds)
        used = (cpu_s(system.pids()) - before) / max(1, len(latencies) * batch) * 1e6
        of = f"{size} B, {clients} client{'s' * (clients > 1)}" + (
            f", batches of {batch}" if batch > 1 else ""
        )
        if clients == 1:
            self.table.add(f"produce p50 ms, {size} B, 1 client", system.name, median(latencies))
        else:
            self.table.add(f"produce/s, {of}", system.name, rate)
        self.table.add(f"  CPU us per message, {of}", system.name, used)
        for session in sessions:
            session.close()

    async def consume(self) -> None:
        """Measure consuming and acknowledging, singly and in batches."""
        await self.each(lambda system: self._consume(system, 32, 1, 40_000))
        await self.each(lambda system: self._consume(system, 4, BATCH, 300_000))

    async def _consume(self, system: System, clients: int, batch: int, depth: int) -> None:
        await fill(system, depth, MORE_THAN_ENOUGH * self.args.seconds)
        sessions = await self.sessions(system, clients)
        for session in sessions:
            await session.subscribe(PREFETCH if batch == 1 else 3 * BATCH, batch)

        async def work(session: Session) -> int:
            return len(await session.take(batch, 0.3))

        before = cpu_s(system.pids())
        rate, latencies = await closed_loop(work, sessions, self.args.seconds)
        used = (cpu_s(system.pids()) - before) / max(1, len(latencies) * batch) * 1e6
        of = f"{clients} clients" + (f", batches of {batch}" if batch > 1 else "")
        self.table.add(f"consume+ack/s, {of}", system.name, rate)
        self.table.add(f"  CPU us per message, consume, {of}", system.name, used)
        for session in sessions:
            session.close()

    async def end_to_end(self) -> None:
        """Measure the latency from producer to consumer with one message in flight."""
        await self.each(self._end_to_end)

    async def _end_to_end(self, system: System) -> None:
        producer, consumer = await self.sessions(system, 2)
        await consumer.subscribe(8)
        body = b"x" * 256
        latencies = []
        stop = time.perf_counter() + self.args.seconds
        while time.perf_counter() < stop:
            taking = asyncio.ensure_future(received(consumer))
            await asyncio.sleep(0)
            began = time.perf_counter()
            stored = asyncio.ensure_future(producer.produce(body))
            await taking
            latencies.append((consumer.arrived_s - began) * 1000)
            await stored
        self.table.add("end to end p50 ms, 1 in flight", system.name, median(latencies))
        producer.close()
        consumer.close()

    async def depth(self) -> None:
        """Measure consuming from a deep queue."""
        depths = [100_000] + ([1_000_000] if self.args.deep else [])
        for depth in depths:
            for system in self.systems:
                if depth > 100_000 and not isinstance(system, Ours):
                    continue
                await system.fresh()
                if await fill(system, depth, FILL_S * max(1, depth // 250_000)) < depth:
                    continue
                sessions = await self.sessions(system, 1)
                await sessions[0].subscribe(3 * BATCH, BATCH)

                async def work(session: Session) -> int:
                    return len(await session.take(BATCH, 1.0))

                rate, _ = await closed_loop(work, sessions, min(10.0, 4 * self.args.seconds))
                row = f"consume+ack/s at depth {depth:,}, batches"
                self.table.add(row, system.name, rate)
                sessions[0].close()

    async def recovery(self) -> None:
        """Measure the time from killing all nodes until a message can be consumed again."""
        for system in self.systems:
            await system.fresh()
            count = 100_000 if not self.args.quick else 10_000
            if await fill(system, count) < count:
                continue
            system.kill()
            began = time.perf_counter()
            await system.restart()
            while True:
                try:
                    session = await system.connect()
                    await asyncio.wait_for(session.subscribe(8), 1)
                    if await asyncio.wait_for(session.take(1, 0.5), 1):
                        break
                except (TimeoutError, OSError, AssertionError):
                    if isinstance(system, Ours):
                        await system.find_owner(settled=False)
                await asyncio.sleep(0.005)
            row = f"recovery after kill -9 of all, {count:,} stored, s"
            self.table.add(row, system.name, time.perf_counter() - began)


async def received(consumer: Session) -> None:
    """Wait until the next message has been received and acknowledged."""
    while not await consumer.take(1, 1.0):
        pass


async def fill(system: System, count: int, within_s: float = FILL_S) -> int:
    """Store `count` messages of 256 bytes, and return how many were stored before the timeout."""
    give_up = time.perf_counter() + within_s
    sessions = [await system.connect() for _ in range(4)]
    left = count // BATCH

    async def work(session: Session) -> None:
        nonlocal left
        while left > 0 and time.perf_counter() < give_up:
            left -= 1
            await session.produce_many([b"x" * 256] * BATCH)

    await asyncio.gather(*(work(session) for session in sessions))
    for session in sessions:
        session.close()
    return count - left * BATCH


_ECHO = """
import socket
with socket.create_server(("127.0.0.1", 0)) as server:
    print(server.getsockname()[1], flush=True)
    peer, _ = server.accept()
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while data := peer.recv(4096):
        peer.sendall(data)
"""


def round_trip_us() -> float:
    """Return the median round trip of 300 bytes to another process, using blocking sockets."""
    echo = subprocess.Popen([sys.executable, "-c", _ECHO], stdout=subprocess.PIPE)
    assert echo.stdout is not None
    took = []
    with socket.create_connection(("127.0.0.1", int(echo.stdout.readline()))) as there:
        there.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(300):
            began = time.perf_counter()
            there.sendall(b"x" * 300)
            there.recv(4096)
            took.append((time.perf_counter() - began) * 1e6)
    echo.wait(5)
    return statistics.median(took)


def floor(root: Path) -> None:
    """Print the machine's lower bounds: the time for a synced append and for a round trip.

    Storing a message on a majority takes at least two round trips and one sync.
    """
    took = []
    with (root / "floor").open("wb", buffering=0) as file:
        for _ in range(200):
            began = time.perf_counter()
            file.write(b"x" * 300)
            (os.fdatasync if hasattr(os, "fdatasync") else os.fsync)(file.fileno())
            took.append((time.perf_counter() - began) * 1e6)
    took.sort()
    trip_us = round_trip_us()
    print(
        f"floor: append and fdatasync p50 {took[100]:.0f} us, p90 {took[180]:.0f} us; round trip "
        f"{trip_us:.0f} us; two round trips and a sync {2 * trip_us + took[100]:.0f} us; load "
        f"average {os.getloadavg()[0]:.1f}"
    )


async def run(args: argparse.Namespace, root: Path) -> None:
    """Start the installed systems, run the selected parts, and stop the systems."""
    parts = args.parts.split(",")
    floor(root)
    if "growth" in parts:
        await growth(root, args.seconds)
        parts.remove("growth")
        if not parts:
            return
    systems: list[System] = [Ours(_made(root / "ours"))]
    if args.http:
        systems.append(Ours(_made(root / "http"), http=True, port=18440))
    if args.tree:
        systems.append(
            Ours(_made(root / "other"), port=18460, main=args.tree.resolve() / "main.py")
        )
        systems[-1].name = "other tree"
    wanted = args.peers.split(",") if args.peers is not None else None
    for peer in PEERS:
        if wanted is not None and peer.name.split()[0].lower() not in wanted:
            continue
        if installed(*peer.needs):
            systems.append(peer(_made(root / peer.__name__)))
        else:
            print(f"{peer.name} is not installed")
    table = Table()
    try:
        await asyncio.gather(*(system.start() for system in systems))
        bench = Bench(systems, args, table)
        for part in parts:
            await {
                "produce": bench.produce,
                "consume": bench.consume,
                "depth": bench.depth,
                "end_to_end": bench.end_to_end,
                "recovery": bench.recovery,
            }[part]()
    finally:
        table.print()
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Do not let a signal interrupt the cleanup.
        for system in systems:
            system.stop()


def _made(path: Path) -> Path:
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
        help="Comma-separated parts from produce, consume, end_to_end, depth, recovery and growth.",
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
