"""A lesson on what coherence guarantees."""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from mesi_cache.blocking import CacheClient
from testkit.lessons.narration import explain, show, show_table, step, temporary_cluster

RUNS = 150
MAX_START_DELAY_S = 0.01
OUTCOMES = {
    (0, 1): "Ann finished before Bob wrote",
    (1, 0): "Bob finished before Ann wrote",
    (1, 1): "both wrote before either read",
    (0, 0): "a stale read: no order of the four steps gives this",
}


def _write_then_read(client: CacheClient, own_key: str, other_key: str) -> int:
    time.sleep(random.uniform(0, MAX_START_DELAY_S))
    client.set(own_key, 1)
    return int(client.get(other_key))


def run_litmus_test() -> None:
    """Run the store buffering test on a real cluster, and count its outcomes."""
    explain(
        "A litmus test is a tiny concurrent program with one outcome that must never occur. This "
        "one is called store buffering. x and y start at 0, and Ann and Bob use different nodes:"
    )
    show("Ann: write x = 1, then read y", "Bob: write y = 1, then read x")
    step(f"Each node caches the key that its user will read. The program now runs {RUNS} times.")
    counts: Counter[tuple[int, int]] = Counter()
    with (
        temporary_cluster("cache") as (cluster, _),
        CacheClient(cluster.urls[0], route_to_home=False) as ann,
        CacheClient(cluster.urls[1], route_to_home=False) as bob,
        ThreadPoolExecutor(2) as pool,
    ):
        for run in range(RUNS):
            x, y = f"x{run}", f"y{run}"
            ann.set_many({x: 0, y: 0})
            # Each node gets a cached copy, which the other user's write must invalidate.
            ann.get(y)
            bob.get(x)
            read_by_ann, read_by_bob = pool.map(_write_then_read, (ann, bob), (x, y), (y, x))
            counts[read_by_ann, read_by_bob] += 1
    show_table(
        ("Ann reads y", "Bob reads x", "runs", "explanation"),
        [(*outcome, counts[outcome], meaning) for outcome, meaning in OUTCOMES.items()],
    )
    explain(
        "A write returns only after all other copies are invalid, so at least one of the two must "
        "see the other's write. An x86 processor allows the last outcome, as it buffers writes."
    )
