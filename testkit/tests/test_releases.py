"""The versions agree with each other, and the upgrade tests start from the right release."""

import re
import tomllib
from importlib import import_module
from pathlib import Path

from testkit.fixtures.services import LAYOUTS
from testkit.releases import LAST_VERSION, RELEASES

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text("utf-8")
SECTIONS = re.findall(r"^## (\S+)", CHANGELOG, re.MULTILINE)


def test_all_packages_have_the_latest_version():
    testkit = tomllib.loads((ROOT / "testkit/pyproject.toml").read_text("utf-8"))["project"]
    versions = {import_module(layout.package).__version__ for layout in LAYOUTS.values()}
    latest = next(section for section in SECTIONS if section != "Unreleased")
    assert versions | {testkit["version"]} == {latest}


def test_upgrades_start_from_the_release_before_the_current_changes():
    assert SECTIONS[1] == LAST_VERSION, "add the release to testkit/releases.py"


def test_manual_lists_the_commit_of_each_release():
    page = (ROOT / "docs/upgrading.md").read_text("utf-8")
    assert dict(re.findall(r"^\| ([\d.]+) \| ([0-9a-f]+) \|", page, re.MULTILINE)) == RELEASES
