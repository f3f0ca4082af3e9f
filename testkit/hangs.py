"""A pytest plugin that ends the run when a test times out or a worker crashes.

Either event can leave nodes running, which would slow the remaining tests and make them fail too.

pytest-timeout raises an exception in the test. That does not end a test that catches it or is stuck
in C code, and a teardown that follows a failure has no timeout at all. If a phase of a test
outlasts the timeout by a quarter, this plugin prints all stacks and ends the process.
Enable it with `pytest -p testkit.hangs`.
"""

import faulthandler
import os
import sys
from collections.abc import Generator
from typing import Any, Final

import pytest

HARD_LIMIT_FACTOR: Final = 1.25
_TIMEOUT_S: Final = pytest.StashKey[float]()
_STDERR_FD: Final = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    """Keep a descriptor for the real stderr, which pytest redirects during a test."""
    config.stash[_STDERR_FD] = descriptor = os.dup(sys.stderr.fileno())
    config.add_cleanup(lambda: os.close(descriptor))


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    """Record the test's timeout. pytest-timeout still sets its own timer."""
    item.stash[_TIMEOUT_S] = settings.timeout


def _limit_phase(item: pytest.Item) -> Generator[None, object, object]:
    if _TIMEOUT_S in item.stash and not item.config.getoption("usepdb"):
        limit_s = item.stash[_TIMEOUT_S] * HARD_LIMIT_FACTOR
        faulthandler.dump_traceback_later(limit_s, exit=True, file=item.config.stash[_STDERR_FD])
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = pytest.hookimpl(
    wrapper=True
)(_limit_phase)


@pytest.hookimpl(trylast=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """End the run after the report of a timeout or a crash. Only the controller does this."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        has_crashed = report.when not in ("setup", "call", "teardown")
        if has_crashed or "from pytest-timeout" in report.longreprtext:
            pytest.exit(f"{report.nodeid} has {'crashed' if has_crashed else 'timed out'}", 1)
