"""The commands in docs/data-directories.md, and the repair of a partly upgraded cluster."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.tests.manual_pages import matches_example, shell_commands
from scripts.tests.releases import MAIN_FILES, main_file_of, send, service_cluster
from scripts.tests.sandbox import ROOT
from scripts.tests.test_rolling_upgrade import WORKLOADS
from testkit.cluster import Cluster, until
from testkit.fault_table import workloads
from testkit.fixtures.services import LAYOUTS, TOKEN
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]

SERVICES = ["lock", "queue", "cache", "secure"]


async def run_tool(service: str, cluster: Cluster, *arguments: str) -> tuple[int, str]:
    package = LAYOUTS[service].package
    variables = {
        "PYTHONPATH": str((ROOT / MAIN_FILES[service]).parent),
        f"{package.upper()}_URL": ",".join(cluster.urls),
        "SECURE_STORE_TOKEN": TOKEN,
    }
    result = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", package, *arguments],
        cwd=cluster.root,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return result.returncode, result.stdout + result.stderr


async def wait_safe_to_stop(service: str, cluster: Cluster, index: int) -> None:
    async def is_safe() -> bool:
        code, output = await run_tool(
            service, cluster, "status", "--safe_to_stop", cluster.urls[index]
        )
        assert "safe to stop" in output or code == 69, output
        return code == 0

    await until(is_safe, "the node to be safe to stop")


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def test_manual(tmp_path):
    async def run_example(command: str, expected: str) -> None:
        arguments = [
            argument.replace("data/node2", str(cluster.views[1].data_dir))
            for argument in command.split()[1:]
        ]
        code, output = await run_tool("lock", cluster, *arguments)
        assert code == 0, output
        assert not expected or matches_example(output, expected), output

    doctor_examples = [
        *shell_commands("docs/data-directories.md", "Inspect a stopped node"),
        *shell_commands("docs/data-directories.md", "Accept a loss"),
    ]
    (prepare,) = shell_commands("docs/data-directories.md", "Replace a disk without systemd")
    async with service_cluster("lock", ROOT / MAIN_FILES["lock"], tmp_path) as cluster:
        await wait_safe_to_stop("lock", cluster, 1)
        await cluster.nodes[1].terminate()
        for example in doctor_examples:
            await run_example(*example)
        shutil.rmtree(cluster.views[1].data_dir)
        await run_example(*prepare)
        cluster.nodes[1].argv.append("--require_prepared_dir")
        cluster.nodes[1].start()
        await cluster.ready(1)


@pytest.mark.parametrize("service", SERVICES)
async def test_tools_work_alike_in_all_services(service, tmp_path):
    async def find_cluster_id() -> str | None:
        return (await send(cluster, 1, "/status"))["directory"]["cluster_id"]

    env = {"SECURE_STORE_NODE_REPLICATION": "available"}  # A strict pair is never safe to stop.
    async with service_cluster(service, ROOT / MAIN_FILES[service], tmp_path, env) as cluster:
        node, directory, name = (
            cluster.nodes[1],
            cluster.views[1].data_dir,
            LAYOUTS[service].nodes[1],
        )
        await WORKLOADS[service](cluster, 0)
        cluster_id = await until(find_cluster_id, "a cluster ID")
        await wait_safe_to_stop(service, cluster, 1)
        assert await node.terminate() == 0
        for other, exit_code in ((cluster.urls[0], 1), ("no-such-node", 2)):
            code, output = await run_tool(service, cluster, "status", "--safe_to_stop", other)
            assert code == exit_code, output

        files, doctor = read_files(directory), ("doctor", f"--data_dir={directory}")
        _, output = await run_tool(service, cluster, *doctor)
        assert all(text in output for text in (cluster_id, name, "intact")), output
        assert read_files(directory) == files

        shutil.rmtree(directory)
        node.argv.append("--require_prepared_dir")
        node.start()
        assert (await node.wait(), read_files(directory)) == (2, {})
        assert (await run_tool(service, cluster, *doctor, "--prepare", name))[0] == 0
        node.start()
        await cluster.ready(1)
        await WORKLOADS[service](cluster, 1)
        assert await until(find_cluster_id, "a cluster ID") == cluster_id


@pytest.mark.parametrize("service", SERVICES)
async def test_first_upgraded_node_is_repaired_by_the_last_release(service, tmp_path):
    old_main_file = main_file_of(service, LAST_VERSION)
    async with service_cluster(service, old_main_file, tmp_path) as cluster:
        await WORKLOADS[service](cluster, 0)
        await wait_safe_to_stop(service, cluster, 1)
        node = cluster.nodes[1]
        node.kill()
        for pattern in workloads.WORKLOADS[service].data_files:
            for path in list(cluster.views[1].data_dir.glob(pattern)):
                path.unlink()
        node.argv[1] = str(ROOT / MAIN_FILES[service])
        node.start()
        await cluster.ready(1)
        await WORKLOADS[service](cluster, 1)
