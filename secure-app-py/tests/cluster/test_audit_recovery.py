"""The audit log of a real node after the loss of a copy, or of the data directory."""

import shutil
from pathlib import Path

import pytest

from store_support.cluster import make_pair, run_command, set_value
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_node_serves_its_whole_log_from_the_second_copy(tmp_path: Path) -> None:
    (tmp_path / "broken").touch()
    cluster = make_pair(tmp_path)
    cluster.prepare()
    cluster.nodes[0].argv += ["--audit_file=broken/audit.log", "--audit_file=good/audit.log"]
    try:
        await cluster.start_all()
        async with cluster.client(0) as admin:
            await cluster.nodes[0].wait_log("A copy of the audit log is not being written")
            reply = await admin.get("/readyz")
            assert (reply.status, "broken" in str(reply.json["warnings"])) == (200, True)
            assert (await set_value(admin, "needle", 1)).status == 200

            async def is_listed() -> bool:
                return "needle" in str((await admin.get("/audit")).json)

            await until(is_listed)
    finally:
        cluster.close()


async def test_backup_verifies_the_log_of_a_lost_directory(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        assert (await set_value(admin, "k", 1)).status == 200
        assert await cluster.terminate_all() == [0, 0]
    assert run_command(tmp_path, "backup", "--id=nodeA", "--out=backup").returncode == 0
    for name in ("master.key", "audit"):
        (tmp_path / "data/nodeA" / name).rename(tmp_path / name)
    shutil.rmtree(tmp_path / "data/nodeA")
    key = "--master_key_file=master.key"
    assert run_command(tmp_path, "restore", "--id=nodeA", "--from=backup", key).returncode == 0
    verify = "audit", "verify", "--audit_file=audit/audit.log", key
    result = run_command(tmp_path, *verify, "--id=nodeA")
    assert (result.returncode, "other keys" in result.stdout) == (17, True)
    assert run_command(tmp_path, *verify, "--backup=backup").stdout.startswith("ok: ")
    log = tmp_path / "audit/audit.log"
    log.write_bytes(log.read_bytes().replace(b"nodeA", b"nodeX", 1))
    assert run_command(tmp_path, *verify, "--backup=backup").returncode == 10


async def test_edit_of_every_entry_has_an_exit_code_of_tampering(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        assert (await set_value(admin, "k", 1)).status == 200
        assert await cluster.terminate_all() == [0, 0]
    log = tmp_path / "data/nodeA/audit/audit.log"
    log.write_bytes(log.read_bytes().replace(b"nodeA", b"nodeX"))
    verify = "audit", "verify", "--id=nodeA"
    assert run_command(tmp_path, *verify).returncode == 10
    result = run_command(tmp_path, *verify, f"--audit_file={log}")
    assert (result.returncode, "forged" in result.stdout) == (17, True)
