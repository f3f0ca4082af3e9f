"""Tests of real processes under kills, disk failures and tampering.

Node 0 (nodeA) starts as the primary and node 1 (nodeB) as its replica. An anchor is a signed
checkpoint of a node's audit log that its peer stores. Faults that involve timeouts are in ../sim.
"""

import json
import sys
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
    http_get,
    json_body,
    make_pair,
    run_command,
    set_value,
)
from testkit.cluster import CAN_LIMIT_FILE_SIZE, Cluster, NodeView, Reply, limit_file_size, until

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


async def test_rolled_back_database_is_rejected_at_start(tmp_path: Path) -> None:
    """Use a single node, so that only the audit log can reveal the rollback."""

    def argv(view: NodeView) -> list[str]:
        return [
            sys.executable,
            str(MAIN),
            "--id=nodeA",
            f"--addr={view.bind()}",
            f"--peers={view.bind()}",
        ]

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

            await until(is_anchored)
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
async def test_node_outlasts_a_file_size_limit_without_losing_writes(tmp_path) -> None:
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

        async def has_handed_over() -> bool:
            return (await get_status(cluster, 1))["role"] == "primary"

        await until(has_handed_over, "the replica to become the primary")
        limit_file_size(cluster.nodes[0].pid, None)
        await cluster.wait_linked(1)
        await cluster.ready(0)
        async with cluster.client(0) as admin:
            for i in range(1, 30):
                reply = await http_get(admin, f"/get?key=k{i}")
                assert reply.status == 200, reply.json
                assert reply.json["value"] == "x" * 2_000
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
