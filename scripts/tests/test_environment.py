"""Tests of environment.py, which creates virtual environments and installs requirements."""

import subprocess
import sys
from pathlib import Path

import pytest

from scripts.tests.sandbox import SCRIPTS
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
