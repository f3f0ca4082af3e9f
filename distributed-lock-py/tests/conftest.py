"""Fail with a clear message if this directory was copied without the repository's testkit."""

from importlib.util import find_spec

import pytest

if find_spec("testkit") is None:
    raise pytest.UsageError(
        "these tests need testkit/ and the top-level pyproject.toml: run ./scripts/test.sh in a "
        "clone of the whole repository"
    )
