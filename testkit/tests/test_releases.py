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


def test_changelog_installs_each_release_from_its_commit():
    """The newest section has no such command, because its last commit is not known yet."""
    sections = re.split(r"^## \S+", CHANGELOG, flags=re.MULTILINE)[2:]
    commands = {
        version: re.findall(r"^git worktree add .*", section, re.MULTILINE)
        for version, section in zip(SECTIONS[1:], sections, strict=True)
    }
    assert commands == {
        version: [f"git worktree add ../release-{version} {commit} && cd ../release-{version}"]
        for version, commit in RELEASES.items()
    }
