"""The services' manuals, typed into bash as they stand there.

What a page asks for in words ("stop it", "copy it to the other machine") the test does in between.
"""

import asyncio
import json
import os
import re
import shutil
import sys
import textwrap

import pytest

from scripts.tests.manual_pages import fenced, program
from scripts.tests.manual_runner import Reader, commands
from scripts.tests.session_runner import ShellReader
from secure_store.client import SecureClient
from secure_store.client.trust import Trust
from testkit.cluster import until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="bash; Windows has blocks of its own"),
    pytest.mark.skipif(not (shutil.which("curl") and shutil.which("openssl")), reason="no tools"),
]
FOUNDERS = ("nodeA", "nodeB", "nodeC")
AS_ADMIN = 'curl -sk -H "Authorization: Bearer $SECURE_STORE_TOKEN"'


async def test_the_lock_managers_first_page(tmp_path):
    with Reader("lock", tmp_path) as reader:
        await reader.follow("distributed-lock-py/README.md")


async def test_the_queues_first_page_its_clients_and_its_tokens(tmp_path):
    with ShellReader("queue", tmp_path) as reader:
        await reader.follow("queue-py/README.md")
        await reader.follow("queue-py/docs/coming-from-sqs.md", "Coming from SQS")
        await work_on_messages(reader)

        make, digest, write, use = commands("queue-py/docs/operating.md", "Tokens")
        for step in (make, digest, write):
            await reader.type(*step)
        await reader.stop("nodeA")
        reader.start_again("nodeA", "--tokens_file=tokens.json")
        await reader.type(*use)
        await reader.type("curl 127.0.0.1:8000/queues", '{"error":…}')


async def work_on_messages(reader):
    one_by_one, with_tasks = (block.text for block in fenced("queue-py/docs/python.md"))
    before_the_loop = one_by_one.partition("    async for")[0]
    pictures = {"cat.png", *(f"{n}.png" for n in range(100))}
    done = []

    async def work(message):
        async with message:
            done.append(message.body)

    for example in (one_by_one, before_the_loop + textwrap.indent(with_tasks, "    ")):
        done.clear()
        async with reader.running(example, resize=done.append, work=work, asyncio=asyncio):
            await until(lambda: all({"resize": each} in done for each in pictures), "all are done")


async def test_the_queues_nodes_join_leave_and_move(tmp_path):
    with ShellReader("queue", tmp_path) as reader:
        await reader.follow("queue-py/README.md", "Run it")
        await reader.type("""curl -d '{"queue":"kept","body":"a"}' 127.0.0.1:8000/produce""")
        await reader.repeat("curl 127.0.0.1:8000/metrics", '"peers_connected":2')
        await reader.follow("queue-py/docs/operating.md", "Is it well?")
        assert "--virtual_nodes" in await reader.follow("queue-py/docs/operating.md", "Flags")
        assert "nodeD" in await reader.follow("queue-py/docs/operating.md", "Add a node")
        await reader.settled("/ring", 3)
        members = await reader.follow("queue-py/docs/operating.md", "Take a node out")
        assert members.count("127.0.0.1:") == 3
        await reader.settled("/ring", 5)
        await reader.stop("nodeD", "nodeB")
        await reader.follow("queue-py/docs/operating.md", "One node moves")
        await reader.stop(*FOUNDERS)
        await reader.follow("queue-py/docs/operating.md", "All nodes get new addresses")
        await reader.repeat("curl 127.0.0.1:9101/queues/kept/peek", '"body":"a"')


async def test_the_caches_first_page_and_nodes_that_join_leave_move_and_are_lost(tmp_path):
    with ShellReader("cache", tmp_path) as reader:
        await reader.follow("cache-py/README.md")
        await reader.nodes["nodeB"].wait_log("INVALIDATE key=nama-kota S->I from=nodeA")
        await reader.follow("cache-py/docs/http.md", "Repeating a change safely")
        await reader.follow("cache-py/docs/operating.md", "Add a node")
        await reader.settled("/members", 3)
        await reader.repeat("curl 127.0.0.1:8002/members", '"version":3')
        await reader.repeat("curl 127.0.0.1:8003/members", '"version":3')

        leave, look = commands("cache-py/docs/operating.md", "Take a node out")
        await reader.type(*leave)
        await reader.settled("/members", 5)
        await reader.type(*look)

        await reader.stop("nodeD", "nodeB")
        await reader.follow("cache-py/docs/operating.md", "Move a node")
        await reader.repeat("curl 127.0.0.1:9001/read?key=nama-kota", "Samarinda")

        reader.nodes["nodeC"].kill()

        async def is_missed():
            said = [await reader.type(f"curl 127.0.0.1:{port}/status") for port in (8000, 9001)]
            return all(len(json.loads(each)["peers_connected"]) == 1 for each in said)

        await until(is_missed, poll_s=0.1)
        await reader.follow("cache-py/docs/operating.md", "Replace a node that is gone")
        await reader.repeat("curl 127.0.0.1:9001/members", '"version":7', '"change":null')


async def test_the_secure_stores_first_page_with_openssls_certificate(tmp_path):
    with ShellReader("secure", tmp_path) as reader:
        *nodes, certificate = commands("secure-app-py/README.md", "Run")
        for step in (certificate, *nodes):
            await reader.type(*step)
        await in_step(reader, "https://127.0.0.1:8000")
        await reader.follow("secure-app-py/README.md", "First values")
        await reader.follow("secure-app-py/docs/http.md")


