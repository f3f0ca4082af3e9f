"""Tests of the admin commands and the Python client against real nodes."""

import asyncio
import json
import shutil
import sqlite3
import stat
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from secure_store.cli.main import main
from secure_store.client import Conflict, NotFound, SecureClient, Unauthenticated, Unavailable
from secure_store.client.trust import Trust
from secure_store.vendor.nodekit.cli import subprocesses
from secure_store.vendor.nodekit.system import process
from store_support.cluster import USER, http_get, make_pair, run_command, set_value
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]
TOKEN = "token-admin-123"
HAS_POSIX_MODES = sys.platform != "win32"  # Windows ACLs are tested in nodekit.


async def run(root: Path, *args: str, token: str = TOKEN) -> subprocess.CompletedProcess[str]:
    """Run an admin command in a thread, so that the test's clients keep running."""
    return await asyncio.to_thread(run_command, root, *args, SECURE_STORE_TOKEN=token)


def make_client(cluster: Cluster, root: Path, token: str = TOKEN, **settings) -> SecureClient:
    trust = Trust(cert=[root / "server.crt"])
    return SecureClient([cluster.url(0), cluster.url(1)], token, trust=trust, **settings)


async def test_token_and_policy_commands(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        # The replica is listed first, so each command must find the primary by itself.
        urls = ["--url", cluster.url(1), "--url", cluster.url(0)]
        created = await run(
            tmp_path,
            "token",
            "create",
            "--role",
            "user",
            "--ttl",
            "1h",
            "--name",
            "ci",
            "--out",
            "ci.token",
            *urls,
        )
        assert created.returncode == 0, created.stderr
        assert not HAS_POSIX_MODES or stat.S_IMODE((tmp_path / "ci.token").stat().st_mode) == 0o600
        accessor = created.stdout.split("accessor ")[1].split(";")[0]
        rejected = await run(
            tmp_path, "token", "create", "--role", "admin", "--out", "none/x", *urls
        )
        assert rejected.returncode == 2, "no token may be created if --out is not writable"
        listed = await run(tmp_path, "token", "list", "--json", *urls)
        (row,) = [json.loads(line) for line in listed.stdout.splitlines()]
        assert (row["accessor"], row["name"], row["roles"]) == (accessor, "ci", ["user"])
        token_args = ["--token_file", "ci.token"]
        denied = await run(tmp_path, "policy", "list", *token_args, *urls)
        assert (denied.returncode, denied.stdout) == (1, "")
        assert "Insufficient permissions" in denied.stderr
        (tmp_path / "rules.json").write_text('[{"pattern":"a/*","verbs":["read"]}]')
        put = await run(tmp_path, "policy", "put", "user", "rules.json", *urls)
        deleted = await run(tmp_path, "policy", "delete", "user", *urls)
        assert "warning" not in put.stderr
        assert "warning: the role 'user' now allows more" in deleted.stderr
        put = await run(tmp_path, "policy", "put", "reader", "rules.json", *urls)
        assert put.returncode == 0, put.stderr
        (tmp_path / "others.json").write_text('{"raeder":[]}')
        put = await run(tmp_path, "policy", "put", "reader", "others.json", *urls)
        assert (put.returncode, "'reader'" in put.stderr) == (2, True), (
            "the rules must not be erased"
        )
        await asyncio.to_thread(_check_with_environment, tmp_path, ",".join(urls[1::2]))
        for extra in (urls, ["--file", "rules.json"]):
            allowed_result = await run(tmp_path, "policy", "check", "reader", "read", "a/b", *extra)
            denied_result = await run(tmp_path, "policy", "check", "reader", "write", "a/b", *extra)
            assert (allowed_result.returncode, denied_result.returncode) == (0, 1)
            assert 'by {"pattern":"a/*"' in allowed_result.stdout
        assert (await run(tmp_path, "token", "revoke", accessor, *urls)).returncode == 0
        after_revocation = await run(tmp_path, "policy", "get", "reader", *token_args, *urls)
        assert (after_revocation.returncode, "401" in after_revocation.stderr) == (1, True)


def _check_with_environment(root: Path, urls: str) -> None:
    """Run `secure-store` from another directory, configured by the variables that `dev` prints."""
    variables = {
        "SECURE_STORE_URL": urls,
        "SECURE_STORE_CERT": str(root / "server.crt"),
        "SECURE_STORE_TOKEN": TOKEN,
    }

    def invoke(*args: str) -> str:
        # The command sets `process.program`, which would leak into other tests.
        with mock.patch.object(process, "program"):
            return CliRunner().invoke(main, args, env=variables).output

    assert "reader" in invoke("policy", "list")
    assert "several nodes" in invoke("promote")
    numbers = "[1.10,12345678901234567.89,-0,1e5,0.0000001,18446744073709551616]"
    invoke("set", "n", "--json", numbers)
    assert invoke("get", "n") == f"{numbers}\n"
    assert invoke("get", "n", "--json") == f'{{"key":"n","value":{numbers},"version":1}}\n'
    assert "absent: 404" in invoke("run", "--env", "A=absent", "--", "never-run")
    with mock.patch.object(subprocesses, "replace_process") as replace_process:
        invoke("run", "--env", "N=n", "--", "true")
    assert replace_process.call_args.args[1]["N"] == numbers


async def test_commands_have_examples_and_one_line_usage_errors(tmp_path) -> None:
    run_command(tmp_path, "cert")
    for args in (
        ["token"],
        ["token", "create"],
        ["policy", "check", "r", "fly", "k"],
        ["token", "list", "--pin", "12"],
        ["token", "list", "--url", "http://a:1"],
        ["token", "create", "--role", "x", "--ttl", "5 parsecs"],
        ["token", "list", "--token_file", "none"],
        ["backup", "--id", "nodeA"],
        ["policy", "put", "r", "none.json"],
        ["restore", "--id", "x"],
        ["promote", "--ca", "none.pem"],
        ["key", "rotate", "--id", "none"],
        ["doctor", "--only", "nothing"],
        ["token", "list", "--cert", "none.crt"],
        ["backup", "--verify", "none", "--master_key_file", "none"],
    ):
        result = await run(tmp_path, *args)
        assert (result.returncode, result.stderr.count("\n")) == (2, 1), args
    assert (await run(tmp_path, "token", "list", token="")).returncode == 2
    for args in (
        ["token"],
        ["token", "create"],
        ["token", "list"],
        ["token", "revoke"],
        ["token", "bootstrap"],
        ["policy"],
        ["policy", "get"],
        ["policy", "list"],
        ["policy", "put"],
        ["policy", "check"],
        ["promote"],
        ["key"],
        ["key", "make"],
        ["key", "rotate"],
        ["backup"],
        ["restore"],
        ["cert"],
        ["audit"],
        ["audit", "verify"],
        ["doctor"],
    ):
        result = await run(tmp_path, *args, "--help")
        assert result.returncode == 0
        assert "Examples:" in result.stdout, args
        assert "main.py" in result.stdout, args


async def test_token_bootstrap_works_offline(tmp_path: Path) -> None:
    first = await run(tmp_path, "token", "bootstrap", "t.json", "--name", "ops")
    second = await run(tmp_path, "token", "bootstrap", "t.json", "--role", "user", "--name", "b")
    assert (first.returncode, second.returncode) == (0, 0)
    text = (tmp_path / "t.json").read_text()
    assert first.stdout.strip() not in text
    assert [row["name"] for row in json.loads(text)] == ["ops", "b"]
    assert not HAS_POSIX_MODES or stat.S_IMODE((tmp_path / "t.json").stat().st_mode) == 0o600
    again = await run(tmp_path, "token", "bootstrap", "t.json", "--name", "b")
    assert again.returncode == 2


async def test_key_rotation_online_and_offline(tmp_path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with make_client(cluster, tmp_path) as store:
            for i in range(120):
                await store.set(f"k{i % 30}", {"n": i, "pad": "x" * 500})
            created = await store.create_token(["user"])
            writer_task = asyncio.create_task(_write_forever(store))
            result = await run(tmp_path, "key", "rotate", "--master", "--url", cluster.url(0))
            assert (result.returncode, result.stdout) == (
                0,
                "nodeA: all rows are encrypted with data key 2\n",
            )
            writer_task.cancel()
        old_key_path = tmp_path / "data" / "nodeA" / "master.key.old"
        assert old_key_path.exists()
        old_key_path.unlink()
        cluster.power_cut()
        with sqlite3.connect(tmp_path / "data" / "nodeA" / "store.db") as connection:
            for table in ("meta", "log", "keys", "vals", "tokens"):
                for (ciphertext,) in connection.execute(f"SELECT sealed FROM {table}"):  # noqa: S608
                    assert int.from_bytes(ciphertext[:4], "big") == 2, table
        connection.close()
        await cluster.start_all()
        async with make_client(cluster, tmp_path, created.token) as reader:
            assert (await reader.get("k29")).value["n"] == 119, "rotation must not affect tokens"
        assert await cluster.nodes[1].terminate() == 0
        stopped = await run(tmp_path, "key", "rotate", "--id", "nodeB", "--master")
        assert stopped.returncode == 0, stopped.stderr
        running = await run(tmp_path, "key", "rotate", "--id", "nodeA")
        assert (running.returncode, "in use" in running.stderr) == (2, True)
        cluster.start(1)
        await cluster.wait_linked()
        assert await cluster.terminate_all() == [0, 0]
    for name in ("nodeA", "nodeB"):
        assert (await run(tmp_path, "doctor", "--id", name)).stdout == "ok\n"


async def _write_forever(store: SecureClient) -> None:
    n = 0
    while True:
        n += 1
        await store.set("busy", n)


async def test_doctor_production_checklist(tmp_path: Path) -> None:
    bootstrap = await run(tmp_path, "token", "bootstrap", "tokens.json", "--name", "ops")
    for args in (["cert"], ["cert", "--cert", "b.crt", "--key", "b.pem"]):
        assert (await run(tmp_path, *args)).returncode == 0

    def failed_checks(result: subprocess.CompletedProcess[str]) -> set[str]:
        failed_items = {
            line.split()[1] for line in result.stdout.splitlines() if line.startswith("FAIL")
        }
        assert result.returncode == bool(failed_items), result.stdout
        return failed_items

    async with make_pair(tmp_path) as default_cluster:
        async with default_cluster.client(0) as admin:
            await admin.post("/tokens", {"roles": ["user"]})
        doctor_args = ["doctor", "--production", "--id", "nodeA", "--url", default_cluster.url(0)]
        assert failed_checks(await run(tmp_path, *doctor_args)) == {
            "master-key",
            "certificate",
            "tls",
            "tokens",
            "audit",
            "backups",
            "service",
        }
        default_cluster.kill(1)
        await default_cluster.terminate_all()
        replica = await run(tmp_path, "doctor", "--only", "replication", "--id", "nodeB")
        assert failed_checks(replica) == set(), replica.stdout
    shutil.rmtree(tmp_path / "data")
    token = bootstrap.stdout.strip()

    hardened_cluster = make_pair(
        tmp_path, "--tokens_file=tokens.json", headers={"Authorization": f"Bearer {token}"}
    )
    async with hardened_cluster:
        async with hardened_cluster.client(0) as admin:
            # A write flushes the audit log, which may still end with a failed first connection.
            assert (await set_value(admin, "k", 1)).status == 200
        result = await run(tmp_path, "backup", "--id", "nodeA", "--out", "backups.1")
        assert result.returncode == 0, result.stderr
        (tmp_path / "kept").mkdir()
        (tmp_path / "backups.1").rename(tmp_path / "kept" / "one")
        doctor_args = [
            "doctor",
            "--production",
            *hardened_cluster.nodes[0].argv[2:],
            "--url",
            hardened_cluster.url(0),
            "--tls_min=1.3",
            "--backups",
            "kept",
            "--peer_cert",
            "b.crt",
        ]
        result = await run(tmp_path, *doctor_args, token=token)
        assert failed_checks(result) == {"master-key", "audit"}, result.stdout
        for name in ("moved.key", "mounted.key"):  # The node gets its own copy, to be damaged.
            shutil.copy(tmp_path / "data" / "nodeA" / "master.key", tmp_path / name)
        doctor_args += ["--master_key_file", "moved.key"]
        result = await run(tmp_path, *doctor_args, token=token)
        assert failed_checks(result) == {"master-key", "audit"}, "the old copy is still there"
        await hardened_cluster.nodes[0].terminate()
        (tmp_path / "data" / "nodeA" / "master.key").unlink()
        hardened_cluster.nodes[0].argv.append("--master_key_file=mounted.key")
        hardened_cluster.start(0)
        await hardened_cluster.wait_linked()
        result = await run(tmp_path, *doctor_args, token=token)
        assert failed_checks(result) == {"audit"}, "the test has only one disk"
        (tmp_path / "server.key").chmod(0o644)
        (tmp_path / "data" / "nodeA" / "quarantine-epoch1-seq1.db").touch()
        result = await run(tmp_path, *doctor_args, token=token)
        assert failed_checks(result) == {"audit", "data"} | (
            {"certificate"} if HAS_POSIX_MODES else set()
        )
        basic_args = ["doctor", "--id", "nodeA", "--master_key_file", "moved.key", "--key", "b.pem"]
        assert "does not match the certificate" in (await run(tmp_path, *basic_args)).stdout

        async def has_both_warnings() -> bool:
            async with hardened_cluster.client(0) as client:
                warnings = str((await client.get("/readyz")).json)
            return "master key file" in warnings and "tokens file" in warnings

        # Only the running node detects these two problems.
        (tmp_path / "mounted.key").write_text("invalid")
        tokens_file = tmp_path / "tokens.json"
        tokens_file.write_text(tokens_file.read_text().replace('"admin"', '"admin", "misspelled"'))
        await until(has_both_warnings)
        result = await run(tmp_path, *doctor_args)
        assert failed_checks(result) >= {"master-key", "tokens"}
        assert "The master key file" in result.stdout
        assert "The tokens file" in result.stdout


async def test_restored_backup_is_a_new_cluster(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        async with make_client(cluster, tmp_path) as store:
            await store.set("kept", "before")
            token = await store.create_token(["user"])
            writer_task = asyncio.create_task(_write_forever(store))
            created = await run(tmp_path, "backup", "--id", "nodeA", "--out", "b1")
            writer_task.cancel()
            assert created.returncode == 0, created.stderr
            await store.set("kept", "after")
            await store.revoke_token(token.accessor)
        await cluster.terminate_all()
        master_key_path = tmp_path / "a.key"
        shutil.copy2(tmp_path / "data" / "nodeA" / "master.key", master_key_path)
        flags = ["--id", "nodeA", "--from", "b1", "--master_key_file", "a.key"]
        assert (await run(tmp_path, "restore", *flags)).returncode == 1, (
            "restore must not overwrite data"
        )
        original = (tmp_path / "b1").read_bytes()
        shutil.rmtree(tmp_path / "data" / "nodeA")
        (tmp_path / "b1").write_bytes(
            original[:5000] + bytes([original[5000] ^ 1]) + original[5001:]
        )
        rejected = await run(tmp_path, "restore", *flags)
        assert (rejected.returncode, "corrupt" in rejected.stderr) == (1, True)
        assert not (tmp_path / "data" / "nodeA").exists()
        (tmp_path / "b1").write_bytes(original)
        checked = await run(tmp_path, "backup", "--verify", "b1", "--master_key_file", "a.key")
        assert checked.returncode == 0, checked.stderr
        restored = await run(tmp_path, "restore", *flags)
        assert restored.returncode == 0, restored.stderr
        shutil.copy2(master_key_path, tmp_path / "data" / "nodeA" / "master.key")
        cluster.start(0)
        await cluster.nodes[0].wait_url(cluster.url(0, "/healthz"), tls=cluster.tls)
        async with cluster.client(0) as admin:
            assert (await http_get(admin, "/get?key=kept")).json["value"] == "before"
            audit_path = tmp_path / "data" / "nodeA" / "audit" / "audit.log"
            await until(lambda: "restored" in audit_path.read_text())
            # The old replica and the restored primary reject each other.
            cluster.start(1)
            await cluster.nodes[0].wait_log("Replica belongs to another cluster")
            assert (await http_get(admin, "/get?key=kept")).status == 503
        await cluster.ready(1)
        async with cluster.client(1) as old_replica:
            assert (await http_get(old_replica, "/get?key=kept")).json["value"] == "after"
        # An empty node can join, even though nothing has been written since the restore.
        assert await cluster.nodes[1].terminate() == 0
        shutil.rmtree(tmp_path / "data" / "nodeB")
        cluster.start(1)
        await cluster.ready(1)
        async with cluster.client(1, headers=USER) as new_replica:

            async def has_joined() -> bool:
                return (await http_get(new_replica, "/get?key=kept")).status == 200

            await until(has_joined)
        async with make_client(cluster, tmp_path) as store:

            async def write_is_replicated() -> bool:
                return not (await store.set("kept", "again")).degraded

            await until(write_is_replicated)
        await cluster.wait_linked()
        await cluster.terminate_all()
    for name in ("nodeA", "nodeB"):
        assert (await run(tmp_path, "doctor", "--id", name)).stdout == "ok\n"


async def test_client_follows_primary_through_promotion_and_kill(tmp_path: Path) -> None:
    async with (
        make_pair(tmp_path, "--replication=strict") as cluster,
        make_client(cluster, tmp_path, timeout=40) as store,
    ):
        watched_values: list[int] = []

        async def record_changes() -> None:
            async for change in store.watch("n"):
                if change.kind == "set":
                    watched_values.append(change.value)

        watch_task = asyncio.create_task(record_changes())
        acknowledged = 0

        async def increment() -> None:
            nonlocal acknowledged
            version = 0
            while acknowledged < 60:
                # If a retry were applied twice, this would raise Conflict.
                written = await store.set("n", acknowledged + 1, expected_version=version)
                version = written.version or 0
                acknowledged += 1

        writer_task = asyncio.create_task(increment())
        await until(lambda: acknowledged >= 15)
        handover = await run(tmp_path, "promote", "--url", cluster.url(1))
        assert handover.returncode == 0, handover.stderr
        await until(lambda: acknowledged >= 30)
        cluster.kill(1)
        promoted = await run(tmp_path, "promote", "--url", cluster.url(0))
        cluster.start(1)
        if promoted.returncode:  # Promotion fails with 409 if the replica has not caught up.
            assert "409" in promoted.stderr
        await asyncio.wait_for(writer_task, 60)
        assert (await store.get("n")).value == 60
        assert len(await store.history("n")) == 20
        await until(lambda: watched_values[-1:] == [60])
        watch_task.cancel()
        assert watched_values == sorted(set(watched_values)), "events must be ordered and unique"


async def test_client_methods_against_real_pair(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, make_client(cluster, tmp_path) as store:
        assert (await store.set("a/b", [1], expected_version=0)).version == 1
        with pytest.raises(Conflict) as conflict:
            await store.set("a/b", 2, expected_version=0)
        assert conflict.value.current_version == 1
        await store.delete("a/b")
        with pytest.raises(NotFound):
            await store.get("a/b")
        await store.undelete("a/b")
        assert (await store.get("a/b")).value == [1]
        versions = await store.txn(
            [
                {"op": "check", "key": "a/b", "expected_version": 1},
                {"op": "set", "key": "a/c", "value": 2},
            ]
        )
        assert versions == [1, 1]
        assert [key async for key in store.list("a/")] == ["a/b", "a/c"]
        await store.destroy("a/c")
        await store.put_policy("reader", [{"pattern": "a/*", "verbs": ["read"]}])
        assert (await store.check_policy("reader", "read", "a/b"))["allowed"] is True
        assert "reader" in await store.policies()
        assert (await store.policy("reader"))[0]["pattern"] == "a/*"
        created = await store.create_token(["reader"], ttl_ms=60_000, uses=2)
        async with make_client(cluster, tmp_path, created.token) as reader:
            assert (await reader.get("a/b")).value == [1]
        assert [t["uses_left"] for t in await store.tokens()] == [1]
        await store.revoke_token(created.accessor)
        async with make_client(cluster, tmp_path, created.token) as reader:
            with pytest.raises(Unauthenticated):
                await reader.get("a/b")
        assert (await store.ask(cluster.url(1), "GET", "/status"))["role"] == "replica"
        trust = Trust(cert=[tmp_path / "server.crt"])
        for read_from, index in (("primary", 0), ("any", 1)):
            async with SecureClient(
                [cluster.url(1), cluster.url(0)], TOKEN, trust=trust, read_from=read_from
            ) as reader:
                assert (await reader.get("a/b")).value == [1]
                with pytest.raises(NotFound):
                    await reader.get("none")
                assert [key async for key in reader.list("a/")] == ["a/b"]
                assert reader.primary == cluster.url(index)
        cluster.kill(0)
        cluster.kill(1)
        async with make_client(cluster, tmp_path, timeout=0.5) as disconnected:
            with pytest.raises(Unavailable):
                await disconnected.get("a/b")
