"""The scripts and the exported labs get a supported Python on a machine that lacks one.

The scripts are tested from real Python 3.8 to 3.13, in bash and PowerShell 7. They use the real
uv, which downloads a local Python from loopback. uv's download from the internet is not tested, and
neither are the installation commands that the scripts print.
"""

import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

import interpreter
from interpreter import PYTHON_VERSION
from scripts.tests.laptop import Laptop, find_pyenv_python, find_uv, serve_downloads
from scripts.tests.sandbox import ROOT, SCRIPTS, free_port_base, stub_sandbox
from testkit.labs import workspace
from testkit.labs.catalog import LABS

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform != "linux", reason="serves a Python for Linux"),
]
PWSH = shutil.which("pwsh") or ""
SHELLS = [
    pytest.param("bash", "sh", id="bash"),
    pytest.param(PWSH, "ps1", id="pwsh", marks=pytest.mark.skipif(not PWSH, reason="needs pwsh")),
]


@pytest.fixture(scope="module")
def downloads(tmp_path_factory):
    with serve_downloads(tmp_path_factory.mktemp("downloads")) as variables:
        yield variables


@pytest.fixture
def laptop(tmp_path):
    return Laptop(tmp_path)


@pytest.fixture
def scripts(tmp_path):
    """Provide a copy of the scripts, for tests that need no service."""
    ignore = shutil.ignore_patterns("tests", "__pycache__")
    return shutil.copytree(SCRIPTS, tmp_path / "tugas é" / "scripts", ignore=ignore)


def find_python(laptop, scripts, shell="bash", suffix="sh"):
    function = {"sh": "find_python", "ps1": "Find-Python"}[suffix]
    return laptop.run(shell, "-c", f". '{scripts}/lib.{suffix}'; {function}", cwd=scripts.parent)


def assert_is_downloaded(laptop, result):
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith(str(laptop.home / ".local/share/uv/python"))
    assert not interpreter.probe(result.stdout.strip()).defect


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
def test_start_needs_only_an_old_python(laptop, downloads, tmp_path, shell, suffix):
    minor = {"sh": 8, "ps1": 13}[suffix]
    laptop.add_program("python3", find_pyenv_python(minor))
    with stub_sandbox(tmp_path / "tugas é") as sandbox:
        shutil.rmtree(sandbox.root / ".venv")
        (sandbox.root / "queue-py/requirements.txt").write_text("linked\n")
        laptop.variables |= downloads | {"PORT_BASE": str(sandbox.port_base)}
        start = (shell, sandbox.root / f"scripts/start.{suffix}", "queue")
        result = laptop.run(*start)
        assert result.returncode == 0, result.stderr
        assert f"but 3.{minor} is too old. Getting one through uv." in result.stderr
        assert len(sandbox.pids("queue")) == 3
        assert (sandbox.root / f".run/uv-{interpreter.UV_VERSION}/bin/uv").exists()
        # No profile is written, and no program is added to a directory that may be on the PATH.
        assert {path.name for path in laptop.home.iterdir()} <= {".cache", ".config", ".local"}
        assert not (laptop.home / ".local/bin").exists()
        assert laptop.run(*start).stderr == ""


def test_uv_is_installed_with_the_pip_of_a_venv(laptop, downloads, scripts):
    laptop.add_bare_python(find_pyenv_python(10), has_venv=True)
    laptop.variables |= downloads | {"PIP_REQUIRE_VIRTUALENV": "1", "PIP_USER": "1"}
    assert_is_downloaded(laptop, find_python(laptop, scripts))


def test_users_uv_replaces_a_missing_venv_module(laptop, downloads, scripts):
    laptop.add_bare_python(sys.executable, has_venv=False)
    laptop.add_program("uv", find_uv())
    laptop.variables |= downloads
    result = find_python(laptop, scripts)
    assert_is_downloaded(laptop, result)
    assert "has no venv module" in result.stderr
    assert not (scripts.parent / ".run").exists()

    laptop.variables["UV_OFFLINE"] = "1"
    assert find_python(laptop, scripts).stdout == result.stdout


