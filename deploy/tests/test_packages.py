"""Tests of the contents and metadata of the wheels."""

import shutil
import subprocess
import sys
import tomllib
import zipfile

import pytest

from deploy.tests.installed import ROOT, SERVICES

pytestmark = pytest.mark.full

BUILD_WHEEL = "import sys, setuptools.build_meta as backend; backend.build_wheel(sys.argv[1])"
NOT_NEEDED = shutil.ignore_patterns(".*", "__pycache__", "data", "tests", "build", "*.egg-info")


def read_project(directory):
    return tomllib.loads((directory / "pyproject.toml").read_text("utf-8"))["project"]


def build_wheel(directory, work_dir):
    """Build a copy of a directory, and return the names of the files in its wheel."""
    source = shutil.copytree(directory, work_dir / "source", ignore=NOT_NEEDED)
    subprocess.run(
        [sys.executable, "-c", BUILD_WHEEL, work_dir], cwd=source, check=True, capture_output=True
    )
    with zipfile.ZipFile(next(work_dir.glob("*.whl"))) as wheel:
        (license_name,) = [name for name in wheel.namelist() if name.endswith("licenses/LICENSE")]
        assert wheel.read(license_name) == (ROOT / "LICENSE").read_bytes()
        return {name for name in wheel.namelist() if ".dist-info/" not in name}


def test_wheels_have_types_and_license_and_the_top_level_wheel_has_all_of_them(tmp_path):
    files = set()
    for command, directory in SERVICES.items():
        files |= build_wheel(directory, tmp_path / command)
        assert f"{command.replace('-', '_')}/py.typed" in files
    assert build_wheel(ROOT, tmp_path / "all") == files


def test_top_level_project_has_the_commands_and_dependencies_of_all_services():
    combined, projects = read_project(ROOT), [read_project(path) for path in SERVICES.values()]
    assert set(combined["dependencies"]) == {
        dependency for project in projects for dependency in project["dependencies"]
    }
    for table in ("scripts", "optional-dependencies"):
        expected = {key: value for each in projects for key, value in each.get(table, {}).items()}
        assert combined.get(table, {}) == expected
