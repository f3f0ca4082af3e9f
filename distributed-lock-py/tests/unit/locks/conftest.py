"""Fixtures for the lock state machine tests."""

from __future__ import annotations

import pytest

from lock_support.machine_driver import Driver


@pytest.fixture
def locks() -> Driver:
    """Return a driver for a new state machine in which a leader has started."""
    driver = Driver()
    driver.new_leader()
    return driver
