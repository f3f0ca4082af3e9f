"""Tests of automatic failover with real nodes and a real witness."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from store_support.cluster import (
    eventually,
    http_get,
    http_request,
    remove_tree,
    set_value,
)
from store_support.witnessed_pair import WITNESS, WitnessedPair, make_witnessed_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def read(pair: WitnessedPair, index: int, key: str) -> object:
    async with pair.client(index) as client:
        return (await http_get(client, f"/get?key={key}")).json["value"]


async def test_replica_takes_over_and_old_primary_rejoins(tmp_path: Path) -> None:
    pair = make_witnessed_pair(tmp_path)
    async with pair:
        await pair.wait_write(0, "before", 1)
        pair.pause(0)
        await pair.wait_write(1, "during", 2)
        assert await read(pair, 1, "before") == 1

        pair.resume(0)
        async with pair.client(0, {"X-Read-From": "primary"}) as old_primary:
            assert (await http_get(old_primary, "/get?key=during")).status in (421, 503)
        assert await pair.wait_failover_ready() == 1
        assert await read(pair, 0, "during") == 2

        # The new primary loses its disk, and restarts with its original flags.
        pair.kill(1)
        remove_tree(pair.views[1].data_dir)
        await pair.wait_write(0, "after", 3)
        pair.start(1)
        assert await pair.wait_failover_ready() == 0
        assert [await read(pair, 1, key) for key in ("before", "during", "after")] == [1, 2, 3]


async def test_wiped_first_node_joins_instead_of_starting_cluster(tmp_path: Path) -> None:
    pair = make_witnessed_pair(tmp_path)
    async with pair:
        await pair.wait_write(0, "k", 1)
        pair.kill(0)
        remove_tree(pair.views[0].data_dir)
        pair.start(0)  # It still has --replica.
        assert await pair.wait_failover_ready() == 1
        assert await read(pair, 0, "k") == 1


async def test_replica_that_missed_writes_never_takes_over(tmp_path: Path) -> None:
    pair = make_witnessed_pair(tmp_path)
    async with pair, pair.client(1) as replica:
        pair.kill(1)
        await pair.wait_write(0, "k", "only on the primary")
        pair.kill(0)
        pair.start(1)
        # The replica may have been killed before it applied any record. It is then not ready until
        # it reaches a primary.
        await pair.nodes[1].wait_url(pair.url(1, "/healthz"), tls=pair.tls)
        promotion = await http_request(replica, "POST", "/admin/promote", {})
        assert promotion.status == 409
        assert (await pair.status(1))["role"] == "replica"

        pair.start(0)
        assert await pair.wait_failover_ready() == 0
        assert await read(pair, 1, "k") == "only on the primary"


async def test_planned_switches_and_lost_witness(tmp_path: Path) -> None:
    pair = make_witnessed_pair(tmp_path)
    async with pair, pair.client(0) as first, pair.client(1) as second:
        assert (await http_request(second, "POST", "/admin/promote", {})).status == 200
        assert await pair.wait_failover_ready() == 1

        pair.kill(WITNESS)
        remove_tree(pair.views[WITNESS].data_dir)
        await pair.nodes[1].wait_log("failover_unready: cannot reach the witness")
        assert "x-replication" not in (await set_value(second, "k", 1)).headers

        pair.start(WITNESS)
        await pair.wait_failover_ready()
        assert await pair.nodes[1].terminate() == 0
        await pair.wait_write(0, "other", 2)
        assert (await http_get(first, "/get?key=k")).json["value"] == 1
        record = json.loads((pair.views[WITNESS].data_dir / "witness.json").read_text())
        assert (record["epoch"], record["primary_id"]) == (3, "nodeA")


async def test_primary_without_replica_and_witness_stops_until_forced(tmp_path: Path) -> None:
    pair = make_witnessed_pair(tmp_path)
    async with pair, pair.client(0) as primary:
        await pair.wait_write(0, "k", 1)
        pair.kill(WITNESS)
        pair.kill(1)

        async def rejects_reads() -> bool:
            return (await http_get(primary, "/get?key=k")).status == 503

        await eventually(rejects_reads)
        write = await set_value(primary, "k", 2)
        assert (write.status, write.json["definite"]) == (503, True)
        assert (await http_get(primary, "/readyz")).status == 503
        assert (await http_get(primary, "/get?key=k", **{"X-Read-From": "any"})).status == 200

        promotion = await http_request(primary, "POST", "/admin/promote", {"force": True})
        assert promotion.status == 200
        await pair.wait_write(0, "k", 3)


async def test_witness_can_be_removed(tmp_path: Path) -> None:
    pair = make_witnessed_pair(tmp_path)
    async with pair:
        pair.power_cut()
        for index in (0, 1):
            node = pair.nodes[index]
            node.argv = [argument for argument in node.argv if "--witness" not in argument]
        pair.start(0)
        pair.start(1)
        statuses = []

        async def is_linked() -> bool:
            statuses[:] = [await pair.status(index) for index in (0, 1)]
            return any(status.get("link") == "live" for status in statuses)

        await eventually(is_linked)
        primary = [status.get("role") for status in statuses].index("primary")
        await pair.nodes[primary].wait_log("the pair's witness is now none")
        pair.kill(1 - primary)
        await pair.wait_write(primary, "k", 1)