def test_outdated_uv_is_passed_over(laptop, downloads, scripts):
    """An old uv has no download for the required Python, or only that of a prerelease."""
    laptop.add_program("python3", find_pyenv_python(10))
    (laptop.bin / "uv").write_text('#!/bin/sh\n[ "$1" = --version ] && echo uv 0.9.10\n')
    (laptop.bin / "uv").chmod(0o755)
    laptop.variables |= downloads
    assert_is_downloaded(laptop, find_python(laptop, scripts))


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
def test_uv_alone_is_enough(laptop, downloads, scripts, shell, suffix):
    laptop.add_program("uv", find_uv())
    laptop.variables |= downloads
    assert_is_downloaded(laptop, find_python(laptop, scripts, shell, suffix))


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
def test_pyenv_may_lack_the_required_version(laptop, downloads, scripts, shell, suffix):
    """The real pyenv has only Python 3.8, and obeys .python-version inside the checkout."""
    old_python, root = find_pyenv_python(8).parents[1], laptop.home / ".pyenv"
    (root / "versions").mkdir(parents=True)
    (root / "versions" / old_python.name).symlink_to(old_python)
    (root / "version").write_text(old_python.name)
    # pyenv needs many tools, but would fall back to the system's Python.
    (root / "tools").mkdir()
    for tool in Path("/usr/bin").iterdir():
        if not tool.name.startswith("python"):
            (root / "tools" / tool.name).symlink_to(tool)
    pyenv = f'PATH="{root}/tools" exec "{old_python.parents[1]}/bin/pyenv"'
    (laptop.bin / "python3").write_text(f'#!/bin/sh\n{pyenv} exec python3 "$@"\n')
    (laptop.bin / "python3").chmod(0o755)
    shutil.copy(ROOT / ".python-version", scripts.parent)
    laptop.variables |= downloads
    assert "is not installed" in laptop.run("python3", "-V", cwd=scripts.parent).stderr
    assert_is_downloaded(laptop, find_python(laptop, scripts, shell, suffix))


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
def test_cluster_can_be_stopped_with_an_old_environment(laptop, tmp_path, shell, suffix):
    laptop.add_program("python3", sys.executable)
    with stub_sandbox(tmp_path / "checkout") as sandbox:
        assert sandbox.run("start.sh", "queue").returncode == 0
        venv = [find_pyenv_python(11), "-m", "venv", "--clear", "--without-pip"]
        subprocess.run([*venv, sandbox.root / ".venv"], check=True)
        laptop.variables["PORT_BASE"] = str(sandbox.port_base)
        result = laptop.run(shell, sandbox.root / f"scripts/stop.{suffix}")
        assert result.returncode == 0, result.stderr
        assert not sandbox.pids("queue")


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
def test_supported_python_is_preferred_to_a_download(laptop, scripts, shell, suffix):
    laptop.add_program("python3", find_pyenv_python(9))
    laptop.add_program(f"python{PYTHON_VERSION}", sys.executable)
    result = find_python(laptop, scripts, shell, suffix)
    assert (result.stdout.strip(), result.stderr) == (sys.executable, "")


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
def test_selected_python_is_not_replaced(laptop, scripts, shell, suffix):
    laptop.add_program("python3", sys.executable)
    laptop.variables["PYTHON"] = str(find_pyenv_python(8))
    result = laptop.run(shell, scripts / f"start.{suffix}")
    assert result.returncode == 1
    assert f"Python {PYTHON_VERSION} or newer is required" in result.stderr
    assert "3.8 is too old" in result.stderr
    assert not (scripts.parent / ".venv").exists()


