"""Fixtures for the tests of the scripts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.tests.sandbox import Sandbox, stub_sandbox


@pytest.fixture
def sandbox(tmp_path: Path) -> Iterator[Sandbox]:
    """Provide a copy of the scripts with stub services, in a path that contains spaces."""
    with stub_sandbox(tmp_path / "a path with spaces") as sandbox:
        yield sandbox
