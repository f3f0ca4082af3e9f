"""Tests of a real pair under kills, pauses, promotions, disk failures and tampering.

Node 0 (nodeA) starts as the primary and node 1 (nodeB) as its replica. The pair is "in step" while
the primary acknowledges only writes that the replica has stored. A write that the primary
acknowledges alone is "degraded". An anchor is a signed checkpoint of a node's audit log that its
peer stores.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from secure_store.core.audit import AuditEntry, Checkpoint, LineEncoder, parse_line
from secure_store.node.audit_checkpoints import derive_log_id
from secure_store.storage.keyring import open_keyring
from store_support.cluster import (
    ADMIN,
    MAIN,
    USER,
    eventually,
    http_get,
    json_body,
    make_pair,
    remove_tree,
    run_command,
    set_value,
)
from testkit.cluster import CAN_LIMIT_FILE_SIZE, Cluster, NodeView, Reply, limit_file_size

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def get_status(cluster, index: int) -> dict:
    async with cluster.client(index) as client:
        return (await http_get(client, "/status")).json


async def test_acknowledged_writes_survive_killing_both_nodes(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin:
            for i in range(50):
                assert (await set_value(admin, f"k{i}", {"n": i})).status == 200
            created = await admin.post("/tokens", {"roles": ["user"], "name": "reader"})
            assert isinstance(created, Reply)
            policy = {"rules": [{"pattern": "k1", "verbs": ["read"]}]}
            body = json_body(policy)
            assert (await admin.request("PUT", "/policies/narrow", body=body)).status == 200
        cluster.power_cut()
        await cluster.start_all()
        for index in (0, 1):
            bearer = {"Authorization": f"Bearer {created.json['token']}"}
            async with cluster.client(index, headers=bearer) as reader:
                for i in range(50):
                    reply = await http_get(reader, f"/get?key=k{i}")
                    assert (reply.status, reply.json["value"]) == (200, {"n": i})
                assert (await http_get(reader, "/tokens")).status == 403
            async with cluster.client(index) as admin:
                policy_reply = await http_get(admin, "/policies/narrow")
                assert policy_reply.json["rules"][0]["pattern"] == "k1"
        for name in ("nodeA", "nodeB"):
            assert run_command(tmp_path, "audit", "verify", "--id", name).returncode == 0
            doctor_result = run_command(tmp_path, "doctor", "--id", name)
            assert (doctor_result.returncode, doctor_result.stdout) == (0, "ok\n")


async def test_killed_replica_degrades_primary_then_catches_up(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        await set_value(admin, "a", 1)
        cluster.kill(1)
        started_at = time.monotonic()
        reply = await set_value(admin, "a", 2)
        assert (reply.status, reply.headers["x-replication"]) == (200, "degraded")
        assert time.monotonic() - started_at > 0.5, "the write must first wait for the replica"
        ready = await http_get(admin, "/readyz")
        assert (ready.status, ready.headers["x-replication"]) == (200, "degraded")
        for i in range(20):
            await set_value(admin, f"b{i}", i)
        for i in range(40):  # More data than the send window holds.
            await set_value(admin, f"big{i}", "x" * 900_000)
        cluster.start(1)

        async def is_caught_up() -> bool:
            return (await get_status(cluster, 0))["link"] == "live"

        await eventually(is_caught_up)
        reply = await set_value(admin, "a", 3)
        assert "x-replication" not in reply.headers
        async with cluster.client(1) as replica:
            assert (await http_get(replica, "/get?key=a")).json["value"] == 3
            assert (await http_get(replica, "/get?key=b19")).json["value"] == 19
            assert len((await http_get(replica, "/get?key=big39")).json["value"]) == 900_000
        log = (tmp_path / "data" / "nodeA" / "audit" / "audit.log").read_text()
        assert "pair.went_alone" in log


async def test_strict_mode_rejects_writes_without_replica(tmp_path: Path) -> None:
    async with make_pair(tmp_path, "--replication=strict") as cluster, cluster.client(0) as admin:
        assert (await set_value(admin, "a", 1)).status == 200
        cluster.kill(1)
        await cluster.wait_unlinked()
        reply = await set_value(admin, "a", 2)
        assert reply.status == 503
        assert reply.json["definite"] is True
        assert (await http_get(admin, "/get?key=a")).json["value"] == 1
        cluster.start(1)

        async def write_succeeds() -> bool:
            return (await set_value(admin, "a", 3)).status == 200

        await eventually(write_succeeds)


async def test_paused_replica_times_out_then_rejoins(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        await set_value(admin, "a", 1)
        cluster.pause(1)
        reply = await set_value(admin, "a", 2)
        assert reply.headers["x-replication"] == "degraded"
        cluster.resume(1)

        async def is_in_step() -> bool:
            return "x-replication" not in (await set_value(admin, "a", 3)).headers

        await eventually(is_in_step)
        async with cluster.client(1) as replica:
            assert (await http_get(replica, "/get?key=a")).json["value"] == 3


async def test_primary_restarted_in_step_waits_for_replica(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin:
            await set_value(admin, "a", 1)
        cluster.power_cut()
        cluster.start(0)
        await cluster.nodes[0].wait_log("listening")
        async with cluster.client(0) as admin:
            ready = await http_get(admin, "/readyz")
            assert ready.status == 503, "readiness must match what a write would get"
            assert ready.json["reason"] == "Replica is not reached since this primary restarted"
            reply = await set_value(admin, "a", 2)
            assert reply.status == 503
            assert reply.json["definite"] is True
            assert (await http_get(admin, "/get?key=a")).status in (200, 503)
            cluster.start(1)

            async def write_succeeds() -> bool:
                return (await set_value(admin, "a", 3)).status == 200

            await eventually(write_succeeds)
            assert (await http_get(admin, "/get?key=a")).json["value"] == 3


async def test_promotion_hands_over_and_old_primary_follows(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin, cluster.client(1) as node_b:
            await set_value(admin, "a", 1)
            promoted = await node_b.post("/admin/promote", {})
            assert isinstance(promoted, Reply)
            assert promoted.json["forced"] is False

            async def new_primary_replicates() -> bool:
                reply = await set_value(node_b, "a", 2)
                return reply.status == 200 and "x-replication" not in reply.headers

            await eventually(new_primary_replicates)
            assert (await set_value(admin, "a", 3)).status == 421
            assert (await http_get(admin, "/get?key=a")).json["value"] == 2
        # After the primary shuts down cleanly, its replica can be promoted without force.
        assert await cluster.nodes[1].terminate() == 0
        async with cluster.client(0) as admin:
            promotion = await admin.post("/admin/promote", {})
            assert isinstance(promotion, Reply)
            assert (promotion.status, promotion.json.get("forced")) == (200, False)


async def test_unsafe_promotion_needs_force_and_quarantines(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin:
            await set_value(admin, "a", "both")
            cluster.kill(1)
            assert (await set_value(admin, "lone", 1)).headers["x-replication"] == "degraded"
        cluster.kill(0)
        cluster.start(1)
        await cluster.ready(1)
        async with cluster.client(1) as node_b:
            rejected = await node_b.post("/admin/promote", {})
            assert isinstance(rejected, Reply)
            assert rejected.status == 409
            assert {"epoch", "seq", "last_contact_ms_ago"} <= set(rejected.json)
            forced = await node_b.post("/admin/promote", {"force": True})
            assert isinstance(forced, Reply)
            assert forced.json["forced"] is True
            await set_value(node_b, "a", "new")
            cluster.start(0)

            async def has_joined() -> bool:
                return (await get_status(cluster, 1))["link"] == "live"

            await eventually(has_joined)
        async with cluster.client(0) as old_primary:
            assert (await http_get(old_primary, "/get?key=a")).json["value"] == "new"
            assert (await http_get(old_primary, "/get?key=lone")).status == 404
            assert (await set_value(old_primary, "a", 1)).status == 421
        assert list((tmp_path / "data" / "nodeA").glob("quarantine-epoch1-*.db"))
        result = run_command(tmp_path, "quarantine", "--id", "nodeA")
        assert result.returncode == 0, result.stderr
        (lost_write,) = [json.loads(line) for line in result.stdout.splitlines()]
        assert (lost_write["change"], lost_write["key"], lost_write["value"]) == ("set", "lone", 1)


async def test_wiped_primary_is_rejected_by_replica(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin:
            await set_value(admin, "a", 1)
        cluster.kill(0)
        remove_tree(tmp_path / "data" / "nodeA")
        cluster.start(0)
        await cluster.nodes[0].wait_log("Replica belongs to another cluster")
        async with cluster.client(0) as admin:
            reply = await set_value(admin, "a", 2)
            assert reply.status == 503
            assert reply.json["error"] == "Replica belongs to another cluster"
        async with cluster.client(1) as replica:
            assert (await http_get(replica, "/get?key=a")).json["value"] == 1


async def test_rolled_back_database_is_rejected_at_start(tmp_path: Path) -> None:
    """Use a single node, so that only the audit log can reveal the rollback."""

    def argv(view: NodeView) -> list[str]:
        return [sys.executable, str(MAIN), "--id=nodeA", f"--addr={view.bind()}"]

    directory = tmp_path / "data" / "nodeA"
    single_node = Cluster(argv, 1, root=tmp_path, cwd=tmp_path, scheme="https", headers=ADMIN)
    async with single_node as cluster:
        async with cluster.client(0) as admin:
            assert (await set_value(admin, "k", "old")).status == 200
        assert await cluster.terminate_all() == [0]
        older_files = {path: path.read_bytes() for path in directory.glob("store.db*")}
        await cluster.start_all()
        async with cluster.client(0) as admin:
            assert (await set_value(admin, "k", "new")).status == 200
        assert await cluster.terminate_all() == [0]
        newer_files = {path: path.read_bytes() for path in directory.glob("store.db*")}

        def replace_database(files: dict[Path, bytes]) -> None:
            for path in directory.glob("store.db*"):
                path.unlink()
            for path, content in files.items():
                path.write_bytes(content)

        replace_database(older_files)
        rejected = run_command(tmp_path, *argv(cluster.views[0])[2:])
        assert rejected.returncode == 2
        assert "the database was replaced with an older copy" in rejected.stderr
        assert len(rejected.stderr.splitlines()) == 1
        doctor_result = run_command(tmp_path, "doctor", "--id", "nodeA")
        assert (doctor_result.returncode, "older copy" in doctor_result.stdout) == (1, True)
        replace_database(newer_files)
        await cluster.start_all()
        async with cluster.client(0) as admin:
            assert (await http_get(admin, "/get?key=k")).json["value"] == "new"


async def test_audit_verify_classifies_tampering(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin:
            for i in range(10):
                await set_value(admin, f"k{i}", i)

            async def is_anchored() -> bool:
                return ((await get_status(cluster, 1))["audit"]["peer_anchor_seq"] or 0) >= 10

            await eventually(is_anchored)
        url = cluster.url(1)
        path = tmp_path / "data" / "nodeA" / "audit" / "audit.log"
        lines = path.read_bytes().splitlines(keepends=True)
        online_result = run_command(
            tmp_path,
            "audit",
            "verify",
            "--id",
            "nodeA",
            "--peer",
            url,
            SECURE_STORE_TOKEN="token-admin-123",
        )
        assert online_result.returncode == 0, online_result.stderr
        assert "after the last anchor" in online_result.stdout
        await cluster.terminate_all()
    anchors_path = tmp_path / "data" / "nodeB" / "audit" / "anchors-nodeA.jsonl"
    anchors = str(anchors_path)
    index = next(i for i, line in enumerate(lines) if i > 3 and b'"status":200' in line)
    # The keys are the exit codes that `audit verify` must return.
    tampered = {
        10: [*lines[:index], lines[index].replace(b"200", b"403"), *lines[index + 1 :]],
        11: lines[:index] + lines[index + 1 :],
        12: [*lines[:index], lines[index + 1], lines[index], *lines[index + 2 :]],
        13: lines[: index + 1],
        16: [*path.read_bytes().splitlines(keepends=True), b'{"half'],
    }
    keyring = open_keyring(
        tmp_path / "data" / "nodeA" / "keyring.json",
        tmp_path / "data" / "nodeA" / "master.key",
        finish=False,
    )
    tampered[14] = rewrite_log(lines, keyring.audit_mac_key)
    expected_seqs = {10: index + 1, 11: index + 1, 12: index + 1, 16: len(tampered[16])}
    for exit_code, content in tampered.items():
        path.write_bytes(b"".join(content))
        args = ("audit", "verify", "--id", "nodeA", "--anchors", anchors)
        result = run_command(tmp_path, *args)
        assert result.returncode == exit_code, result.stdout
        outcome, location = result.stdout.split(": ")[:2]
        outcome_by_code = {
            10: "edit",
            11: "delete",
            12: "reorder",
            13: "cut",
            14: "rewrite",
            16: "torn",
        }
        assert outcome == outcome_by_code[exit_code]
        number = int(location.removeprefix("entry "))
        assert number == expected_seqs.get(exit_code, number)
    # A fork: the node has signed two different checkpoints for one entry.
    path.write_bytes(b"".join(lines))
    first_line, *_ = anchors_path.read_bytes().splitlines(keepends=True)
    checkpoint = Checkpoint(derive_log_id(keyring), "0" * 64, "nodeA", 3)
    signature = keyring.signer.sign(checkpoint.signed_text()).hex()
    forked_path = tmp_path / "forked.jsonl"
    forked_path.write_bytes(
        first_line + msgspec.json.encode(replace(checkpoint, signature=signature)) + b"\n"
    )
    true_checkpoint = replace(checkpoint, mac=json.loads(lines[2])["mac"])
    signature = keyring.signer.sign(true_checkpoint.signed_text()).hex()
    with forked_path.open("ab") as forked_file:
        forked_file.write(
            msgspec.json.encode(replace(true_checkpoint, signature=signature)) + b"\n"
        )
    result = run_command(tmp_path, *args[:-1], str(forked_path))
    assert (result.returncode, result.stdout.split(": ")[:2]) == (15, ["fork", "entry 3"])


def rewrite_log(lines: list[bytes], key: bytes) -> list[bytes]:
    """Change entry 5 and recompute the chain, as an attacker who has the key could."""
    result, mac = list(lines[:4]), bytes.fromhex(json.loads(lines[3])["mac"])
    for raw in lines[4:]:
        parsed = parse_line(raw)
        assert parsed is not None
        fields = {k: v for k, v in msgspec.structs.asdict(parsed[0]).items() if k != "mac"}
        if fields["seq"] == 5:
            fields["who"] = "somebody else"
        line, mac = LineEncoder(key).encode(mac, AuditEntry(**fields))
        result.append(line)
    return result


@pytest.mark.skipif(not CAN_LIMIT_FILE_SIZE, reason="needs RLIMIT_FSIZE of another process (Linux)")
async def test_requests_are_rejected_while_audit_log_is_unwritable(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        audit = tmp_path / "data" / "nodeA" / "audit" / "audit.log"
        filler = "x" * 250
        for _ in range(1_500):
            await http_get(admin, f"/get?key={filler}")
        # A denial is durable before its response, and so are all earlier entries.
        async with cluster.client(0, headers=USER) as user:
            assert (await http_get(user, "/audit")).status == 403
        size = audit.stat().st_size
        assert size > 500_000, "the audit log must be the longest file"
        limit_file_size(cluster.nodes[0].pid, size + 2_000)
        started_at = time.monotonic()
        while (reply := await http_get(admin, f"/get?key={filler}")).status == 404:
            assert time.monotonic() - started_at < 10
        assert (reply.status, reply.json["error"]) == (503, "Audit log unavailable")
        rejected = await set_value(admin, "k", 1)
        assert (rejected.status, rejected.json["error"]) == (503, "Audit log unavailable")
        ready = await http_get(admin, "/readyz")
        assert ready.status == 503
        limit_file_size(cluster.nodes[0].pid, None)
        await cluster.ready(0)
        assert (await set_value(admin, "k", 1)).status == 200
        assert await cluster.terminate_all() == [0, 0]
        assert run_command(tmp_path, "audit", "verify", "--id", "nodeA").returncode == 0


@pytest.mark.skipif(not CAN_LIMIT_FILE_SIZE, reason="needs RLIMIT_FSIZE of another process (Linux)")
async def test_disk_failure_stops_node_without_losing_writes(tmp_path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(0) as admin:
            for i in range(30):
                await set_value(admin, f"k{i}", "x" * 2_000)
            limit_file_size(cluster.nodes[0].pid, 50_000)
            failed_write = await admin.post(
                "/set", {"key": "k0", "value": "y" * 100_000}, timeout_s=10
            )
            assert not (isinstance(failed_write, Reply) and failed_write.status == 200)
            if isinstance(failed_write, Reply):
                assert failed_write.json["definite"] is False
        assert await cluster.nodes[0].wait() == 1
        assert "halted: cannot write to the database" in cluster.nodes[0].output()
        cluster.start(0)
        await cluster.ready(0)
        async with cluster.client(0) as admin:
            for i in range(1, 30):
                assert (await http_get(admin, f"/get?key=k{i}")).json["value"] == "x" * 2_000
        assert run_command(tmp_path, "audit", "verify", "--id", "nodeA").returncode == 0


def test_usage_error_prints_one_line_and_exits_with_2(tmp_path: Path) -> None:
    for args in (
        ["nonsense"],
        ["audit"],
        ["audit", "verify"],
        ["cert", "--days", "0"],
        ["--id", "x"],
        ["--id", "x", "--addr", "127.0.0.1:1", "--replica", "http://a:1"],
        ["--id", "x", "--addr", "0.0.0.0:8000"],
    ):
        result = run_command(tmp_path, *args)
        assert result.returncode == 2, args
        assert result.stderr.count("\n") == 1, result.stderr
    assert not list(tmp_path.iterdir())
    assert run_command(tmp_path, "cert").returncode == 0
    assert run_command(tmp_path, "cert").returncode == 2, "existing files must not be overwritten"
    assert run_command(tmp_path, "key", "m.key").returncode == 0


def test_non_loopback_address_requires_explicit_secrets(tmp_path: Path) -> None:
    flags = ["--id", "x", "--addr", "0.0.0.0:18999"]
    assert "--tokens_file" in run_command(tmp_path, *flags).stderr
    (tmp_path / "tokens.json").write_text(
        '[{"name":"ci","roles":["admin"],"token":"token-admin-123"}]'
    )
    (tmp_path / "tokens.json").chmod(0o600)
    flags += ["--tokens_file", "tokens.json"]
    assert "--master_key_file" in run_command(tmp_path, *flags).stderr
    run_command(tmp_path, "key", "master.key")
    flags += ["--master_key_file", "master.key"]
    assert "server.crt" in run_command(tmp_path, *flags).stderr
    run_command(tmp_path, "cert")
    rejected = run_command(tmp_path, *flags)
    assert rejected.returncode == 2, "a demo token must be rejected in a tokens file"
    assert "22 characters" in rejected.stderr or "demo token" in rejected.stderr
