"""The recipes and the manuals name the version of Node.js that .node-version requires."""

import re
from collections.abc import Iterator
from pathlib import Path

from scripts.tests.nodejs import REQUIRED_VERSION
from scripts.tests.sandbox import ROOT

SKIPPED_DIRECTORIES = {"build", "data", "node_modules", "vendor", "__pycache__"}
# A line break and a comment's slashes can separate the name from the version.
MENTION = re.compile(r"Node\.js[\s/]+v?(\d+)")


def find_versions(path: Path) -> set[int]:
    return {int(version) for version in MENTION.findall(path.read_text("utf-8"))}


def find_manuals() -> Iterator[Path]:
    """Yield each Markdown page except the changelog, which also describes earlier releases."""
    for directory, subdirectories, names in ROOT.walk():
        subdirectories[:] = [
            name
            for name in subdirectories
            if name not in SKIPPED_DIRECTORIES and not name.startswith(".")
        ]
        yield from (
            directory / name for name in names if name.endswith(".md") and name != "CHANGELOG.md"
        )


def test_each_recipe_names_the_required_version():
    versions = {path.name: find_versions(path) for path in ROOT.glob("recipes/**/*.mjs")}
    assert versions
    assert versions == {name: {REQUIRED_VERSION} for name in versions}


def test_manuals_name_only_the_required_version():
    versions = {path: found for path in find_manuals() if (found := find_versions(path))}
    assert versions
    assert versions == {path: {REQUIRED_VERSION} for path in versions}
