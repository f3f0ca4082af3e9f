"""A linearizability test of a real pair whose nodes are killed, paused and partitioned.

Set SOAK to a number of minutes for a longer run. A failing history is saved next to the nodes'
logs.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from pathlib import Path

import pytest

from store_support.cluster import eventually, http_get, make_pair, run_command
from testkit.checkers import linearizable
from testkit.cluster import Cluster, NoReply, Reply
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.history import History

pytestmark = [pytest.mark.cluster, pytest.mark.full]

DURATION_S = 60 * float(os.environ.get("SOAK", "0")) or 7.0
KEYS = ("x", "y", "z")


async def run_client(cluster: Cluster, history: History, name: str, deadline: float) -> None:
    """Send reads, unique writes and compare-and-set operations to the primary."""
    rng = random.Random(name)
    number = 0
    async with cluster.client(0) as http:
        while time.monotonic() < deadline:
            key = rng.choice(KEYS)
            if rng.random() < 0.4:
                operation = history.invoke(name, "read", key)
                reply = await http.get(f"/get?key={key}", timeout_s=4)
                if isinstance(reply, Reply) and reply.status == 200:
                    version = int(reply.headers["etag"].strip('"'))
                    observed = {"value": reply.json["value"], "version": version}
                    history.ok(operation, observed)
                elif isinstance(reply, Reply) and reply.status == 404:
                    history.ok(operation, None)
                else:
                    history.fail(operation)
                continue
            number += 1
            body: dict[str, object] = {"key": key, "value": f"{name}-{number}"}
            argument: object = body["value"]
            kind = "write"
            if rng.random() < 0.3:
                current = await http.get(f"/get?key={key}", timeout_s=4)
                if not (isinstance(current, Reply) and current.status in (200, 404)):
                    continue
                version = int(current.headers["etag"].strip('"')) if current.status == 200 else 0
                body["expected_version"] = version
                argument = {"expected_version": version, "value": body["value"]}
                kind = "cas"
            operation = history.invoke(name, kind, key, argument)
            reply = await http.post("/set", body, timeout_s=6)
            if isinstance(reply, Reply) and reply.status == 200:
                history.ok(operation, int(reply.headers["etag"].strip('"')))
            elif isinstance(reply, Reply) and reply.status == 409:
                history.ok(operation, False)
            elif isinstance(reply, NoReply):
                if reply.definite:
                    history.fail(operation)
                    await asyncio.sleep(0.02)
                else:
                    history.unknown(operation)
            elif reply.status == 503 and reply.json.get("definite") is True:
                history.fail(operation)
            else:
                history.unknown(operation)


async def inject_faults(cluster: Cluster, deadline: float) -> None:
    """Inject one fault at a time until the deadline, and let both nodes recover after each."""
    rng = random.Random(5)
    kinds = [
        "kill primary",
        "kill replica",
        "power cut",
        "pause replica",
        "pause primary",
        "cut link",
        "silent link",
    ]
    rng.shuffle(kinds)
    while time.monotonic() < deadline:
        for kind in kinds:
            if time.monotonic() >= deadline:
                return
            match kind:
                case "power cut":
                    cluster.power_cut()
                case "kill primary":
                    cluster.kill(0)
                case "kill replica":
                    cluster.kill(1)
                case "pause replica":
                    cluster.pause(1)
                case "cut link":
                    cluster.cut(0, 1)
                case "silent link":
                    cluster.blackhole(0, 1)
                case _:
                    cluster.pause(0)
            await asyncio.sleep(rng.uniform(0.05, 0.4))
            cluster.heal()
            for index in (0, 1):
                if kind.startswith("pause"):
                    cluster.resume(index)
                elif not cluster.nodes[index].running:
                    cluster.start(index)
            await asyncio.gather(*(cluster.ready(index) for index in (0, 1)))
            await asyncio.sleep(rng.uniform(0.1, 0.6))


@pytest.mark.timeout(120 * TIMEOUT_SCALE + 2 * DURATION_S)
async def test_history_is_linearizable_under_faults(tmp_path: Path) -> None:
    history = History()
    async with make_pair(tmp_path, proxied=True) as cluster:
        deadline = time.monotonic() + DURATION_S
        clients = [run_client(cluster, history, f"c{n}", deadline) for n in range(4)]
        await asyncio.gather(*clients, inject_faults(cluster, deadline))

        async def is_live() -> bool:
            async with cluster.client(0) as admin:
                return (await http_get(admin, "/status")).json["link"] == "live"

        await eventually(is_live)
        async with cluster.client(0) as admin, cluster.client(1) as replica:
            for key in KEYS:
                operation = history.invoke("last", "read", key)
                reply = await http_get(admin, f"/get?key={key}")
                observed = None  # On a slow machine, this key may never have been written.
                if reply.status != 404:
                    version = int(reply.headers["etag"].strip('"'))
                    observed = {"value": reply.json["value"], "version": version}
                history.ok(operation, observed)
                assert (await http_get(replica, f"/get?key={key}")).body == reply.body
        assert await cluster.terminate_all() == [0, 0]
    for name in ("nodeA", "nodeB"):
        verification = run_command(tmp_path, "audit", "verify", "--id", name)
        assert verification.returncode == 0, verification.stdout
    result = linearizable.check(history, linearizable.VersionedRegister())
    if result.valid is False:
        history.save(tmp_path / "failed.jsonl")
    result.require()
    assert sum(op.status == "ok" for op in history) > 50