@pytest.mark.parametrize(("shell", "suffix"), SHELLS)
@pytest.mark.parametrize("minor", [None, 8])
def test_offline_machine_gets_one_command(laptop, scripts, shell, suffix, minor):
    if minor:
        laptop.add_program("python3", find_pyenv_python(minor))
    result = laptop.run(shell, scripts / f"start.{suffix}")
    assert result.returncode == 1
    assert result.stderr.endswith(":\n  curl -LsSf https://astral.sh/uv/install.sh | sh\n")
    assert not list(scripts.parent.glob(".*/*"))


def test_remains_of_a_failed_venv_get_one_command(laptop, scripts, tmp_path):
    """Without Debian's venv package, `python3 -m venv` leaves an environment that lacks pip."""
    laptop.add_bare_python(sys.executable, has_venv=False)
    laptop.add_program("apt-get", "/bin/false")
    (tmp_path / "requirements.txt").touch()
    laptop.variables["PYTHONPATH"] = str(ROOT)  # For nodekit.
    venv = tmp_path / "bare"
    result = laptop.run("python3", scripts / "environment.py", venv, tmp_path / "requirements.txt")
    assert result.returncode == 1
    assert result.stderr.endswith(f"apt-get install python3.{sys.version_info.minor}-venv\n")


def test_failed_download_gets_one_command(laptop, scripts):
    laptop.add_program("python3", find_pyenv_python(10))
    laptop.add_program("uv", find_uv())
    result = find_python(laptop, scripts)
    assert result.returncode == 1
    assert result.stderr.endswith(f':\n  "{laptop.bin}/uv" python install {PYTHON_VERSION}\n')


@pytest.mark.parametrize(
    ("platform", "program", "minor", "has_pip", "remedy"),
    [
        ("win32", "winget", 9, True, f"winget install --id Python.Python.{PYTHON_VERSION}"),
        ("darwin", "brew", 9, True, f"brew install python@{PYTHON_VERSION}"),
        ("darwin", "curl", 9, True, "curl -LsSf https://astral.sh/uv/install.sh | sh"),
        ("linux", "dnf", 9, True, "curl -LsSf https://astral.sh/uv/install.sh | sh"),
        ("linux", "apt-get", 15, True, "sudo apt-get install python3.15-venv"),
        ("linux", "apt-get", 10, False, "sudo apt-get install python3.10-venv"),
        ("linux", "apt-get", 10, True, "curl -LsSf https://astral.sh/uv/install.sh | sh"),
    ],
)
def test_remedy_fits_the_system(monkeypatch, platform, program, minor, has_pip, remedy):
    python = interpreter.Interpreter("python3", minor, has_venv=False, has_pip=has_pip)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        patch.setattr(shutil, "which", lambda name, **_: name if name == program else None)
        assert interpreter.choose_remedy([python]) == remedy


def test_exported_lab_needs_only_an_old_python(laptop, downloads, tmp_path):
    lab, directory = LABS[4], tmp_path / "tugas é"
    workspace.write_files(workspace.build_files(lab), directory)
    # Without a pin that is missing, any supported Python would count as complete.
    (directory / "requirements.txt").write_text("linked==1\n")
    # The student has created an environment with the old Python, and has activated it.
    subprocess.run([find_pyenv_python(8), "-m", "venv", "--without-pip", directory / ".venv"])
    laptop.add_program("python3", directory / ".venv/bin/python")
    laptop.variables |= downloads
    check, cluster = re.findall(r"^python3 .*", (directory / "README.md").read_text(), re.MULTILINE)
    result = laptop.run(*check.split(), cwd=directory)
    assert "Getting one through uv." in result.stderr
    assert (result.returncode, "Broken rule" in result.stdout) == (1, True), result.stderr

    for file in lab.files:
        shutil.copy(ROOT / file.path, directory / file.path)
    with subprocess.Popen(
        [*cluster.split(), f"--port={free_port_base()}"],
        cwd=directory,
        env=laptop.variables,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert any("is ready. Press Ctrl-C" in line for line in process.stdout)
            _name, url = next(process.stdout).split()
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as page:
                assert b"<html" in page.read()
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate()
    assert process.returncode == 0
