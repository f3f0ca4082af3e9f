"""Each copy of a required version agrees with its source."""

import re

import pytest

import interpreter
import nodekit
from scripts.tests.sandbox import ROOT

PYTHON_VERSION = (ROOT / ".python-version").read_text("utf-8").strip()
# The files that cannot read .python-version, each with the text before its copy of the version.
PYTHON_COPIES = [
    ("pyproject.toml", 'requires-python = ">='),
    ("*/pyproject.toml", 'requires-python = ">='),
    ("*-py/requirements.txt", "python_version < '"),
    ("*-py/deploy/Containerfile", "library/python:"),
    ("*-py/deploy/compose.yaml", "library/python:"),
    (".github/workflows/tests.yml", "image: python:"),
    ("scripts/lib.sh", "python3 python"),
    ("scripts/lib.ps1", "Python.Python."),
    ("README*.md", "Python "),
    ("*-py/README.md", "Python "),
    ("deploy/machines.md", "ython "),
    ("deploy/machines.md", "python"),
    ("docs/clients.md", "Python "),
    ("docs/running.md", "ython "),
]
LAUNCHER_VERSION = "3.8"


def test_version_checks_agree():
    assert nodekit.PYTHON_VERSION == interpreter.PYTHON_VERSION == PYTHON_VERSION


@pytest.mark.parametrize(("pattern", "prefix"), PYTHON_COPIES)
def test_copies_of_the_python_version_agree(pattern, prefix):
    files = list(ROOT.glob(pattern))
    assert files
    for file in files:
        # lib.sh has a range of versions, as in python3.{15..8}.
        text = file.read_text("utf-8").replace("3.{", "3.")
        versions = set(re.findall(re.escape(prefix) + r"(3\.\d+)", text))
        assert versions - {LAUNCHER_VERSION} == {PYTHON_VERSION}, file


def test_uv_has_one_pinned_version():
    assert f"uv=={interpreter.UV_VERSION}\n" in (ROOT / ".ci/requirements-uv.txt").read_text()
