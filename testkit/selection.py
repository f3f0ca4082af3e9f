"""Pytest plugin that divides the tests into a quick suite and a full suite.

A test marked `full` is slow or needs a large dependency, such as a browser. `scripts/test.sh` runs
the quick suite by default and installs only what that suite needs. If the command line names only
test files, all their tests run.

The scripts also pass `--skip-slow`, which leaves the files in slow-tests.txt out of the quick suite
unless the command line has a path or `-k`. Those files are not even imported, because every worker
collects every file, and that takes a large part of the run.
"""

import re
from functools import cache
from pathlib import Path

import pytest

_FULL_MODULE = re.compile(r"^pytestmark = (\[[^]]*)?pytest\.mark\.full\b", re.MULTILINE)
SLOW_TESTS = Path(__file__).with_name("slow-tests.txt")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options `--suite` and `--skip-slow`."""
    parser.addoption(
        "--suite",
        choices=("quick", "remaining", "full"),
        help="Run the tests without the `full` marker (quick), with it (remaining), or all (full).",
    )
    parser.addoption(
        "--skip-slow",
        action="store_true",
        help=f"Without a path or -k, leave the files in {SLOW_TESTS.name} out of the quick suite.",
    )


def _skips_slow_files(config: pytest.Config) -> bool:
    has_selection = config.args_source is pytest.Config.ArgsSource.ARGS or config.option.keyword
    return config.option.skip_slow and config.option.suite == "quick" and not has_selection


@cache
def _read_slow_files() -> frozenset[Path]:
    lines = SLOW_TESTS.read_text("utf-8").splitlines()
    return frozenset(SLOW_TESTS.parents[1] / line for line in lines if not line.startswith("#"))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the quick suite from importing `full` modules, whose dependencies may be missing."""
    if _skips_slow_files(config) and collection_path in _read_slow_files():
        return True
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


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Report that the slow files have not run."""
    if _skips_slow_files(config):
        terminalreporter.write_line(
            f"{len(_read_slow_files())} slow files were left out. To run them too, name a "
            "directory, such as queue-py, or add --full."
        )
