"""The commands of docs/upgrading.md."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.tests.manual_pages import matches_example, shell_commands, shell_lines
from scripts.tests.releases import MAIN_FILES, main_file_of, service_cluster
from scripts.tests.sandbox import ROOT
from scripts.tests.test_data_directories import run_tool
from testkit.cluster import until
from testkit.fixtures.services import LAYOUTS
from testkit.releases import LAST_RELEASE, LAST_VERSION, RELEASES

pytestmark = pytest.mark.full


def check_installation(command: str, source: Path, target: Path) -> str:
    """Run a pip command offline, and return the name and version of the package that it installs.

    The requirements need a package index, so only the existence of their file is checked.
    """
    pip, install, option, requirements, package = command.split()
    assert (pip, install, option) == ("pip", "install", "-r")
    assert (source / requirements).is_file()
    offline = ["--no-index", "--no-deps", "--no-build-isolation", "--no-compile"]
    argv = [sys.executable, "-m", pip, install, *offline, f"--target={target}", package]
    subprocess.run(argv, cwd=source, check=True)
    (metadata,) = target.glob("*.dist-info")
    return metadata.stem


@pytest.mark.cluster
@pytest.mark.parametrize("service", LAYOUTS)
async def test_node_is_safe_to_stop(service, tmp_path):
    program = LAYOUTS[service].package.replace("_", "-")
    examples = shell_commands("docs/upgrading.md", "Restart a node")
    ((command, expected),) = (example for example in examples if example[0].startswith(program))
    env = {"SECURE_STORE_NODE_REPLICATION": "available"}  # A strict pair is never safe to stop.
    async with service_cluster(service, main_file_of(service), tmp_path, env) as cluster:

        async def read_approval():
            code, output = await run_tool(service, cluster, *command.split()[1:])
            assert "safe to stop" in output or code == 69, output
            return output if code == 0 else None

        # The manual repeats the command. A new cluster can be safe, and then briefly unsafe again.
        output = await until(read_approval, "the node to be safe to stop")
    assert matches_example(output, expected or "… is safe to stop"), output


def test_upgrade_installs_each_service_with_its_requirements():
    directories = [Path(main_file).parts[0] for main_file in MAIN_FILES.values()]
    assert shell_lines("docs/upgrading.md", "Upgrade one node at a time") == [
        f"pip install -r {directory}/requirements.txt ./{directory}" for directory in directories
    ]
    assert all((ROOT / directory / "requirements.txt").is_file() for directory in directories)


@pytest.mark.skipif(sys.platform == "win32", reason="the commands are pasted into bash")
@pytest.mark.parametrize("version", RELEASES)
def test_rollback_commands_install_each_release(version, tmp_path):
    main_file_of("queue", version)  # This skips the test if the git history is missing.
    checkout, install = shell_lines("docs/upgrading.md", "Roll back")
    checkout = checkout.replace(LAST_RELEASE, RELEASES[version]).replace(LAST_VERSION, version)
    clone = f"git clone --quiet --shared --no-checkout {shlex.quote(str(ROOT))} clone && cd clone"
    script = f"{clone} && {checkout} && pwd"
    output = subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True)
    source = Path(output.splitlines()[-1])
    assert check_installation(install, source, tmp_path / "site") == f"message_queue-{version}"
