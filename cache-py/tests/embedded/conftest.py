"""Fixtures for the tests of embedded nodes."""

import pytest

from cache_support.simulated_workers import Workers


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> Workers:
    return Workers(monkeypatch)
