"""Tests of peer address discovery and of how a disconnection is reported."""

from __future__ import annotations

from pathlib import Path

import pytest

from store_support.cluster import (
    eventually,
    http_get,
    http_request,
    make_pair,
    run_command,
    set_value,
)

pytestmark = pytest.mark.cluster


async def test_promotion_works_with_wildcard_addresses(tmp_path: Path) -> None:
    """A node on `0.0.0.0` does not know its own address, so its peer uses the connection's."""
    created = run_command(tmp_path, "token", "bootstrap", "tokens.json")
    for args in (["cert"], ["key", "make", "m.key"]):
        run_command(tmp_path, *args)
    header = {"Authorization": f"Bearer {created.stdout.strip()}"}
    cluster = make_pair(
        tmp_path,
        "--tokens_file=tokens.json",
        "--master_key_file=m.key",
        headers=header,
        wildcard=True,
    )
    async with cluster, cluster.client(1) as admin:
        assert (await http_request(admin, "POST", "/admin/promote", {})).status == 200
        await cluster.wait_linked(1)
        write_reply = await set_value(admin, "k", 1)
        assert (write_reply.status, "x-replication" in write_reply.headers) == (200, False)
        async with cluster.client(0) as old_primary:
            redirect = await set_value(old_primary, "k", 2)
            assert (redirect.status, redirect.json["primary"]) == (421, cluster.url(1))
        cluster.kill(0)
        line = await cluster.nodes[1].wait_log("apart: ")
        assert " WARNING " in line
        assert "Connection refused" in line

        # `doctor` reads the audit log, where the entry appears after a delay, so poll for it.
        async def doctor_reports_disconnection() -> bool:
            args = ["--id", "nodeB", "--master_key_file", "m.key"]
            return "Connection refused" in run_command(tmp_path, "doctor", *args).stdout

        await eventually(doctor_reports_disconnection)
        cluster.start(0)
        await cluster.nodes[1].wait_log("linked: ")
        assert (await http_get(admin, "/status")).json["apart"] is None