async def in_step(reader, primary):
    await reader.repeat(f"{AS_ADMIN} {primary}/status", '"link":"live"', '"in_step":true')
    # A denial is on disk before its answer, and so are the earlier lines, which `doctor` reads.
    await reader.type(f"curl -sk {primary}/status", '{"error":…}')


@pytest.fixture
async def pair(tmp_path):
    """The README's secure nodes, with the certificate that they make themselves."""
    with ShellReader("secure", tmp_path) as reader:
        for node in commands("secure-app-py/README.md", "Run")[:2]:
            await reader.type(*node)
        await in_step(reader, "https://127.0.0.1:8000")
        yield reader


async def test_the_secure_store_from_hvac_and_from_python(pair, tmp_path, monkeypatch):
    await pair.follow("secure-app-py/docs/coming-from-vault.md", "Coming from Vault")
    pin = (await pair.follow("secure-app-py/docs/python.md")).partition("=")[2].strip()
    url = await pair.type("printf $STORE")
    monkeypatch.chdir(tmp_path)
    said = []
    async with (
        pair.running(program("secure-app-py/docs/python.md"), print=lambda *w: said.append(w)),
        SecureClient([url], "token-admin-123", trust=Trust(pin=[pin])) as store,
    ):

        async def is_watched():
            await store.set("a/d", 1)
            return said[1:]

        await until(lambda: said, "the keys are listed")
        await until(is_watched)
    assert said[:2] == [(["a/b", "a/c"],), ("set", "a/d", 1)]


@pytest.mark.skipif(os.environ.get("LONG_COMMANDS") != "1", reason="needs LONG_COMMANDS=1")
@pytest.mark.skipif(not shutil.which("terraform"), reason="no terraform")
async def test_terraform_keeps_its_state_in_the_secure_store(pair, tmp_path):
    blocks = fenced("secure-app-py/docs/coming-from-vault.md")
    (tmp_path / "main.tf").write_text(next(b.text for b in blocks if b.language == "hcl"))
    await pair.follow("secure-app-py/docs/coming-from-vault.md", "Coming from Vault")
    said = await pair.follow("secure-app-py/docs/coming-from-vault.md", "Terraform's state")
    assert json.loads(said.splitlines()[-1])["value"]["lineage"]


async def test_a_secure_pair_on_two_machines_is_set_up_and_looked_after(tmp_path):
    with ShellReader("secure", tmp_path / "a") as a, ShellReader("secure", tmp_path / "b") as b:
        told = await a.follow("secure-app-py/docs/operating.md", "Commands and flags")
        assert "--audit_keys" in told
        assert "examples:" in told
        await set_up(a, b)
        assert await a.follow("secure-app-py/docs/operating.md", "Is it well?") == "ok\n"
        await renew_certificates(a, b)
        await a.follow("secure-app-py/docs/operating.md", "Changing keys")
        await a.type("mv master.key.old ..")
        await archive_a_segment(a)
        await a.follow("secure-app-py/docs/operating.md", "Backup and restore")

        await in_step(a, "$A")
        ((doctor, _),) = commands("secure-app-py/docs/operating.md", "Production checklist")
        report = await a.operate(doctor, code=1)
        failed = set(re.findall(r"^FAIL +(\S+)", report, re.MULTILINE))
        assert failed - {"disk"} == {"tls", "audit"}, report  # this machine's disk may be full

        await a.follow("secure-app-py/docs/operating.md", "Another primary")
        await a.repeat(f"{AS_ADMIN} $A/status", '"role":"replica"')


async def set_up(a, b):
    """Each machine is a folder, and a port on loopback."""
    steps = commands("secure-app-py/docs/operating.md", "Setting the pair up")
    key, certificate, token, export, start = (command for command, _ in steps)
    here, there = (await a.type("echo 127.0.0.1:8000 127.0.0.1:8001")).split()
    a.instead = {"0.0.0.0:8000": here}
    b.instead = {"0.0.0.0:8000": there, "store-a": "store-b", "id a": "id b", "--replica $B": ""}
    for command in (f"A=https://{here} B=https://{there}", key, certificate, token, export):
        await a.type(command)
    for command in (key, certificate):
        await b.type(command)
    await a.type("cp tokens.json ../b; cp node.crt ../b/peer.crt; cp ../b/node.crt peer.crt")
    await b.type(start)
    await a.type(start)
    await in_step(a, "$A")


async def renew_certificates(a, b):
    """By a self-signed one, then by one of an own authority."""
    steps = commands("secure-app-py/docs/operating.md", "Renewing a certificate")
    self_signed, pin, install, *by_authority = (command for command, _ in steps)
    for making in ([self_signed], by_authority):
        for command in making:
            await a.type(command)
        await a.type("cp new.crt ../b")
        await b.type(pin)
        await a.type(install)
        shown = "openssl s_client -connect 127.0.0.1:8000 </dev/null"
        await a.repeat(shown, await a.type("cat node.crt"))
    await a.nodes["a"].wait_log("took over the changed certificate files")


async def archive_a_segment(a):
    archive, *checks = commands("secure-app-py/docs/operating.md", "Audit logs")
    await a.stop("a")  # to end a segment as the node does after 64 MiB
    await a.type("cd data/a/audit; mv audit.log audit.log.000001; touch audit.log")
    a.start_again("a")
    await in_step(a, "$A")

    async def has_moved():
        await a.type(f"""{AS_ADMIN} -d '{{"key":"k","value":1}}' $A/set""")
        return "1 segments moved" in await a.type(*archive)

    await until(has_moved, "a later write has freed the segment")
    for check in checks:
        assert (await a.type(*check)).startswith("ok: ")
