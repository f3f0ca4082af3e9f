"""Access to earlier releases through the repository's git history."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from scripts.tests.sandbox import ROOT

MAIN = {
    "lock": "distributed-lock-py/src/main.py",
    "queue": "queue-py/main.py",
    "cache": "cache-py/main.py",
    "secure": "secure-app-py/main.py",
}


def extract_release(commit: str, main: str, root: Path) -> Path:
    """Extract a service as of `commit` below `root`, and return the path of its main.py."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    directory = main.partition("/")[0]
    command = [
        "git",
        "-C",
        ROOT,
        "archive",
        "--format=zip",
        "-o",
        root / "old.zip",
        commit,
        directory,
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        pytest.skip(f"the git history is not available: {result.stderr.strip()}")
    shutil.unpack_archive(root / "old.zip", root / "released")
    return root / "released" / main
