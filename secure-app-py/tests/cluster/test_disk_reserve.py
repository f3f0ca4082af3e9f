"""A real node whose disk seems nearly full while a file `full` exists."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from testkit.cluster import Cluster, NodeView
from testkit.sim.loading import load

pytestmark = pytest.mark.cluster

kit = load(str(Path(__file__).with_name("pair.py")))
NODE = f"""
import os, sys
sys.path.insert(0, {str(kit.MAIN.parent)!r})
from secure_store import cli
from secure_store.storage import space
space.LOOK_S = 0
space.disk_usage = lambda _: (1 << 40, 0, 1 << (20 if os.path.exists("full") else 30))
sys.exit(cli.main(sys.argv[1:]))
"""


async def test_a_full_disk_refuses_new_values_and_recovers(tmp_path: Path) -> None:
    def argv(view: NodeView) -> list[str]:
        return [sys.executable, "-c", NODE, "--id=a", f"--addr={view.bind()}"]

    cluster = Cluster(argv, 1, root=tmp_path, cwd=tmp_path, scheme="https", headers=kit.ADMIN)
    body, once = {"key": "a", "value": 1}, {"Idempotency-Key": "once"}
    async with cluster, cluster.client(0) as admin:
        assert (await kit.call(admin, "POST", "/set", body, **once)).status == 200
        (tmp_path / "full").touch()
        refused = await kit.set_value(admin, "a", 2)
        assert (refused.status, refused.json) == (503, {"error": "Disk full", "definite": True})
        assert (await kit.get(admin, "/readyz")).json["reason"] == "Disk full"
        assert (await kit.call(admin, "POST", "/set", body, **once)).status == 200
        assert (await kit.get(admin, "/get?key=a")).json == body
        assert (await kit.call(admin, "POST", "/delete", {"key": "a"})).status == 200
        (tmp_path / "full").unlink()
        assert (await kit.set_value(admin, "a", 3)).status == 200
