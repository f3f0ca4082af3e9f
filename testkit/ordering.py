"""A pytest plugin that orders test files for better CPU use under pytest-xdist.

Cluster tests spend most of their time waiting, while other tests are CPU-bound. By default,
pytest-xdist schedules the files with the most tests first. The CPU-bound files then all run at
once, the cluster files run afterward, and one worker finishes long after the others.

This plugin alternates between the two kinds, so that one worker computes while others wait, and
leaves the short files for the end. It never changes which tests run. Enable it with
`pytest -p testkit.ordering`.
"""

from __future__ import annotations

from itertools import chain, zip_longest
from typing import Protocol, TypeVar

import pytest


class CollectedItem(Protocol):
    """The part of `pytest.Item` that this module uses."""

    @property
    def nodeid(self) -> str:
        """The pytest ID of the test."""

    def get_closest_marker(self, name: str) -> object | None:
        """Return the marker with this name, or None."""


T = TypeVar("T", bound=CollectedItem)


def interleave_files(tests: list[T]) -> list[T]:
    """Reorder tests so that cluster files and CPU-bound files alternate.

    The tests of one file stay together and keep their order. Simulations come first among the
    CPU-bound files.
    """
    files: dict[str, list[T]] = {}
    for test in tests:
        files.setdefault(test.nodeid.partition("::")[0], []).append(test)
    cluster_files = [file for file in files.values() if _has_marker(file, "cluster")]
    cpu_files = [file for file in files.values() if not _has_marker(file, "cluster")]
    cpu_files.sort(key=lambda file: not _has_marker(file, "sim"))
    pairs = zip_longest(cluster_files, cpu_files, fillvalue=list[T]())
    return list(chain.from_iterable(chain.from_iterable(pairs)))


def _has_marker(file: list[T], name: str) -> bool:
    return any(test.get_closest_marker(name) is not None for test in file)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reorder the collected tests in place."""
    items[:] = interleave_files(items)
