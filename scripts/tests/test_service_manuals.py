"""Run the shell examples of the services' manuals exactly as they are written.

Steps that a manual describes only in prose, such as stopping a node or copying a file to another
machine, are performed by the test between the documented commands.
"""

import asyncio
import json
import os
import re
import shutil
import sys
import textwrap

import pytest

from scripts.tests.manual_pages import code_blocks, python_program, shell_commands, shell_lines
from scripts.tests.manual_runner import ManualRunner
from scripts.tests.session_runner import SessionRunner
from secure_store.client import SecureClient
from secure_store.client.trust import Trust
from testkit.cluster import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
    pytest.mark.skipif(
        not (shutil.which("curl") and shutil.which("openssl")), reason="requires curl and openssl"
    ),
]
INITIAL_NODES = ("nodeA", "nodeB", "nodeC")
START_JOINING_NODE = "python main.py --id=nodeD --addr=127.0.0.1:8003 --join=127.0.0.1:8000"
CURL_AS_ADMIN = 'curl -sk -H "Authorization: Bearer $SECURE_STORE_TOKEN"'


async def test_lock_readme(tmp_path):
    with ManualRunner("lock", tmp_path) as runner:
        await runner.run_examples("distributed-lock-py/README.md", "Run")
        await runner.run_examples("distributed-lock-py/README.md", "First locks")
        for node in runner.nodes.values():
            await node.wait_log("granted to klien-A, fencing token 1")
            await node.wait_log("kunci-raft: released by klien-A")

        # A restarted node applies its log again, which must not look like new grants.
        runner.nodes["node3"].kill()
        (tmp_path / "node3.log").unlink()
        await runner.run(*shell_commands("distributed-lock-py/README.md", "Run")[2])
        await runner.run(
            """curl -L 127.0.0.1:8002/acquire -d '{"lock_name":"a","client_id":"b"}'"""
        )
        await runner.nodes["node3"].wait_log("granted to b")
        assert "granted to klien-A" not in (tmp_path / "node3.log").read_text()


async def test_queue_readme_clients_and_tokens(tmp_path):
    with SessionRunner("queue", tmp_path) as runner:
        await runner.run_examples("queue-py/README.md", "Run it")
        await runner.run_examples("queue-py/README.md", "First messages")
        logs = "".join(log.read_text() for log in tmp_path.glob("node?.log"))
        for verb in ("stored", "delivered", "acknowledged"):
            assert f"{verb} {runner.replacements['b-1a2b3c4d000400-1-1604']}" in logs
        assert "isi pesan baru" not in logs
        await runner.run_examples("queue-py/docs/coming-from-sqs.md", "Coming from SQS")
        await run_consumer_examples(runner)

        create_token, hash_token, write_file, use_token = shell_commands(
            "deploy/machines.md", "Write a tokens file yourself"
        )
        for step in (create_token, hash_token, write_file):
            await runner.run(*step)
        await runner.stop("nodeA")
        # Its peers keep running without a cluster secret.
        runner.restart("nodeA", "--tokens_file=tokens.json", "--insecure")
        await runner.run(*use_token)
        await runner.run("curl 127.0.0.1:8000/queues", '{"error":…}')


async def run_consumer_examples(runner):
    """Run both Python examples of the queue manual until each has processed all messages."""
    (sequential_block,) = code_blocks(
        "queue-py/docs/python.md", "Python client for the message queue"
    )
    (concurrent_block,) = code_blocks("queue-py/docs/python.md", "Process messages concurrently")
    sequential_example, concurrent_example = sequential_block.text, concurrent_block.text
    setup_code = sequential_example.partition("    async for")[0]
    pictures = {"cat.png", *(f"{n}.png" for n in range(100))}
    processed = []

    failures = []

    def resize(body):
        if failures:
            raise failures.pop()
        processed.append(body["path"] if isinstance(body, dict) else body.path)

    async def upload(body):
        resize(body)

    for example in (sequential_example, setup_code + textwrap.indent(concurrent_example, "    ")):
        processed.clear()
        failures.append(ConnectionError("the worker must survive this"))
        names = {"resize": resize, "upload": upload, "asyncio": asyncio}
        async with runner.background_program(example, **names):
            await until(
                lambda: pictures <= set(processed),
                "all messages are processed",
            )


