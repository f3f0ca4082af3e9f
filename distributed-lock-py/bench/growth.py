"""Scaling measurements for the number of nodes and the number of held locks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import import_paths  # noqa: F401
from contender import expect_ok
from load import Sample
from ours import Ours

from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

LOCKS_A_REQUEST = 64
CONNECTIONS = 16
SNAPSHOT_ENTRIES = 1500
PATIENCE_S = 60.0
CALM_S = 5.0


@dataclass(frozen=True, slots=True)
class Held:
    """The measurements for one number of held locks."""

    locks: int
    bytes_a_lock: float  # Growth of the leader's resident memory.
    pair_p50_ms: float  # One client on a separate lock.
    pairs_per_second: float  # With 32 clients.
    snapshots_ms: float  # Time until every node has taken a snapshot under one client's load.
    longest_ms: float  # That client's slowest request during this time.
    calm_longest_ms: float  # Its slowest request afterwards, over at most the same duration.


def by_nodes(
    scratch: Path, sizes: tuple[int, ...], seconds: float
) -> list[tuple[int, Sample, Sample]]:
    """Return the cluster size and the samples for 1 and 32 clients, for each size."""
    rows = []
    for size in sizes:
        directory = scratch / f"{size}-nodes"
        directory.mkdir()
        ours = Ours(directory, size)
        try:
            ours.start()
            rows.append((size, ours.pairs(1, seconds), ours.pairs(32, seconds)))
        finally:
            ours.stop()
    return rows


def by_locks(scratch: Path, steps: tuple[int, ...], seconds: float) -> list[Held]:
    """Acquire increasing numbers of locks in one cluster, and measure after each step."""
    directory = scratch / "many-locks"
    directory.mkdir()
    ours = Ours(directory, flags=(f"--snapshot_entries={SNAPSHOT_ENTRIES}",))
    rows: list[Held] = []
    try:
        ours.start()
        leader = ours.lead()
        ours.pairs(32, min(seconds, 1.0))
        empty, held = ours.server(leader).rss_bytes(), 0
        for step in steps:
            run_with_uvloop(_hold(ours.http[leader], held, step))
            held = step
            rss = ours.server(leader).rss_bytes()
            alone, many = ours.pairs(1, seconds), ours.pairs(32, seconds)
            during, calm, took = _pauses(ours, leader)
            rows.append(
                Held(
                    locks=step,
                    bytes_a_lock=(rss - empty) / step,
                    pair_p50_ms=alone.p50_ms,
                    pairs_per_second=many.per_second,
                    snapshots_ms=took * 1000,
                    longest_ms=during * 1000,
                    calm_longest_ms=calm * 1000,
                )
            )
    finally:
        ours.stop()
    return rows


async def _hold(address: str, first: int, last: int) -> None:
    """Acquire the locks numbered from `first` to `last` in batches, and keep them."""
    connections = [await LeanClient.connect(address) for _ in range(CONNECTIONS)]
    starts = iter(range(first, last, LOCKS_A_REQUEST))

    async def work(connection: LeanClient, number: int) -> None:
        for start in starts:
            asks = ",".join(
                f'{{"lock_name":"held-{i}"}}'
                for i in range(start, min(last, start + LOCKS_A_REQUEST))
            )
            # Spread the locks over many clients, as in a large installation.
            body = f'{{"client_id":"holder-{start % 9973}","locks":[{asks}]}}'
            expect_ok(await connection.post(b"/acquire", body.encode()), "/acquire")

    await asyncio.gather(*(work(c, i) for i, c in enumerate(connections)))
    for connection in connections:
        connection.close()


async def _longest(address: str, until: Callable[[], bool]) -> float:
    """Return one client's slowest acquire or release, in seconds, until `until()` is true."""
    client = await LeanClient.connect(address)
    body, longest = b'{"lock_name":"probe","client_id":"probe"}', 0.0
    deadline, looked = time.perf_counter() + PATIENCE_S, 0.0
    while (now := time.perf_counter()) < deadline:
        if now - looked > 0.5:
            if until():
                break
            looked = time.perf_counter()
        for path in (b"/acquire", b"/release"):
            began = time.perf_counter()
            expect_ok(await client.post(path, body), "a probe")
            longest = max(longest, time.perf_counter() - began)
    client.close()
    return longest


def _snapshots(ours: Ours) -> list[int]:
    """Return the number of snapshots that each node has logged."""
    return [
        sum("snapshot at index" in line for line in (ours.scratch / f"node{i}.log").open())
        for i in range(ours.size)
    ]


def _pauses(ours: Ours, leader: int) -> tuple[float, float, float]:
    """Measure the pauses that snapshots cause.

    Returns:
        The slowest request while the nodes take snapshots, the slowest request afterwards, and the
        time until every node has taken a snapshot. All are in seconds.
    """
    before = _snapshots(ours)
    began = time.perf_counter()

    def all_took_one() -> bool:
        return all(now > then for now, then in zip(_snapshots(ours), before, strict=True))

    during = run_with_uvloop(_longest(ours.http[leader], all_took_one))
    took = time.perf_counter() - began
    calm_until = time.perf_counter() + min(took, CALM_S)
    calm = run_with_uvloop(_longest(ours.http[leader], lambda: time.perf_counter() > calm_until))
    return during, calm, took
