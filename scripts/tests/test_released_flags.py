"""The current commands and nodes offer every subcommand and flag that a release's help listed."""

import json
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from scripts.tests.releases import MAIN_FILES, main_file_of
from testkit.fixtures.services import LAYOUTS
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@cache
def list_command_lines(service: str, version: str | None) -> set[str]:
    script = Path(__file__).with_name("released_flags.py")
    command = [sys.executable, script, main_file_of(service, version), LAYOUTS[service].package]
    return set(json.loads(subprocess.check_output(command)))


@pytest.mark.parametrize("version", RELEASES)
@pytest.mark.parametrize("service", MAIN_FILES)
def test_released_subcommands_and_flags_still_exist(service, version):
    released = list_command_lines(service, version)
    # These show that the script has understood the release's help.
    assert "main.py --id" in released
    assert version == "0.1.0" or f"{LAYOUTS[service].package} status --url" in released
    assert sorted(released - list_command_lines(service, None)) == []