async def test_queue_membership_changes(tmp_path):
    with SessionRunner("queue", tmp_path) as runner:
        await runner.run_examples("queue-py/README.md", "Run it")
        await runner.run("""curl -d '{"queue":"durable","body":"a"}' 127.0.0.1:8000/produce""")
        await runner.poll("curl 127.0.0.1:8000/metrics", '"peers_connected":2')
        await runner.run_examples("deploy/monitoring.md", "Check a node over HTTP")
        assert "data/nodeA/log" in await runner.run_examples("docs/disks.md")
        assert "--virtual_nodes" in await runner.run_examples("docs/http.md", "Flags of a node")
        await runner.run(START_JOINING_NODE)
        await runner.run("message-queue join 127.0.0.1:8003 --url 127.0.0.1:8000")
        assert "nodeD" in await runner.run("curl 127.0.0.1:8000/ring")
        # A completed membership change increases the version by two.
        await runner.wait_for_membership("/ring", 3)
        members = await runner.run("message-queue leave 127.0.0.1:8003 --url 127.0.0.1:8000")
        assert members.count("127.0.0.1:") == 3
        await runner.wait_for_membership("/ring", 5)
        await runner.stop("nodeD", "nodeB")
        await runner.run_examples("docs/members.md", "Move a node")
        await runner.stop(*INITIAL_NODES)
        await runner.run_examples("docs/members.md", "Move all nodes")
        await runner.poll("curl 127.0.0.1:9101/queues/durable/peek", '"body":"a"')


async def test_cache_readme_and_membership_changes(tmp_path):
    with SessionRunner("cache", tmp_path) as runner:
        await runner.run_examples("cache-py/README.md", "Run it")
        await runner.run_examples("cache-py/README.md", "Reads, writes and invalidation")
        await runner.nodes["nodeB"].wait_log("INVALIDATE key=nama-kota S->I from=nodeA")
        await runner.nodes["nodeA"].wait_log("WRITE key=nama-kota done version=2")
        await runner.nodes["nodeB"].wait_log("READ key=nama-kota miss state=S")
        assert "Balikpapan" not in (tmp_path / "nodeA.log").read_text()
        await runner.run_examples("cache-py/docs/http.md", "Retry a write safely")
        await runner.run(START_JOINING_NODE)
        await runner.wait_for_membership("/members", 3)
        await runner.poll("curl 127.0.0.1:8002/members", '"version":3')
        await runner.poll("curl 127.0.0.1:8003/members", '"version":3')

        await runner.run("""curl -d '{"addr": "127.0.0.1:8003"}' 127.0.0.1:8000/admin/leave""")
        await runner.wait_for_membership("/members", 5)

        await runner.stop("nodeD", "nodeB")
        await runner.run_examples("docs/members.md", "Move a node")
        await runner.poll("curl 127.0.0.1:9001/read?key=nama-kota", "Samarinda")

        runner.nodes["nodeC"].kill()

        async def is_failure_detected():
            bodies = [await runner.run(f"curl 127.0.0.1:{port}/status") for port in (8000, 9001)]
            return all(len(json.loads(body)["peers_connected"]) == 1 for body in bodies)

        await until(is_failure_detected, poll_s=0.1)
        await runner.run_examples("docs/members.md", "Change the members over HTTP")
        await runner.poll("curl 127.0.0.1:9001/members", '"version":7', '"change":null')


