"""A pytest plugin that measures the CPU time of each test file, including that of its nodes.

    ./scripts/test.sh --full -p testkit.cpu_times --cpu-times=.run/cpu-times.txt

The suites are limited by CPU time, whereas `--durations` mostly shows how long tests wait. The
plugin reads `/proc`, so on other systems than Linux it counts only the processes that have exited.
"""

import os
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from testkit.supervisor import children

_PROPERTY: Final = "cpu_s"


def _descendants_cpu_s(parent: int) -> float:
    """Return the CPU time of the running descendants, and of the children that they have reaped."""
    total_s = 0.0
    for pid, _ in children(parent):
        with suppress(OSError):  # The process has ended.
            # utime, stime, cutime and cstime. See proc_pid_stat(5).
            ticks = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:15]
            total_s += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + _descendants_cpu_s(pid)
    return total_s


def process_tree_cpu_s() -> float:
    """Return the CPU time that this process and all of its descendants have used."""
    return sum(os.times()[:4]) + _descendants_cpu_s(os.getpid())


class _Meter:
    """The hooks that measure in each worker, and write the table in the main process."""

    def __init__(self, table: Path) -> None:
        self._table = table
        self._start_s = 0.0  # The reading at which the current file started.
        self._cpu_s_by_file: dict[str, float] = {}
        self._test_counts = Counter[str]()

    def pytest_collection_finish(self) -> None:
        self._start_s = process_tree_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None]:
        if nextitem is not None and nextitem.path == item.path:
            return (yield)
        # The last teardown is left out. It can close a browser, whose orphaned processes then take
        # their CPU time out of the total.
        item.user_properties.append((_PROPERTY, process_tree_cpu_s() - self._start_s))
        try:
            return (yield)
        finally:
            self._start_s = process_tree_cpu_s()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.nodeid.partition("::")[0]
        self._test_counts[file] += report.when == "call"
        if isinstance(cpu_s := dict(report.user_properties).get(_PROPERTY), float):
            self._cpu_s_by_file[file] = self._cpu_s_by_file.get(file, 0.0) + cpu_s

    def pytest_terminal_summary(self, config: pytest.Config) -> None:
        if hasattr(config, "workerinput"):
            return
        rows = sorted(self._cpu_s_by_file.items(), key=lambda row: -row[1])
        lines = [f"{cpu_s:7.1f} {self._test_counts[file]:5} {file}\n" for file, cpu_s in rows]
        self._table.write_text("".join(["  CPU s tests file\n", *lines]), "utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the `--cpu-times` option."""
    parser.addoption("--cpu-times", metavar="FILE", help="Write each file's CPU time to FILE.")


def pytest_configure(config: pytest.Config) -> None:
    """Start measuring if `--cpu-times` is given."""
    if table := config.getoption("cpu_times"):
        config.pluginmanager.register(_Meter(Path(table)))
