"""Check that `testkit` is available, and mark the tests of the ASVS checklist."""

from importlib.util import find_spec

import pytest

if find_spec("testkit") is None:
    # Any other exception would be printed with a traceback.
    raise SystemExit(
        "These tests need testkit/ and testkit/requirements.txt, so run them in a clone of the "
        "whole repository."
    )

from store_support.asvs import read_evidence

ASVS_TESTS = {name for _, names in read_evidence() for name in names}


def pytest_itemcollected(item):
    if item.originalname in ASVS_TESTS:
        item.add_marker(pytest.mark.asvs)