async def test_store_readme_with_openssl_certificate(tmp_path):
    with SessionRunner("secure", tmp_path) as runner:
        *start_commands, create_certificate = shell_commands("secure-app-py/README.md", "Run")
        for step in (create_certificate, *start_commands):
            await runner.run(*step)
        await wait_for_replica(runner, "https://127.0.0.1:8000")
        await runner.run_examples("secure-app-py/README.md", "Roles (RBAC)")
        await runner.run_examples("secure-app-py/README.md", "Replication")
        for name, node in runner.nodes.items():
            await node.wait_log("kunci1 has version 1")
            log = (tmp_path / f"{name}.log").read_text()
            assert "berhasil" not in log
            assert "token-admin-123" not in log
        await runner.run_examples("secure-app-py/docs/tokens.md", "Write a policy")
        await runner.run_examples("secure-app-py/docs/http.md", "Use the HTTP API")


async def wait_for_replica(runner, primary):
    """Wait until the replica has caught up and the primary has flushed its audit log."""
    await runner.poll(f"{CURL_AS_ADMIN} {primary}/status", '"link":"live"', '"in_step":true')
    # A denied request is written to the audit log before its response is sent. That also flushes
    # the earlier entries, which `doctor` reads.
    await runner.run(f"curl -sk {primary}/status", '{"error":…}')


@pytest.fixture
async def store_pair(tmp_path):
    """Start the README's two secure store nodes, and yield the runner that controls them."""
    with SessionRunner("secure", tmp_path) as runner:
        for start_command in shell_commands("secure-app-py/README.md", "Run")[:2]:
            await runner.run(*start_command)
        await wait_for_replica(runner, "https://127.0.0.1:8000")
        yield runner


async def test_store_hvac_and_python_examples(store_pair, tmp_path, monkeypatch):
    await store_pair.run_examples("secure-app-py/docs/coming-from-vault.md", "Coming from Vault")
    pin = (await store_pair.run_examples("secure-app-py/docs/python.md")).partition("=")[2].strip()
    url = await store_pair.run("printf $STORE")
    monkeypatch.chdir(tmp_path)
    printed = []
    async with (
        store_pair.background_program(
            python_program("secure-app-py/docs/python.md", "Use asyncio"),
            print=lambda *args: printed.append(args),
        ),
        SecureClient([url], "token-admin-123", trust=Trust(pin=[pin])) as store,
    ):

        async def is_change_printed():
            await store.set("a/d", 1)
            return printed[1:]

        await until(lambda: printed, "the keys are listed")
        await until(is_change_printed)
    assert printed[:2] == [(["a/b", "a/c"],), ("set", "a/d", 1)]


@pytest.mark.skipif(os.environ.get("LONG_COMMANDS") != "1", reason="requires LONG_COMMANDS=1")
@pytest.mark.skipif(not shutil.which("terraform"), reason="requires terraform")
async def test_store_as_terraform_backend(store_pair, tmp_path):
    blocks = code_blocks("secure-app-py/docs/coming-from-vault.md")
    (tmp_path / "main.tf").write_text(
        next(block.text for block in blocks if block.language == "hcl")
    )
    await store_pair.run_examples("secure-app-py/docs/coming-from-vault.md", "Coming from Vault")
    output = await store_pair.run_examples(
        "secure-app-py/docs/coming-from-vault.md", "Terraform's state"
    )
    assert json.loads(output.splitlines()[-1])["value"]["lineage"]


async def test_store_operations_manual(tmp_path):
    with (
        SessionRunner("secure", tmp_path / "a") as machine_a,
        SessionRunner("secure", tmp_path / "b") as machine_b,
    ):
        help_text = await machine_a.run_examples("docs/http.md", "Flags of a node")
        assert "--audit_keys" in help_text
        assert "Examples:" in await machine_a.run("python main.py token create --help")
        await set_up_pair(machine_a, machine_b)
        report = await machine_a.run_examples("deploy/monitoring.md", "Health of the store")
        assert report.endswith("intact\nok\n")
        await machine_a.run_examples("secure-app-py/docs/operating.md", "Rotate the keys")
        await machine_a.run("mv master.key.old ..")
        await archive_audit_segment(machine_a)
        await back_up_and_restore(machine_a)

        await wait_for_replica(machine_a, "$A")
        ((doctor_command, _),) = shell_commands(
            "secure-app-py/docs/operating.md", "Check a node for production"
        )
        report = await machine_a.run_admin_command(doctor_command, exit_code=1)
        failed_checks = set(re.findall(r"^FAIL +(\S+)", report, re.MULTILINE))
        assert failed_checks - {"disk"} == {"tls", "audit"}, (
            report
        )  # The disk check depends on the host.

        await machine_a.run_examples("secure-app-py/docs/operating.md", "Promote the replica")
        await machine_a.poll(f"{CURL_AS_ADMIN} $A/status", '"role":"replica"')
        await salvage_and_move_audit_log(machine_a)


