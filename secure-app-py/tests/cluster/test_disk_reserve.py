"""Tests of real nodes with a simulated full disk.

A marker file in the data directory controls the simulation. With `nearly_full`, free space is below
the reserve. With `no_space`, commits fail.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from store_support.cluster import ADMIN, MAIN, Pair, eventually, http_get, http_request, set_value
from testkit.cluster import Cluster, HttpClient, NodeView

pytestmark = pytest.mark.cluster

NODE = f"""
import sqlite3, sys
sys.path.insert(0, {str(MAIN.parent)!r})
from secure_store import cli
from secure_store.storage import connection, space
space.LOOK_S = 0
space.disk_usage = lambda at: (1 << 40, 0, 1 << (20 if (at / "full").exists() else 30))
def commit(self, real=connection.Connection.commit):
    if self.path.with_name("brimful").exists():
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise error
    real(self)
connection.Connection.commit = commit
sys.exit(cli.main(sys.argv[1:]))
"""


async def test_a_full_disk_refuses_new_values_and_recovers(tmp_path: Path) -> None:
    def argv(view: NodeView) -> list[str]:
        return [sys.executable, "-c", NODE, "--id=a", f"--addr={view.bind()}"]

    cluster = Cluster(argv, 1, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN)
    body, once = {"key": "a", "value": 1}, {"Idempotency-Key": "once"}
    async with cluster, cluster.client(0) as admin:
        assert (await http_request(admin, "POST", "/set", body, **once)).status == 200
        (tmp_path / "data/a/full").touch()
        refused = await set_value(admin, "a", 2)
        assert (refused.status, refused.json) == (503, {"error": "Disk full", "definite": True})
        assert (await http_get(admin, "/readyz")).json["reason"] == "Disk full"
        assert (await http_request(admin, "POST", "/set", body, **once)).status == 200
        assert (await http_get(admin, "/get?key=a")).json == body
        assert (await http_request(admin, "POST", "/delete", {"key": "a"})).status == 200
        (tmp_path / "data/a/full").unlink()
        assert (await set_value(admin, "a", 3)).status == 200


async def test_either_node_of_a_pair_outlives_a_full_disk(tmp_path: Path) -> None:
    def argv(view: NodeView) -> list[str]:
        own = ["--id=b"] if view.index else ["--id=a", f"--replica=https://{view.real(1)}"]
        return [sys.executable, "-c", NODE, f"--addr={view.bind()}", *own]

    pair = Pair(argv, 2, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN)
    async with pair, pair.client(0) as primary, pair.client(1) as replica:

        async def says(client: HttpClient, path: str, text: str) -> None:
            async def is_said() -> bool:
                return text in str((await http_get(client, path)).json)

            await eventually(is_said)

        assert (await set_value(primary, "old", "kept")).status == 200
        await says(replica, "/get?key=old", "kept")
        for how in ("full", "brimful"):
            (tmp_path / "data/b" / how).touch()
            alone = await set_value(primary, how, "caught up")
            assert (alone.status, alone.headers["x-replication"]) == (200, "degraded")
            await says(primary, "/status", "Disk full")
            await says(replica, "/readyz", "Disk full")
            await says(replica, "/get?key=old", "kept")
            (tmp_path / "data/b" / how).unlink()
            await says(replica, f"/get?key={how}", "caught up")
            await pair.linked()

        (tmp_path / "data/a/brimful").touch()
        assert (await set_value(primary, "open", 1)).json["error"] == "Disk full"
        refused = await http_request(primary, "POST", "/delete", {"key": "old"})
        assert refused.json == {"error": "Disk full", "definite": True}
        (tmp_path / "data/a/brimful").unlink()
        await pair.ready(0)
        assert (await set_value(primary, "new", "taken")).status == 200
        await says(replica, "/get?key=new", "taken")
        await says(primary, "/get?key=old", "kept")
        assert await pair.terminate_all() == [0, 0]
    lines = (tmp_path / "data/b/audit/audit.log").read_text().splitlines()
    assert any('"peer/stream"' in line and '"status":101' in line for line in lines)
