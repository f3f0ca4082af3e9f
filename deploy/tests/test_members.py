"""Run the commands of docs/members.md with each service, on nodes with TLS, tokens and a secret."""

import asyncio
import json
import re
import shlex
import sys
from collections import defaultdict
from contextlib import ExitStack

import pytest

from nodekit.tests.test_tls import make_certificate, save_pem
from scripts.tests.manual_pages import shell_lines
from scripts.tests.sandbox import LONG_TIMEOUTS
from testkit.browser import tokens_file
from testkit.cluster import NodeProcess, until, unverified_tls_context
from testkit.cluster.ports import free_port
from testkit.fixtures.services import TOKEN

pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.timeout(300)]


class Operator(ExitStack):
    """A runner that applies the manual's commands to one service, on free ports."""

    def __init__(self, package, root, import_path):
        super().__init__()
        self._package, self._root, self._count = package, root, 0
        self._ports = defaultdict(free_port)
        pem = str(save_pem(root, "node", make_certificate("node")))
        variables = dict.fromkeys(("TLS_CERT", "TLS_KEY", "TLS_CA", "CA"), pem) | {
            "TOKENS_FILE": tokens_file(root, **{TOKEN: "admin"}).partition("=")[2],
            "TOKEN": TOKEN,
            "URL": self.address(8000),
        }
        if (
            package == "secure_store"
        ):  # Its nodes have a prefix of their own, and get flags instead.
            variables = {name: variables[name] for name in ("CA", "TOKEN", "URL")}
        self._env = {f"{package.upper()}_{name}": value for name, value in variables.items()}
        self._env |= {**LONG_TIMEOUTS, "PYTHONPATH": import_path, "CLUSTER_SECRET": "sécret"}

    def address(self, port):
        return f"localhost:{self._ports[int(port)]}"

    def start(self, command):
        command = re.sub(r"127\.0\.0\.1:(\d+)", lambda match: self.address(match[1]), command)
        argv = [sys.executable, "-m", self._package, *shlex.split(command)[1:]]
        self._count += 1
        log = self._root / f"{self._count}.log"
        return self.enter_context(
            NodeProcess(command, argv, log=log, cwd=self._root, env=self._env)
        )

    async def run(self, command, exit_code=0):
        process = self.start(command)
        assert await process.wait(120) == exit_code, process.output()
        return [json.loads(line) for line in process.output().splitlines() if line.startswith("{")]


@pytest.mark.parametrize("package", ["lock_manager", "message_queue", "mesi_cache"])
async def test_manual(package, tmp_path, import_path):
    serve = shell_lines("docs/members.md", "Start a cluster")
    (list_members,) = shell_lines("docs/members.md", "List the members")
    prepare, join, add = shell_lines("docs/members.md", "Add a node")
    (remove,) = shell_lines("docs/members.md", "Remove a node")
    (remove_lost,) = shell_lines("docs/members.md", "Remove a failed node")
    both_urls = "--url=127.0.0.1:8000,127.0.0.1:8001"

    async def has_members(**connected):
        rows = await operator.run(f"{list_members} --json {both_urls}")
        assert all(list(row)[:4] == ["id", "addr", "state", "connected"] for row in rows)
        return {row["id"]: row["connected"] for row in rows} == connected

    with Operator(package, tmp_path, import_path) as operator:
        nodes = [operator.start(command) for command in serve]
        for port, node in enumerate(nodes, 8000):
            url = f"https://{operator.address(port)}/readyz"
            await node.wait_url(url, tls=unverified_tls_context())

        await operator.run(prepare)
        adding = operator.start(add)
        await adding.wait_log("--join=")
        operator.start(join)
        assert await adding.wait(120) == 0, adding.output()

        result = {"status": "removed", "id": "node1", "addr": operator.address(8000)}
        assert await operator.run(f"{remove} --json") == [result]
        nodes[2].kill()
        await until(lambda: has_members(node2=True, node3=False, node4=True))
        await operator.run(remove_lost)
        await until(lambda: has_members(node2=True, node4=True))


@pytest.mark.parametrize("package", ["lock_manager", "message_queue", "mesi_cache"])
async def test_one_flag_list_founds_grows_and_restarts(package, tmp_path, import_path):
    founders = "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002"

    def start(number):
        address = f"127.0.0.1:{8000 + number}"
        return operator.start(
            f"{package} serve --id=pod-{number} --addr={address} --advertise_addr={address} "
            f"--peers={founders} --join={founders} --behind_nat"
        )

    async def has_all_members():
        rows = await operator.run(f"{package} members list --json")
        members = sorted((row["id"], row["state"], row["connected"]) for row in rows)
        return members == [(f"pod-{number}", "member", True) for number in range(len(nodes))]

    async def wait_for_cluster():
        for port, node in enumerate(nodes, 8000):
            url = f"https://{operator.address(port)}/readyz"
            await node.wait_url(url, tls=unverified_tls_context(), timeout_s=120)
        await until(has_all_members, timeout_s=120)

    with Operator(package, tmp_path, import_path) as operator:
        nodes = [start(number) for number in range(3)]
        await wait_for_cluster()

        nodes += [start(3), start(4)]
        await wait_for_cluster()

        assert await asyncio.gather(*(node.terminate() for node in nodes)) == [0] * 5
        nodes = [start(number) for number in range(5)]
        await wait_for_cluster()


async def test_empty_cache_node_names_the_command_that_lets_it_join(tmp_path, import_path):
    async def start_until_ready(command, port):
        node = operator.start(command)
        url = f"https://{operator.address(port)}/readyz"
        await node.wait_url(url, tls=unverified_tls_context(), timeout_s=120)
        return node

    serve = "mesi-cache serve --id=added --addr=127.0.0.1:8001 --join=127.0.0.1:8000"
    with Operator("mesi_cache", tmp_path, import_path) as operator:
        await start_until_ready("mesi-cache serve --id=founder --addr=127.0.0.1:8000", 8000)
        added = await start_until_ready(serve, 8001)
        await operator.run("mesi-cache members add added")
        await added.terminate()

        added = operator.start(f"{serve} --data_dir=empty")
        # The rejection depends on whether the lost member was the coordinator, which is random.
        await added.wait_log("This node then joins without a restart")
        arguments = re.search(r"run `.*? (members remove .*?)`", added.output())[1]
        await operator.run(f"mesi-cache {arguments}")
        await operator.run("mesi-cache members add added")


async def test_store_lists_its_nodes_and_its_witness(tmp_path, import_path):
    async def has_roles():
        rows = await operator.run("secure-store members list --json")
        return [row["role"] for row in rows if row["connected"]] == [
            "primary",
            "replica",
            "witness",
        ]

    flags = "--peers=127.0.0.1:8000,127.0.0.1:8001 --tls_cert=node.pem --tls_key=node.pem"
    flags += " --tls_ca=node.pem"
    with Operator("secure_store", tmp_path, import_path) as operator:
        operator.start(f"secure-store witness --addr=127.0.0.1:8002 {flags}")
        flags += " --witness=127.0.0.1:8002"
        operator.start(f"secure-store serve --id=b --addr=127.0.0.1:8001 {flags}")
        primary = operator.start(f"secure-store serve --id=a --addr=127.0.0.1:8000 {flags}")
        url = f"https://{operator.address(8000)}/readyz"
        await primary.wait_url(url, tls=unverified_tls_context())
        await until(has_roles)
