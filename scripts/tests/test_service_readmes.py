"""Follow each service's README on a new cluster, in bash and in PowerShell.

The tests also perform the steps that a README describes in prose, and check the quoted log lines.
"""

import asyncio
import json
import shutil
import sys
from pathlib import Path

import pytest

from scripts.tests.manual_pages import shell_commands
from scripts.tests.readme_runner import ReadmeRunner
from testkit.cluster import until

NEEDS_PWSH = pytest.mark.skipif(not shutil.which("pwsh"), reason="requires pwsh")
pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
    pytest.mark.skipif(not shutil.which("curl"), reason="requires curl"),
    pytest.mark.parametrize(
        "shell",
        ["bash", *(pytest.param(mode, marks=NEEDS_PWSH) for mode in ("Legacy", "Standard"))],
    ),
]


async def wait_for_any_log(runner: ReadmeRunner, text: str) -> None:
    await until(lambda: any(text in node.output() for node in runner.nodes.values()), text)


async def test_lock_manager(shell: str, tmp_path: Path) -> None:
    with ReadmeRunner("lock", tmp_path, shell) as runner:
        await runner.run_examples("distributed-lock-py/README.md", "Run")
        await runner.run_section("distributed-lock-py/README.md", "First locks")
        await runner.run_section("distributed-lock-py/README.md", "Shared and exclusive locks")

        first_terminal = asyncio.create_task(
            runner.run_section("distributed-lock-py/README.md", "Deadlock detection", 0)
        )
        await runner.poll("curl -sL 127.0.0.1:8000/locks", '"waiters":[{"client_id":"ann"')
        await runner.run_section("distributed-lock-py/README.md", "Deadlock detection", 1)
        await first_terminal

        leader = json.loads(await runner.run("curl -s 127.0.0.1:8000/status"))["leader_id"]
        others = [node for name, node in runner.nodes.items() if name != leader]

        def count_elections() -> int:
            return sum(node.output().count("WON election") for node in others)

        elections_before = count_elections()
        await runner.stop(leader)
        await until(lambda: count_elections() > elections_before, "another node has won")
        runner.restart(leader)
        await runner.run_section("distributed-lock-py/README.md", "Leader failover")


async def test_queue(shell: str, tmp_path: Path) -> None:
    with ReadmeRunner("queue", tmp_path, shell) as runner:
        await runner.run_examples("queue-py/README.md", "Run it")
        # A node that is ready can still be handing over partitions.
        await runner.poll("curl -s 127.0.0.1:8000/ring", '"owned":27', '"owned":23', '"owned":14')
        await runner.run_section("queue-py/README.md", "First messages")
        await runner.run_section("queue-py/README.md", "Consistent hashing: the owner of a queue")
        await runner.run_section("queue-py/README.md", "Multiple producers and consumers")
        await runner.run_section("queue-py/README.md", "Redelivery: at-least-once delivery")
        await wait_for_any_log(runner, "queue nama-antrean: lease expired")

        await runner.stop("nodeA", "nodeB", "nodeC")
        runner.restart("nodeB")
        runner.restart("nodeC")
        await runner.run_section("queue-py/README.md", "Persistence, replication and recovery")


async def test_cache(shell: str, tmp_path: Path) -> None:
    with ReadmeRunner("cache", tmp_path, shell) as runner:
        await runner.run_examples("cache-py/README.md", "Run it")
        await runner.run_section("cache-py/README.md", "Reads, writes and invalidation")
        await runner.nodes["nodeB"].wait_log("INVALIDATE key=nama-kota S->I from=nodeA")
        await runner.run_section("cache-py/README.md", "LRU eviction")
        await runner.nodes["nodeA"].wait_log("EVICT key=old M->I")
        await runner.run_section("cache-py/README.md", "Metrics: performance monitoring")


async def test_secure_store(shell: str, tmp_path: Path) -> None:
    with ReadmeRunner("secure", tmp_path, shell) as runner:
        for start_command in shell_commands("secure-app-py/README.md", "Run")[:2]:
            await runner.run(*start_command)
        status = 'curl -sk -H "Authorization: Bearer token-admin-123" https://127.0.0.1:8000/status'
        await runner.poll(status, '"in_step":true')
        await runner.run_section("secure-app-py/README.md", "Roles (RBAC)")
        await runner.run_section("secure-app-py/README.md", "Replication")
        await runner.run_section("secure-app-py/README.md", "Audit log")
        await runner.run_section("secure-app-py/README.md", "TLS")
