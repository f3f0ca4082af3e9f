"""Fail early if testkit is missing, as it is when this directory is copied on its own."""

from importlib.util import find_spec

import pytest

if find_spec("testkit") is None:
    raise pytest.UsageError(
        "These tests need testkit/ and the repository's pyproject.toml. Run ./scripts/test.sh in "
        "a clone of the whole repository."
    )
