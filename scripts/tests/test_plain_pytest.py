"""A plain `pytest` works as the manual describes it, or names the requirements file to install."""

import os
import shutil
import subprocess
import sys
from importlib.metadata import distribution

import pytest
from packaging.requirements import Requirement

from scripts.tests.manual_pages import shell_lines
from scripts.tests.sandbox import ROOT

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires symbolic links"),
]
SERVICES = ["distributed-lock-py", "queue-py", "cache-py", "secure-app-py"]


def link_packages(site, service, without=""):
    """Fill a directory with only the packages that the manual's test commands install."""
    install, run = shell_lines("docs/running.md", "Run pytest yourself")
    assert run == "pytest"
    files = [ROOT / service / name for name in install.split(" -r ")[1:]]
    lines = [line for file in files for line in file.read_text().splitlines()]
    for pin in (Requirement(line) for line in lines if not line.startswith("#")):
        if pin.name != without and (pin.marker is None or pin.marker.evaluate()):
            package = distribution(pin.name)
            for name in {path.parts[0] for path in package.files}:
                if not (site / name).exists():
                    (site / name).symlink_to(package.locate_file(name))


def collect(site, directory, *arguments):
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    return subprocess.run(
        [sys.executable, "-S", "-P", "-m", "pytest", "--collect-only", "-q", *arguments],
        cwd=ROOT / directory,
        env=env | {"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
    )


def failure_line(result):
    assert result.returncode != 0
    (line,) = result.stderr.strip().splitlines()
    return line


@pytest.mark.parametrize("directory", ["distributed-lock-py/src", *SERVICES[1:]])
def test_manual_installs_enough_to_collect_the_quick_suite(tmp_path, directory):
    link_packages(tmp_path, directory.partition("/")[0])
    result = collect(tmp_path, directory)
    assert result.returncode == 0, result.stdout[-3000:] + result.stderr
    assert "requirements-full.txt" in result.stdout


@pytest.mark.parametrize(
    ("directory", "package", "file"),
    [
        ("queue-py", "pytest-asyncio", "testkit/requirements.txt"),
        ("queue-py", "hypothesis", "testkit/requirements.txt"),
        ("queue-py/tests", "aiofiles", "queue-py/requirements.txt"),
        (".", "msgspec", "cache-py/requirements.txt"),
    ],
)
def test_missing_package_is_reported_in_one_line(tmp_path, directory, package, file):
    link_packages(tmp_path, "queue-py", without=package)
    result = collect(tmp_path, directory)
    assert str(ROOT / file) in failure_line(result)
    assert not result.stdout


def test_named_file_of_the_full_suite_reports_its_requirements(tmp_path):
    link_packages(tmp_path, "queue-py")
    result = collect(tmp_path, "queue-py", "tests/sqs/test_sdk_clients.py")
    assert "requirements-full.txt" in failure_line(result)


@pytest.mark.parametrize("service", SERVICES)
def test_copied_service_reports_that_it_needs_the_repository(tmp_path, service):
    link_packages(tmp_path, service)
    (tmp_path / "copy/tests").mkdir(parents=True)
    shutil.copy(ROOT / service / "tests/conftest.py", tmp_path / "copy/tests")
    assert "whole repository" in failure_line(collect(tmp_path, tmp_path / "copy"))
