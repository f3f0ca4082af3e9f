"""The documented restore, on a pair from `init` that follows the production checklist."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from store_support.cluster import http_get, http_request, run_command
from store_support.initialized_pair import initialized_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]

KEY_FLAG = "--master_key_file=master.key"


def audit_flags(name: str) -> list[str]:
    return [f"--audit_file=data/{name}/audit/audit.log", "--audit_file=second/audit.log"]


async def test_restore_starts_new_audit_logs_and_keeps_the_old_ones(tmp_path: Path) -> None:
    with initialized_pair(tmp_path, {name: audit_flags(name) for name in "ab"}) as pair:

        def run(name: str, *arguments: str) -> None:
            result = run_command(pair.root / name, *arguments)
            assert result.returncode == 0, result.stdout + result.stderr

        async def stop_all() -> None:
            for process in pair.processes.values():
                await asyncio.to_thread(process.stop_or_kill)
                assert process.returncode == 0

        await pair.wait_failover_ready()
        async with pair.client("a") as client:
            await http_request(client, "POST", "/set", {"key": "k", "value": 1})
        run("a", "backup", "--id=a", KEY_FLAG, "--out=backup")
        await stop_all()
        old_logs = {name: (pair.root / name / "second/audit.log").read_bytes() for name in "ab"}

        for name in pair.processes:
            (pair.root / name / "data").rename(pair.root / name / "old")
        run("a", "restore", "--id=a", KEY_FLAG, "--from=backup")
        run("b", "doctor", "--data_dir=data/b", "--prepare=b")
        run("witness", "doctor", "--data_dir=data/witness", "--prepare=.witness")
        for process in pair.processes.values():
            process.argv.append("--require_prepared_dir")
            process.start()
        await pair.wait_failover_ready()
        async with pair.client("b") as client:
            assert (await http_get(client, "/get?key=k")).json["value"] == 1
        await stop_all()

        for name, old_log in old_logs.items():
            run(name, "doctor", f"--id={name}", KEY_FLAG, "--cert=node.crt", *audit_flags(name))
            moved = "second/damaged-1/audit.log"
            assert (pair.root / name / moved).read_bytes() == old_log
            run(
                name, "audit", "verify", f"--data_dir=old/{name}", KEY_FLAG, f"--audit_file={moved}"
            )
