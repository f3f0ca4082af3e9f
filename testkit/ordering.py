"""A pytest plugin that orders test files for better CPU use under pytest-xdist.

Cluster tests spend most of their time waiting, while other tests are CPU-bound. By default,
pytest-xdist schedules the files with the most tests first. The CPU-bound files then all run at
once, the cluster files run afterward, and one worker finishes long after the others.

This plugin alternates between the two kinds, so that one worker computes while others wait, and
leaves the short files for the end. It never changes which tests run. Enable it with
`pytest -p testkit.ordering`.
"""

from itertools import chain, zip_longest
from typing import Protocol

import pytest


class CollectedItem(Protocol):
    """The part of `pytest.Item` that this module uses."""

    @property
    def nodeid(self) -> str:
        """The pytest ID of the test."""

    def get_closest_marker(self, name: str) -> object | None:
        """Return the marker with this name, or None."""


def interleave_files[T: CollectedItem](tests: list[T]) -> list[T]:
    """Reorder tests so that cluster files and CPU-bound files alternate.

    The tests of one file stay together and keep their order. Simulations come first among the
    CPU-bound files.
    """
    tests_by_file: dict[str, list[T]] = {}
    for test in tests:
        tests_by_file.setdefault(test.nodeid.partition("::")[0], []).append(test)
    cluster_files = [
        file_tests for file_tests in tests_by_file.values() if _has_marker(file_tests, "cluster")
    ]
    cpu_files = [
        file_tests
        for file_tests in tests_by_file.values()
        if not _has_marker(file_tests, "cluster")
    ]
    cpu_files.sort(key=lambda file_tests: not _has_marker(file_tests, "sim"))
    pairs = zip_longest(cluster_files, cpu_files, fillvalue=list[T]())
    return list(chain.from_iterable(chain.from_iterable(pairs)))


def _has_marker[T: CollectedItem](file_tests: list[T], name: str) -> bool:
    return any(test.get_closest_marker(name) is not None for test in file_tests)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reorder the collected tests in place."""
    items[:] = interleave_files(items)
