"""Make a plain `pytest` work in any directory, or explain in one sentence what to install."""

import os
import sys
from collections.abc import Iterable
from importlib.metadata import distributions
from pathlib import Path
from typing import cast

import pytest
from packaging.requirements import Requirement

try:
    import nodekit  # noqa: F401 - checks the version of Python
except ImportError as error:
    sys.exit(str(error))

import tomllib

pytest_plugins = ("testkit.selection",)

ROOT = Path(__file__).resolve().parent
QUICK_REQUIREMENTS = ROOT / "testkit/requirements.txt"
FULL_REQUIREMENTS = ROOT / "testkit/requirements-full.txt"
_SKIP_REASON = pytest.StashKey[str]()


def find_missing(file: Path) -> list[str]:
    """Return the packages that a requirements file provides and that are not installed."""
    if file in (QUICK_REQUIREMENTS, FULL_REQUIREMENTS):
        lines = file.read_text("utf-8").splitlines()
    else:
        # A service also supports other versions than its pins, with other indirect dependencies.
        project = tomllib.loads(file.with_name("pyproject.toml").read_text("utf-8"))["project"]
        lines = project["dependencies"]
    return [
        requirement.name
        for requirement in (Requirement(line) for line in lines if line[:1].isalnum())
        if (requirement.marker is None or requirement.marker.evaluate())
        and not any(distributions(name=requirement.name))
    ]


def format_advice(files: Iterable[Path]) -> str:
    """Return the end of a sentence, with the command that installs the files."""
    options = " ".join(f'-r "{file}"' for file in files)
    return f"packages that are not installed, so run: python -m pip install {options}"


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Check the requirements. Only this hook runs before other conftest.py files import them."""
    invocation = cast("pytest.Config", pluginmanager.get_plugin("pytestconfig")).invocation_params
    paths = [invocation.dir.resolve() / argument for argument in (".", *invocation.args)]
    all_files = sorted(ROOT.glob("*-py/requirements.txt"))
    selected = [file for file in all_files if any(p.is_relative_to(file.parent) for p in paths)]
    if files := list(filter(find_missing, [*(selected or all_files), QUICK_REQUIREMENTS])):
        raise pytest.UsageError(f"The tests need {format_advice(files)}")


def pytest_configure(config: pytest.Config) -> None:
    """Select the tests that the installed packages allow, unless `--suite` is given."""
    # The lock manager's nodes are started in src/, which has no tests of its own.
    if [Path(path).resolve() for path in config.args] == [ROOT / "distributed-lock-py/src"]:
        config.args = [str(ROOT / "distributed-lock-py/tests")]
    if config.option.suite is None and find_missing(FULL_REQUIREMENTS):
        config.option.suite = "quick"
        config.stash[_SKIP_REASON] = f"The full suite needs {format_advice([FULL_REQUIREMENTS])}"


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Append each passed test to the file that `PASSED_TESTS` names, for the release run."""
    if report.when == "call" and report.passed and (path := os.environ.get("PASSED_TESTS")):
        with Path(path).open("a", encoding="utf-8") as file:
            print(report.nodeid.partition("[")[0], file=file)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Report why only the quick suite has run."""
    if _SKIP_REASON in config.stash:
        terminalreporter.write_line(config.stash[_SKIP_REASON])


def pytest_exception_interact(
    node: pytest.Item | pytest.Collector, call: pytest.CallInfo[object]
) -> None:
    """End the run if a test that was selected explicitly imports a package of the full suite."""
    error = call.excinfo and (call.excinfo.value.__cause__ or call.excinfo.value)
    if isinstance(error, ModuleNotFoundError) and error.name:
        package = error.name.partition(".")[0].replace("_", "-")
        # A module's name can be only a part of its package's name, as `yaml` is of `pyyaml`.
        if any(package in name for name in find_missing(FULL_REQUIREMENTS)):
            raise pytest.UsageError(f"{node.path.name} needs {format_advice([FULL_REQUIREMENTS])}")
