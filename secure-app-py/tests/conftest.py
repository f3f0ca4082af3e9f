"""Fail early if `testkit` is missing, as it is when this directory is copied alone."""

from importlib.util import find_spec

import pytest

if find_spec("testkit") is None:
    raise pytest.UsageError(
        "these tests need testkit/ and pyproject.toml of the whole repository:"
        " run them in a clone of it, with ./scripts/test.sh"
    )
