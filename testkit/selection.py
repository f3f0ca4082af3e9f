"""Pytest plugin that divides the tests into a quick suite and a full suite.

A test marked `full` is slow or needs a large dependency, such as a browser. `scripts/test.sh` runs
the quick suite by default and installs only what that suite needs. If the command line names only
test files, all their tests run.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

_FULL_MODULE = re.compile(r"^pytestmark = (\[[^]]*)?pytest\.mark\.full\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the `--suite` option."""
    parser.addoption(
        "--suite",
        choices=("quick", "remaining", "full"),
        help="Run the tests without the `full` marker (quick), with it (remaining), or all (full).",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the quick suite from importing `full` modules, whose dependencies may be missing."""
    if config.getoption("suite") == "quick" and collection_path.match("test_*.py"):
        return bool(_FULL_MODULE.search(collection_path.read_text("utf-8"))) or None
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that do not belong to the selected suite."""
    suite = config.getoption("suite")
    named_paths = [Path(argument.partition("::")[0]) for argument in config.args]
    if suite in (None, "full") or all(path.is_file() for path in named_paths):
        return
    quick = [item for item in items if item.get_closest_marker("full") is None]
    remaining = [item for item in items if item.get_closest_marker("full") is not None]
    items[:], deselected = (quick, remaining) if suite == "quick" else (remaining, quick)
    config.hook.pytest_deselected(items=deselected)
