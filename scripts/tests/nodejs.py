"""The version of Node.js that the project requires, and a marker for the tests that run it."""

import re
import shutil
import subprocess

import pytest

from scripts.tests.sandbox import ROOT

REQUIRED_VERSION = int((ROOT / ".node-version").read_text("utf-8"))


def _find_installed_version() -> int | None:
    """Return the major version of the `node` on the PATH, or None if there is no working one."""
    node = shutil.which("node")
    if node is None:
        return None
    # A version manager's shim exists, but fails, if the version in .node-version is not installed.
    result = subprocess.run([node, "--version"], capture_output=True, text=True, check=False)
    match = re.match(r"v(\d+)\.", result.stdout)
    return int(match[1]) if match else None


def requires_nodejs() -> pytest.MarkDecorator:
    """Return a marker that skips a test if Node.js is missing or too old."""
    version = _find_installed_version()
    return pytest.mark.skipif(
        version is None or version < REQUIRED_VERSION,
        reason=f"requires Node.js {REQUIRED_VERSION} or newer, found {version or 'none'}",
    )
