"""Scaling measurements for the number of nodes and the number of held locks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import import_paths  # noqa: F401
from contender import expect_ok
from load import Sample
from lock_cluster import LockManager

from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

LOCKS_PER_REQUEST = 64
CONNECTIONS = 16
SNAPSHOT_ENTRIES = 1500
SNAPSHOT_TIMEOUT_S = 60.0
MAX_BASELINE_S = 5.0


@dataclass(frozen=True, slots=True)
class HeldLocksResult:
    """The measurements for one number of held locks."""

    locks: int
    bytes_per_lock: float  # Growth of the leader's resident memory.
    pair_p50_ms: float  # Latency of an acquire and release pair, with one client.
    pairs_per_second: float  # With 32 clients.
    snapshots_ms: float  # Time until every node has taken a snapshot under one client's load.
    slowest_ms: float  # That client's slowest request during this time.
    baseline_slowest_ms: float  # Its slowest request in a comparable period afterwards.


def measure_cluster_sizes(
    work_dir: Path, sizes: tuple[int, ...], seconds: float
) -> list[tuple[int, Sample, Sample]]:
    """Return the cluster size and the samples for 1 and 32 clients, for each size."""
    rows = []
    for size in sizes:
        directory = work_dir / f"{size}-nodes"
        directory.mkdir()
        cluster = LockManager(directory, size)
        try:
            cluster.start()
            rows.append(
                (size, cluster.measure_pairs(1, seconds), cluster.measure_pairs(32, seconds))
            )
        finally:
            cluster.stop()
    return rows


def measure_held_locks(
    work_dir: Path, steps: tuple[int, ...], seconds: float
) -> list[HeldLocksResult]:
    """Acquire increasing numbers of locks in one cluster, and measure after each step."""
    directory = work_dir / "many-locks"
    directory.mkdir()
    cluster = LockManager(directory, flags=(f"--snapshot_entries={SNAPSHOT_ENTRIES}",))
    rows: list[HeldLocksResult] = []
    try:
        cluster.start()
        leader = cluster.wait_for_leader()
        cluster.measure_pairs(32, min(seconds, 1.0))
        empty_rss, held = cluster.server(leader).rss_bytes(), 0
        for step in steps:
            run_with_uvloop(_acquire_locks(cluster.http_addresses[leader], held, step))
            held = step
            rss = cluster.server(leader).rss_bytes()
            single_client, many_clients = (
                cluster.measure_pairs(1, seconds),
                cluster.measure_pairs(32, seconds),
            )
            slowest_s, baseline_slowest_s, duration_s = _measure_snapshot_pauses(cluster, leader)
            rows.append(
                HeldLocksResult(
                    locks=step,
                    bytes_per_lock=(rss - empty_rss) / step,
                    pair_p50_ms=single_client.p50_ms,
                    pairs_per_second=many_clients.per_second,
                    snapshots_ms=duration_s * 1000,
                    slowest_ms=slowest_s * 1000,
                    baseline_slowest_ms=baseline_slowest_s * 1000,
                )
            )
    finally:
        cluster.stop()
    return rows


async def _acquire_locks(address: str, first: int, last: int) -> None:
    """Acquire the locks numbered from `first` to `last` in batches, and keep them."""
    connections = [await LeanClient.connect(address) for _ in range(CONNECTIONS)]
    starts = iter(range(first, last, LOCKS_PER_REQUEST))

    async def acquire_batches(connection: LeanClient) -> None:
        for start in starts:
            locks = ",".join(
                f'{{"lock_name":"held-{i}"}}'
                for i in range(start, min(last, start + LOCKS_PER_REQUEST))
            )
            # Spread the locks over many clients, as in a large installation.
            body = f'{{"client_id":"holder-{start % 9973}","locks":[{locks}]}}'
            expect_ok(await connection.post(b"/acquire", body.encode()), "/acquire")

    await asyncio.gather(*map(acquire_batches, connections))
    for connection in connections:
        connection.close()


async def _measure_slowest_request(address: str, until: Callable[[], bool]) -> float:
    """Return one client's slowest acquire or release, in seconds, until `until()` is true."""
    client = await LeanClient.connect(address)
    body, slowest_s = b'{"lock_name":"probe","client_id":"probe"}', 0.0
    deadline, last_check = time.perf_counter() + SNAPSHOT_TIMEOUT_S, 0.0
    while (now := time.perf_counter()) < deadline:
        if now - last_check > 0.5:
            if until():
                break
            last_check = time.perf_counter()
        for path in (b"/acquire", b"/release"):
            start = time.perf_counter()
            expect_ok(await client.post(path, body), "the probe lock")
            slowest_s = max(slowest_s, time.perf_counter() - start)
    client.close()
    return slowest_s


def _count_snapshots(cluster: LockManager) -> list[int]:
    """Return the number of snapshots that each node has logged."""
    return [
        sum("snapshot at index" in line for line in (cluster.work_dir / f"node{i}.log").open())
        for i in range(cluster.size)
    ]


def _measure_snapshot_pauses(cluster: LockManager, leader: int) -> tuple[float, float, float]:
    """Measure the pauses that snapshots cause.

    Returns:
        The slowest request while the nodes take snapshots, the slowest request afterwards, and the
        time until every node has taken a snapshot. All are in seconds.
    """
    before = _count_snapshots(cluster)
    start = time.perf_counter()

    def all_nodes_took_snapshot() -> bool:
        return all(now > then for now, then in zip(_count_snapshots(cluster), before, strict=True))

    slowest_s = run_with_uvloop(
        _measure_slowest_request(cluster.http_addresses[leader], all_nodes_took_snapshot)
    )
    duration_s = time.perf_counter() - start
    baseline_end = time.perf_counter() + min(duration_s, MAX_BASELINE_S)
    baseline_slowest_s = run_with_uvloop(
        _measure_slowest_request(
            cluster.http_addresses[leader], lambda: time.perf_counter() > baseline_end
        )
    )
    return slowest_s, baseline_slowest_s, duration_s
