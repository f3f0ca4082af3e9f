"""Tests of real nodes with a full disk, which most of them simulate.

A marker file in the data directory controls the simulation. With `nearly_full`, free space is below
the reserve, the minimum that a node needs to accept new values. With `no_space`, commits fail.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from store_support.cluster import ADMIN, MAIN, Pair, http_get, http_request, set_value
from testkit.cluster import Cluster, HttpClient, NodeView, until
from testkit.cluster.disks import fill_file_system, small_file_system_or_skip

pytestmark = [pytest.mark.cluster, pytest.mark.full]

# Runs a node that sees 1 MiB of free space while the `nearly_full` marker exists. Otherwise it sees
# 128 MiB, which is just the reserve, so a replica declines to take over from a full primary.
NODE_SCRIPT = f"""
import sqlite3, sys
sys.path.insert(0, {str(MAIN.parent)!r})
from secure_store import server
from secure_store.storage.database import connection
from secure_store.storage.database import disk_reserve
from secure_store.vendor.nodekit.lifecycle.disk.space import Space
disk_reserve.CHECK_INTERVAL_S = 0
disk_reserve.measure_space = lambda path: Space(
    1 << 40, 1 << (20 if (path / "nearly_full").exists() else 27)
)
def commit(self, real=connection.Connection.commit):
    if self.path.with_name("no_space").exists():
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise error
    real(self)
connection.Connection.commit = commit
sys.exit(server.main(sys.argv[1:]))
"""


async def test_full_disk_rejects_new_values_and_recovers(tmp_path: Path) -> None:
    def argv(view: NodeView) -> list[str]:
        return [
            sys.executable,
            "-c",
            NODE_SCRIPT,
            "--id=a",
            f"--addr={view.bind()}",
            f"--peers={view.bind()}",
        ]

    cluster = Cluster(argv, 1, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN)
    body, idempotency_header = {"key": "a", "value": 1}, {"Idempotency-Key": "once"}
    async with cluster, cluster.client(0) as admin:
        assert (await http_request(admin, "POST", "/set", body, **idempotency_header)).status == 200
        (tmp_path / "data/a/nearly_full").touch()
        rejected = await set_value(admin, "a", 2)
        assert (rejected.status, rejected.json) == (503, {"error": "Disk full", "definite": True})
        assert (await http_get(admin, "/readyz")).json["reason"] == "Disk full"
        assert (await http_request(admin, "POST", "/set", body, **idempotency_header)).status == 200
        assert (await http_get(admin, "/get?key=a")).json == body
        assert (await http_request(admin, "POST", "/delete", {"key": "a"})).status == 200
        (tmp_path / "data/a/nearly_full").unlink()
        assert (await set_value(admin, "a", 3)).status == 200


async def test_both_nodes_survive_full_disk(tmp_path: Path) -> None:
    def argv(view: NodeView) -> list[str]:
        role_flags = ["--id=b"] if view.index else ["--id=a", f"--replica=https://{view.real(1)}"]
        return [
            sys.executable,
            "-c",
            NODE_SCRIPT,
            f"--addr={view.bind()}",
            "--replication=available",
            *role_flags,
        ]

    pair = Pair(argv, 2, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN)
    async with pair, pair.client(0) as primary, pair.client(1) as replica:

        async def wait_for_text(client: HttpClient, path: str, text: str) -> None:
            async def contains_text() -> bool:
                return text in str((await http_get(client, path)).json)

            await until(contains_text)

        assert (await set_value(primary, "old", "kept")).status == 200
        await wait_for_text(replica, "/get?key=old", "kept")
        for marker in ("nearly_full", "no_space"):
            (tmp_path / "data/b" / marker).touch()
            degraded_reply = await set_value(primary, marker, "caught up")
            assert (degraded_reply.status, degraded_reply.headers["x-replication"]) == (
                200,
                "degraded",
            )
            await wait_for_text(primary, "/status", "Disk full")
            await wait_for_text(replica, "/readyz", "Disk full")
            assert (await http_get(replica, "/get?key=old")).status == 503
            (tmp_path / "data/b" / marker).unlink()
            await wait_for_text(replica, f"/get?key={marker}", "caught up")
            await pair.wait_linked()

        (tmp_path / "data/a/no_space").touch()
        assert (await set_value(primary, "open", 1)).json["error"] == "Disk full"
        rejected = await http_request(primary, "POST", "/delete", {"key": "old"})
        assert rejected.json == {"error": "Disk full", "definite": True}
        (tmp_path / "data/a/no_space").unlink()
        await pair.ready(0)
        assert (await set_value(primary, "new", "taken")).status == 200
        await wait_for_text(replica, "/get?key=new", "taken")
        await wait_for_text(primary, "/get?key=old", "kept")
        assert await pair.terminate_all() == [0, 0]
    lines = (tmp_path / "data/b/audit/audit.log").read_text().splitlines()
    assert any('"peer/stream"' in line and '"status":101' in line for line in lines)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 32 MiB."""
    with small_file_system_or_skip(tmp_path / "data", 32 << 20) as directory:
        yield directory


@pytest.mark.parametrize("was_killed", [False, True])
async def test_start_on_full_disk_names_cause_and_remedy(
    tmp_path: Path, small_disk: Path, was_killed: bool
) -> None:
    command: list[str] = []

    def argv(view: NodeView) -> list[str]:
        command[:] = (
            sys.executable,
            str(MAIN),
            "--id=a",
            f"--addr={view.bind()}",
            f"--peers={view.bind()}",
        )
        return command

    cluster = Cluster(argv, 1, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN)
    async with cluster:
        async with cluster.client(0) as admin:
            assert (await set_value(admin, "a", 1)).status == 200
        if was_killed:
            cluster.kill(0)
        else:
            await cluster.terminate_all()
        fill_file_system(small_disk / "filler")
        refusal = await asyncio.to_thread(
            subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert refusal.returncode == 2
        assert "is full (0 KiB free): free at least 8 MiB" in refusal.stderr
        (small_disk / "filler").unlink()
        await cluster.start_all()
        async with cluster.client(0) as admin:
            assert (await http_get(admin, "/get?key=a")).json["value"] == 1


async def test_full_disk_of_one_audit_copy_causes_a_warning(
    tmp_path: Path, small_disk: Path
) -> None:
    copies = small_disk / "audit.log", tmp_path / "other" / "audit.log"

    def argv(view: NodeView) -> list[str]:
        flags = "--id=a", f"--addr={view.bind()}", f"--peers={view.bind()}", "--data_dir=node"
        return [sys.executable, str(MAIN), *flags, *(f"--audit_file={path}" for path in copies)]

    async with Cluster(argv, 1, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN) as one:
        fill_file_system(small_disk / "filler")
        for run in range(2):
            async with one.client(0) as admin:
                for number in range(40):  # More than the rest of the file's last page can hold.
                    assert (await set_value(admin, f"key-{run}-{number}", 1)).status == 200
                await one.nodes[0].wait_log(f"{copies[0]}: No space left on device")
                assert (await http_get(admin, "/readyz")).json["status"] == "ready"
                assert f"key-{run}-39" in str((await http_get(admin, "/audit?limit=999")).json)
            assert await one.terminate_all() == [0]
            if run:
                (small_disk / "filler").unlink()
            await one.start_all()
        assert await one.terminate_all() == [0]
    assert copies[0].read_bytes() == copies[1].read_bytes()
