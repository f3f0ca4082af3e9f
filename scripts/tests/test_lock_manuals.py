"""Run the lock manager's examples for the command, for watches and for the Python client."""

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from scripts.tests.manual_pages import (
    code_blocks,
    matches_example,
    python_program,
    shell_commands,
    shell_lines,
)
from scripts.tests.nodejs import requires_nodejs
from scripts.tests.releases import MAIN_FILES, client_environment, run_python, send, service_cluster
from scripts.tests.sandbox import ROOT
from scripts.tests.session_runner import SessionRunner

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
    pytest.mark.skipif(not shutil.which("curl"), reason="requires curl"),
]


async def test_command_manual(tmp_path):
    blocks = code_blocks(
        "distributed-lock-py/docs/http.md", "Use locks in shell scripts and crontabs"
    )
    page = "".join(block.text for block in blocks)
    expected_outputs = iter(re.findall(r"^[^#].*\n(?:#   (.*)\n)?", page, re.MULTILINE))
    # The examples start the command from nested shells, so it must be a file on the PATH.
    program = tmp_path / "lock-manager"
    program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m lock_manager "$@"\n')
    program.chmod(0o755)
    main_file = ROOT / MAIN_FILES["lock"]
    async with service_cluster("lock", main_file, tmp_path) as cluster:
        env = os.environ | {
            "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(main_file.parent),
            "LOCK_MANAGER_URL": ",".join(cluster.urls),
        }
        for line in shell_lines(
            "distributed-lock-py/docs/http.md", "Use locks in shell scripts and crontabs"
        ):
            output = run_bash(line, env)
            assert matches_example(output, next(expected_outputs) or output.strip()), line


def run_bash(line, env):
    command = ["bash", "-c", line]
    result = subprocess.run(
        command, env=env, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, (line, result.stderr)
    return result.stdout


async def test_http_manual_and_readme_program(tmp_path):
    with SessionRunner("lock", tmp_path) as runner:
        for command, _ in shell_commands("distributed-lock-py/README.md", "Run"):
            await runner.run(command)
        await runner.run_examples(
            "distributed-lock-py/docs/http.md", "Acquire, renew and release a lock"
        )
        await runner.run_examples("distributed-lock-py/docs/http.md", "Withdraw an acquire")
        await runner.run_examples(
            "distributed-lock-py/docs/http.md", "Elect and follow a leader over HTTP"
        )
        program = shlex.quote(python_program("distributed-lock-py/README.md"))
        source_dir = shlex.quote(str((ROOT / MAIN_FILES["lock"]).parent))
        output = await runner.run(f"(cd {source_dir} && python -c {program})")
        assert matches_example(output, "writing with fencing token …")


async def test_first_program_of_clients_manual(tmp_path):
    # test_project_manuals_long.py runs these commands.
    setup = shell_lines("recipes/README.md", "Recipes")[:2]
    assert shell_lines("docs/clients.md", "Install a client and run a first program") == setup
    program = python_program("docs/clients.md", "Install a client and run a first program")
    async with service_cluster("lock", ROOT / MAIN_FILES["lock"], tmp_path) as cluster:
        environment = client_environment("lock", cluster, None)
        output = await run_python("-c", program, cwd=tmp_path, env=environment)
    assert matches_example(output, "writing with fencing token 1")


@requires_nodejs()
async def test_election_recipe_stops_leading_after_a_release(tmp_path):
    async def read_line():
        return (await asyncio.wait_for(elector.stdout.readline(), 60)).decode().strip()

    program = ROOT / "recipes/election.mjs"
    async with service_cluster("lock", ROOT / MAIN_FILES["lock"], tmp_path) as cluster:
        env = os.environ | {"LOCK_MANAGER_URL": ",".join(cluster.urls)}
        elector = await asyncio.create_subprocess_exec(
            "node", program, env=env, stdout=asyncio.subprocess.PIPE
        )
        try:
            assert await read_line() == "leading with token 1"
            body = {"lock_name": "reports", "reason": "test"}
            await send(cluster, 0, "/admin/force_release", body)
            assert await read_line() == "no longer leading"
            assert await read_line() == "leading with token 2"
        finally:
            elector.kill()
            await elector.communicate()
