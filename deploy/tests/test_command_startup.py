"""The commands load the HTTP server only to run a node, because that doubles their startup time."""

import os
import subprocess
import sys

import pytest

from testkit.fixtures.services import LAYOUTS


@pytest.mark.parametrize("package", [layout.package for layout in LAYOUTS.values()])
def test_command_does_not_import_aiohttp(package, import_path):
    program = f"import sys, {package}.cli.main; sys.exit('aiohttp' in sys.modules)"
    environment = os.environ | {"PYTHONPATH": import_path}
    assert subprocess.run([sys.executable, "-c", program], env=environment).returncode == 0
