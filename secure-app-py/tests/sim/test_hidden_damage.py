"""Damage that no checksum reveals: older content, lost rows, and deleted or replaced files."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from secure_store.node import disk_monitor
from store_support.simulated_host import Host
from store_support.simulated_pair import Reply, SimulatedPair, simulate
from testkit.damage import sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

KEYS = [f"k{number}" for number in range(5)]


async def write_keys(pair: SimulatedPair, value: str) -> None:
    """Write all keys, and wait until the tables contain them."""
    for key in KEYS:
        await pair.until_written(pair.a, key, value)
    await asyncio.sleep(0.6)


async def check_keys(pair: SimulatedPair, value: str, *nodes: Host) -> None:
    for node in nodes or pair.nodes:
        assert [await pair.read(node, key) for key in KEYS] == [value] * len(KEYS)


# Rows that change under a running node

ROW_DAMAGE = {
    "flipped name": "UPDATE keys SET key = 'j3' WHERE key = 'k3'",
    "older key": "REPLACE INTO keys SELECT * FROM older.keys WHERE key = 'k3'",
    "older value": "REPLACE INTO vals SELECT * FROM older.vals WHERE key = 'k3'",
    "lost value": "DELETE FROM vals WHERE key = 'k3'",
}
FINDERS: dict[str, Callable[[SimulatedPair, Host], Awaitable[Reply]]] = {
    "read": lambda pair, node: pair.get(node, "/get?key=k3"),
    "list": lambda pair, node: pair.get(node, "/list?prefix=k"),
    "write": lambda pair, node: pair.set(node, "k3", "lost"),
}
ROW_CASES = [
    *product(["a"], ["flipped name"], FINDERS),
    *product(["a"], ["older key", "older value", "lost value"], ["read"]),
    *sample_matrix(list(product(["a", "b"], ROW_DAMAGE, ["read", "scan"])), 4),
]


@pytest.mark.parametrize(("name", "damage", "finder"), dict.fromkeys(ROW_CASES))
def test_running_node_detects_wrong_row(
    tmp_path: Path, name: str, damage: str, finder: str
) -> None:
    async def script(pair: SimulatedPair) -> None:
        node: Host = getattr(pair, name)
        pair.expected_errors.append("store.db is damaged")
        await pair.start()
        await write_keys(pair, "old")
        with closing(sqlite3.connect(node.directory / "store.db", isolation_level=None)) as db:
            db.execute("VACUUM INTO ?", (str(tmp_path / "older.db"),))
            # The new value then has the same version number as the old one.
            await pair.request(pair.a, "POST", "/destroy", {"key": "k3"})
            await write_keys(pair, "new")
            db.execute("ATTACH ? AS older", (str(tmp_path / "older.db"),))
            db.execute(ROW_DAMAGE[damage])
        if finder != "scan":
            assert (await FINDERS[finder](pair, node)).status == 503
        await pair.until(lambda: node.has_logged("repaired: "), 5)
        assert await pair.until_ready() is pair.other(node)
        await check_keys(pair, "new")
        assert not pair.other(node).has_logged("is damaged: ")

    with mock.patch.object(disk_monitor, "SCAN_INTERVAL_S", 2 if finder == "scan" else 60):
        simulate(tmp_path, Random(1), script)
