"""A linearizability test of a pair with a witness, on a real network that silently drops packets.

Set SOAK to a number of minutes for a longer run. A failing history is saved next to the nodes'
logs.
"""

import asyncio
import itertools
import os
import random
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from store_support.witnessed_pair import WITNESS, WitnessedPair, make_witnessed_pair
from testkit.checkers import linearizable
from testkit.cluster import HttpClient, Reply, namespaces_unavailable
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.history import History

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(namespaces_unavailable() is not None, reason=str(namespaces_unavailable())),
]

SOAK_S = 60 * float(os.environ.get("SOAK", "0"))
KEYS = ("x", "y", "z")

# Each fault receives the cluster and the primary's index. The flag tells whether the replica must
# take over.
FAULTS: list[tuple[Callable[[WitnessedPair, int], None], bool]] = [
    (lambda pair, primary: pair.blackhole(primary), True),
    (lambda pair, primary: pair.partition({1 - primary, WITNESS}, silent=True), True),
    (lambda pair, primary: pair.blackhole(primary, 1 - primary), False),
    (lambda pair, primary: pair.blackhole(primary, one_way=True), True),
    (lambda pair, primary: pair.blackhole(WITNESS), False),
]


async def read(http: HttpClient, history: History, name: str, key: str) -> None:
    operation = history.invoke(name, "read", key)
    reply = await http.get(f"/get?key={key}", timeout_s=1)
    if isinstance(reply, Reply) and reply.status == 200:
        version = int(reply.headers["etag"].strip('"'))
        history.ok(operation, {"value": reply.json["value"], "version": version})
    elif isinstance(reply, Reply) and reply.status == 404:
        history.ok(operation, None)
    else:
        history.fail(operation)


async def write(http: HttpClient, history: History, name: str, key: str, value: str) -> None:
    operation = history.invoke(name, "write", key, value)
    reply = await http.post("/set", {"key": key, "value": value}, timeout_s=2)
    if isinstance(reply, Reply) and reply.status == 200:
        history.ok(operation, int(reply.headers["etag"].strip('"')))
    elif reply.definite:
        history.fail(operation)
    else:
        history.unknown(operation)


async def run_client(
    pair: WitnessedPair, index: int, role: str, history: History, stop: asyncio.Event
) -> None:
    """Keep using one node whatever its role is, as a client that missed the failover would."""
    name = f"{role}{index}"
    rng = random.Random(name)
    headers = {"X-Read-From": "primary", "X-Forward": str(role == "forwarded").lower()}
    async with pair.client(index, headers) as http:
        for number in itertools.count():
            if stop.is_set():
                return
            key = rng.choice(KEYS)
            if role == "reader" or rng.random() < 0.4:
                await read(http, history, name, key)
            else:
                await write(http, history, name, key, f"{name}-{number}")
            await asyncio.sleep(0.03)


@pytest.mark.timeout(180 * TIMEOUT_SCALE + 2 * SOAK_S)
async def test_history_is_linearizable_across_failovers(tmp_path: Path) -> None:
    history, stop = History(), asyncio.Event()
    pair = make_witnessed_pair(tmp_path, namespaces=True)
    async with pair, asyncio.TaskGroup() as clients:
        for index, role in itertools.product((0, 1), ("reader", "direct", "forwarded")):
            clients.create_task(run_client(pair, index, role, history, stop))
        deadline = time.monotonic() + SOAK_S
        for count, (inject, fails_over) in enumerate(itertools.cycle(FAULTS)):
            primary = await pair.wait_failover_ready()
            if count >= len(FAULTS) and time.monotonic() >= deadline:
                break
            inject(pair, primary)
            await pair.wait_write(1 - primary if fails_over else primary, "probe", count)
            await asyncio.sleep(0.5)  # Let the clients of both nodes add to the history.
            pair.heal()
        stop.set()
        async with pair.client(primary) as http:
            for key in KEYS:
                await read(http, history, "last", key)
    result = linearizable.check(history, linearizable.VersionedRegister())
    if not result.valid:
        history.save(tmp_path / "failed.jsonl")
    assert result.valid, result
