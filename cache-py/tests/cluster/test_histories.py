"""Linearizability of per-key histories on real processes under faults.

`SOAK=1` enables a soak test that injects random combinations of faults for `SOAK_MINUTES` (default
10). It runs three processes under up to three simultaneous faults. `SOAK_FLAGS` sets further flags
of the nodes.
"""

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from cache_support.load import (
    FAULT_DURATION_S,
    FAULTS,
    Fault,
    Load,
    cut_one_way,
    isolated,
    kill_and_restart_all,
    killed,
    paused,
    running_load,
    silent_one_way,
)
from cache_support.processes import argv, wait_connected
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]
REQUESTS_DURING_FAULT, REQUESTS_AFTER_FAULT = 20, 120


async def inject(cluster: Cluster, load: Load, faults: Iterable[Fault]) -> None:
    """Apply all `faults` under load for longer than a lease, and then let the cluster recover."""
    async with AsyncExitStack() as stack:
        for fault in faults:
            await stack.enter_async_context(fault)
        await load.wait_for_requests(REQUESTS_DURING_FAULT)
        await asyncio.sleep(FAULT_DURATION_S)
    await wait_connected(cluster)
    await load.wait_for_requests(REQUESTS_AFTER_FAULT)


async def test_histories_are_linearizable_under_faults(tmp_path: Path) -> None:
    async with Cluster(argv(), 3, root=tmp_path, proxied=("http",)) as cluster:
        await wait_connected(cluster)
        async with running_load(cluster, 0) as load:
            await load.wait_for_requests(REQUESTS_AFTER_FAULT)
            await inject(cluster, load, [cut_one_way(cluster, 2), paused(cluster, 1)])
            await inject(cluster, load, [killed(cluster, 0), silent_one_way(cluster, 1)])
            await kill_and_restart_all(cluster)
            await load.wait_for_requests(REQUESTS_AFTER_FAULT)
            await inject(cluster, load, [isolated(cluster, 2)])
        kinds = Counter(f"{op.kind} {op.status}" for op in load.recorder.history)
        print(f"{len(load.recorder.history)} calls, {load.retry_count} retries", dict(kinds))


@pytest.mark.skipif(not os.environ.get("SOAK"), reason="set SOAK=1 to run the soak test")
@pytest.mark.timeout(0)
async def test_soak(tmp_path: Path) -> None:
    """Check one history per seed on the same cluster, with up to three faults at a time."""
    deadline_s = time.monotonic() + 60 * float(os.environ.get("SOAK_MINUTES", "10"))
    seed = int(os.environ.get("SOAK_SEED", "0"))
    flags = os.environ.get("SOAK_FLAGS", "").split()
    async with Cluster(argv(*flags), 3, root=tmp_path, proxied=("http",)) as cluster:
        await wait_connected(cluster)
        call_count = 0
        while not call_count or time.monotonic() < deadline_s:
            rng, fault_counts, undecided = random.Random(seed), Counter[str](), list[str]()
            async with running_load(cluster, seed, on_undecided=undecided.append) as load:
                for _ in range(5):
                    chosen = rng.sample(FAULTS, rng.choice((1, 1, 2, 2, 3)))
                    fault_counts.update(fault.__name__ for fault in chosen)
                    # Enter pauses last, so that they end first. Ending a kill or restart waits for
                    # all nodes to be ready, which a paused node would prevent.
                    chosen.sort(key=lambda fault: fault is paused)
                    nodes = rng.sample(range(3), len(chosen))
                    targets = zip(chosen, nodes, strict=True)
                    await inject(cluster, load, [fault(cluster, node) for fault, node in targets])
                    if rng.random() < 0.2:
                        await kill_and_restart_all(cluster)
                        fault_counts["kill_all"] += 1
            history = load.recorder.history
            call_count += len(history)
            kinds = dict(Counter(str(operation.status) for operation in history))
            print(
                f"seed {seed}: {len(history)} calls, {kinds}, {load.retry_count} retries, "
                f"{dict(fault_counts)}: {undecided or 'linearizable'}",
                flush=True,
            )
            seed += 1
        print(f"{call_count} calls")