async def back_up_and_restore(machine_a):
    """Run the store's commands on the backup page, which follow those of the other services."""
    _lock, _queue, *back_up = shell_lines("docs/backups.md", "Back up")
    _lock, _queue, restore = shell_lines("docs/backups.md", "Restore")
    for command in (*back_up, restore):
        await machine_a.run(command.replace("secure-store", "python main.py"))


async def salvage_and_move_audit_log(machine_a):
    """Run the manual's remedies for a damaged database and a full disk on a stopped node."""
    await machine_a.stop("a")
    await machine_a.run("(cd data/a; mkdir damaged-1; cp store.db* keyring.json damaged-1)")
    await machine_a.run_examples("docs/backups.md", "Back up a damaged store")
    verify = "python main.py backup --verify salvaged --master_key_file master.key"
    assert (await machine_a.run(verify)).startswith("ok: 1 keys")

    await machine_a.run("mkdir large")
    for command, _ in shell_commands("secure-app-py/docs/operating.md", "Move the audit log"):
        await machine_a.run(command.replace("/mnt/large", "large"))
    machine_a.restart("a", "--audit_file=large/audit/audit.log")
    await machine_a.poll(f'{CURL_AS_ADMIN} "$A/get?key=k"', '"value":1')


async def set_up_pair(machine_a, machine_b):
    """Set up a primary and a replica. A directory and a loopback port represent each machine."""
    ((init, _),) = shell_commands("secure-app-py/docs/operating.md", "Set up a cluster")
    address_a, address_b = (await machine_a.run("echo 127.0.0.1:8000 127.0.0.1:8001")).split()
    # Later steps restart the primary and expect it to keep its role, so this pair has no witness.
    hosts = "store-a store-b store-c"
    assert hosts in init
    output = await machine_a.run(init.replace(hosts, f"{address_a} {address_b}"))
    await machine_a.run(f"A=https://{address_a} B=https://{address_b}")
    await machine_a.run("export SECURE_STORE_TOKEN=$(cat setup/client/ops.token)")
    await machine_a.run("mv setup/a/* .; mv setup/b/* ../b")
    flags_a, flags_b = re.findall(r"--id=.*", output)
    await machine_b.run(f"python main.py {flags_b}")
    await machine_a.run(f"python main.py {flags_a}")
    await wait_for_replica(machine_a, "$A")


async def archive_audit_segment(machine_a):
    """Archive a closed segment of the audit log, and run the manual's checks on the result."""
    archive_command, *checks = shell_commands(
        "secure-app-py/docs/operating.md", "Archive and verify the audit log"
    )
    # Rotate the audit log manually, because the node itself does so only after 64 MiB.
    await machine_a.stop("a")
    await machine_a.run("cd data/a/audit; mv audit.log audit.log.000001; touch audit.log")
    machine_a.restart("a")
    await wait_for_replica(machine_a, "$A")

    async def is_archived():
        await machine_a.run(f"""{CURL_AS_ADMIN} -d '{{"key":"k","value":1}}' $A/set""")
        return "1 segments moved" in await machine_a.run(*archive_command)

    await until(is_archived, "a later write allows the segment to be archived")
    for check in checks:
        assert (await machine_a.run(*check)).startswith("ok: ")
