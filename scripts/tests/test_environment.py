"""Tests of environment.py, which creates virtual environments and installs requirements."""

import subprocess
import sys
from pathlib import Path

import pytest

from interpreter import interpreter_path, probe
from scripts.tests.laptop import find_pyenv_python, find_uv
from scripts.tests.sandbox import ROOT, SCRIPTS
from testkit.cluster.waiting import TIMEOUT_SCALE

pytestmark = pytest.mark.full


def prepare(venv: Path, *requirements: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(SCRIPTS / "environment.py"), str(venv), *map(str, requirements)],
        capture_output=True,
        text=True,
        timeout=100 * TIMEOUT_SCALE,
        check=False,
    )


def test_only_changed_requirements_are_installed(tmp_path: Path) -> None:
    venv, first, second = tmp_path / "an env", tmp_path / "a b.txt", tmp_path / "c.txt"
    first.write_text("# empty\n")
    second.write_text("# also empty\n")
    venv.mkdir()
    (venv / "work.txt").write_text("This directory is not a venv yet, so it must not be cleared.")
    result = prepare(venv, first, second)
    assert result.returncode == 0, result.stderr
    assert "Creating" in result.stdout
    assert (venv / "work.txt").exists()
    assert prepare(venv, first, second).stdout == ""

    second.write_text("# changed\n")
    assert prepare(venv, first, second).stdout == f"Installing {second}\n"

    second.write_text("no-such-package-in-here @ file:///no/such/file.whl\n")
    result = prepare(venv, first, second)
    assert result.returncode == 1
    assert "pip could not install" in result.stderr
    # A failed installation is not marked as installed, so the next run tries again.
    assert prepare(venv, first, second).returncode == 1


def add_package(venv: Path) -> Path:
    (packages,) = venv.glob("[Ll]ib/**/site-packages")
    (packages / "mine.py").touch()
    return (packages / "mine.py").relative_to(venv)


def test_environment_without_pip_is_not_deleted(tmp_path: Path) -> None:
    venv, requirements = tmp_path / ".venv", tmp_path / "requirements.txt"
    requirements.touch()
    subprocess.run([find_uv(), "venv", "--offline", "--python", sys.executable, venv], check=True)
    package = add_package(venv)
    result = prepare(venv, requirements)
    assert result.stdout == f"Installing {requirements}\n", result.stderr
    assert result.returncode == 0
    assert (venv / package).exists()


def test_unusable_environments_are_renamed(tmp_path: Path) -> None:
    venv, requirements = tmp_path / ".venv", tmp_path / "requirements.txt"
    requirements.touch()
    subprocess.run([find_pyenv_python(9), "-m", "venv", "--without-pip", venv], check=True)
    old_package = add_package(venv)
    assert f"Moved it to {venv}.old1" in prepare(venv, requirements).stdout

    broken_package = add_package(venv)
    interpreter_path(venv).unlink()
    assert f"Moved it to {venv}.old2" in prepare(venv, requirements).stdout
    assert (tmp_path / ".venv.old1" / old_package).exists()
    assert (tmp_path / ".venv.old2" / broken_package).exists()
    assert probe(interpreter_path(venv)).is_recent


def test_module_in_the_working_directory_does_not_break_the_probe(tmp_path, monkeypatch) -> None:
    (tmp_path / "json.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    assert probe(sys.executable).is_recent


def test_module_in_the_working_directory_does_not_break_pip(tmp_path, monkeypatch) -> None:
    for name in ("queue.py", "random.py"):
        (tmp_path / name).write_text("raise SystemExit(1)")
    (tmp_path / "requirements.txt").touch()
    monkeypatch.chdir(tmp_path)
    result = prepare(tmp_path / ".venv", tmp_path / "requirements.txt")
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("file", sorted(ROOT.glob("*-py/requirements.txt")))
def test_requirements_have_no_url(file: Path) -> None:
    """The universal resolver of uv opens a URL even if its marker is false."""
    assert "://" not in file.read_text("utf-8")
